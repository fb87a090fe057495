"""A chaos run says in words what has happened."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from raftlog_cli.commands.chaos import show
from raftlog_cli.commands.docs import read_page
from raftlog_cli.terminal.chaos_view import View, state

from raftlog.ops.chaos.checking.histories import Anomaly, Losses, Verdict
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.outcome import Load, Outcome
from raftlog.ops.chaos.report import page
from raftlog.ops.chaos.summary import describe_failure, describe_losses, describe_round
from raftlog.ops.chaos.timeline import Band, Fault, Resumption, Sample, Timeline
from raftlog.ops.chaos.watch import PartitionView, TopicView
from tests.manual_pages import blocks, steps


def view(controller: int, leaders: list[int]) -> TopicView:
    partitions = tuple(PartitionView(leader, 0, (1, 2), 3) for leader in leaders)
    return TopicView(controller=controller, quorum_epoch=1, partitions=partitions)


HEALTHY = view(3, [1, 3, 3])


def after_fault(fault: Fault, after: TopicView, resumption: Resumption) -> Timeline:
    return Timeline(
        samples=[Sample(0, HEALTHY), Sample(2, after), Sample(8, HEALTHY)],
        resumptions=[replace(resumption, faults=(fault,))],
    )


def killing(node_id: int, after: TopicView, resumption: Resumption) -> Timeline:
    outage = Band(f"node {node_id}", "down", "killed", 1, 7)
    return after_fault(Fault(f"killed node {node_id}", outage, (node_id,)), after, resumption)


def described(timeline: Timeline) -> list[str]:
    return list(describe_round(timeline, timeline.resumptions[0]))


def test_a_failover_is_reported_as_in_the_guide(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    timeline = killing(1, view(3, [2, 3, 2]), Resumption("kill-controller", 1, 8, 0.4, 1.5))
    timeline.samples[0] = Sample(0, view(1, [2, 1, 1]))
    outcome = Outcome(
        Verdict((), 1, 1, 1, Losses(0, 3621), Losses(0, 658)), timeline, [], (), tmp_path, 0
    )
    report = tmp_path / "report.html"
    show(
        outcome,
        make_options("kill-controller", seconds=0, seed=809422),
        report=report,
        as_json=False,
    )

    ((_, console),) = blocks(read_page("break-and-watch", section="run-a-fault-under-load"))
    _, documented = steps(console)[-1]
    anomalies, losses, _, _, *story, place, verdict = capsys.readouterr().out.splitlines()
    assert [anomalies, losses, *story, verdict] == documented
    assert place == f"the report is in {report}"


def outcome_with(*kinds: str, lost: int = 0, **more: Any) -> Outcome:
    anomalies = tuple(Anomaly(kind, "", ()) for kind in kinds)
    verdict = Verdict(anomalies, 1, 1, 1, Losses(lost, 9793), Losses(6, 1779))
    problems = list(more.get("missed_limits", ()))
    return Outcome(verdict, Timeline(), problems, (), Path(), 0, **more)


def test_the_report_of_a_passed_run_has_its_losses() -> None:
    outcome = outcome_with()
    assert outcome.passed
    text = page(outcome, title="t", seed=1)
    assert "Lost: 0 of 9,793 with acks=all, 6 of 1,779 with acks=1." in text
    assert "before its followers have it" in text


def test_a_failed_run_names_its_anomalies_first() -> None:
    outcome = outcome_with("lost_write", "lost_write", "duplicate", missed_limits=("slow",))
    reason = "2 x lost_write, 1 x duplicate; a time limit was missed"
    assert describe_failure(outcome) == reason
    first_row = f"<table class='summary'>\n<tr><th>Why it failed</th><td>{reason}."
    assert first_row in page(outcome, title="t", seed=1)


@pytest.mark.parametrize(
    ("load", "says"),
    [
        (Load(60.2, 2), " on an overloaded machine (load 60 on 2 cores)"),
        (Load(1.5, 2), ""),
        (None, ""),
    ],
)
def test_a_missed_limit_is_told_apart_from_the_records(load: Load | None, says: str) -> None:
    outcome = outcome_with(missed_limits=("slow",), load=load)
    assert not outcome.passed
    assert describe_failure(outcome) == (
        f"the records passed the check, but a time limit was missed{says}"
    )


def test_an_expected_loss_excuses_only_what_follows_from_it() -> None:
    assert outcome_with("lost_write", "inconsistent_offset", lost=1, expects_loss=True).passed
    assert not outcome_with("lost_write", "unwritten_read", lost=1, expects_loss=True).passed
    assert not outcome_with("duplicate", expects_loss=True).passed
    assert not outcome_with("lost_write", lost=1).passed


@pytest.mark.parametrize("after", [HEALTHY, TopicView(), view(-1, [1, -1, -1])])
def test_no_takeover_is_claimed_without_evidence(after: TopicView) -> None:
    _, takeover, pause = described(killing(3, after, Resumption("s", 1, 8, None)))
    assert takeover.count("no node was seen to take over") == 2
    assert pause == "writes did not resume (limit 8 s); some replicas did not catch up"


def test_the_time_since_a_repair_is_not_called_a_pause() -> None:
    resumption = Resumption("s", 1, 8, 0.5, 2, is_from_repair=True, silence_s=(1, 7.5))
    kill, takeover, pause = described(killing(2, HEALTHY, resumption))
    assert kill == "killed node 2: only a follower"
    assert takeover == "no node took over"
    assert pause.startswith(
        "writes resumed 0.5 s after the repair (limit 8 s), and had paused for 6.5 s"
    )


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        (view(3, [2, 3, 3]), "node 2 took over 1 partition from node 1"),
        (view(2, [1, 3, 3]), "node 2 took over as active controller"),
        (replace(view(2, [1, 3, 3]), quorum_epoch=-1), "no node took over"),
        (
            replace(HEALTHY, partitions=(PartitionView(1, 0, (1,), 3),)),
            "no node took over; node 2 fell out of sync",
        ),
    ],
)
def test_a_broken_link_is_described_by_what_has_changed(after: TopicView, expected: str) -> None:
    cut = Fault("cut a link", Band("network", "cut", "cut a link", 1, 7))
    assert described(after_fault(cut, after, Resumption("s", 1, 8, 2)))[:2] == [
        "cut a link",
        expected,
    ]


def test_the_state_is_printed_in_words(capsys: pytest.CaptureFixture[str]) -> None:
    View().state(state(Timeline(samples=[Sample(0, view(-1, [2, -1]))])))
    assert capsys.readouterr().out.endswith(
        "no active controller is known; partitions are led by node 2; "
        "1 partition without a leader; 2 partitions under-replicated\n"
    )


def test_the_losses_explain_the_count_of_lost_writes() -> None:
    lost = (Anomaly("lost_write", "", ()),) * 5
    assert describe_losses(Verdict(lost, 1, 1, 1, Losses(5, 9), Losses(4, 9))).endswith("acks=1")
    strict = Verdict(lost, 1, 1, 1, Losses(1, 9), Losses(4, 9), may_lose_acks_1=False)
    assert describe_losses(strict).endswith("acks=1")
    assert "and 2 other records that a consumer had read" in describe_losses(
        Verdict(lost, 1, 1, 1, Losses(3, 9), Losses(4, 9))
    )
