"""A chaos run says in words what has happened."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftlog_cli.commands.chaos import show
from raftlog_cli.terminal.chaos_view import View, state

from raftlog.chaos.checking.histories import Verdict
from raftlog.chaos.options import make_options
from raftlog.chaos.run import Outcome
from raftlog.chaos.summary import describe_round
from raftlog.chaos.timeline import Band, Kill, Resumption, Sample, Timeline
from raftlog.chaos.watch import PartitionView, TopicView
from tests.manual_pages import blocks, split_readme, steps


def view(controller: int, leaders: list[int]) -> TopicView:
    partitions = tuple(PartitionView(leader, 0, (1, 2), 3) for leader in leaders)
    return TopicView(controller=controller, partitions=partitions)


HEALTHY = view(3, [1, 3, 3])


def killing(node_id: int, after: TopicView, resumption: Resumption) -> Timeline:
    return Timeline(
        kills=[Kill((node_id,), HEALTHY, Band(f"node {node_id}", "down", "killed", 1, 7))],
        samples=[Sample(0, HEALTHY), Sample(2, after), Sample(8, HEALTHY)],
        resumptions=[resumption],
    )


def test_a_failover_is_reported_as_in_the_readme(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    timeline = killing(3, view(1, [1, 2, 1]), Resumption("kill-controller", 1, 8, 0.6, 2.6))
    outcome = Outcome(Verdict((), 1, 1, 1), timeline, [], (), tmp_path, 0)
    report = tmp_path / "report.html"
    show(
        outcome,
        make_options("kill-controller", seconds=0, seed=896646),
        report=report,
        as_json=False,
    )

    ((_, console),) = blocks(split_readme()[1])
    _, (*story, verdict) = steps(console)[-1]
    assert capsys.readouterr().out.splitlines()[3:] == [
        *story,
        f"the report is in {report}",
        verdict,
    ]


@pytest.mark.parametrize("after", [HEALTHY, TopicView(), view(-1, [1, -1, -1])])
def test_no_takeover_is_claimed_without_evidence(after: TopicView) -> None:
    _, takeover, pause = describe_round(killing(3, after, Resumption("s", 1, 8, None)))
    assert takeover.count("no node was seen to take over") == 2
    assert pause == "writes did not resume (limit 8 s); some replicas did not catch up"


def test_the_time_since_a_repair_is_not_called_a_pause() -> None:
    resumption = Resumption("s", 1, 8, 0.5, 2, is_from_repair=True)
    kill, pause = describe_round(killing(2, HEALTHY, resumption))
    assert kill == "killed node 2: only a follower"
    assert pause.startswith("writes resumed 0.5 s after the repair")


def test_the_state_is_printed_in_words(capsys: pytest.CaptureFixture[str]) -> None:
    View().state(state(Timeline(samples=[Sample(0, view(-1, [2, -1]))])))
    assert capsys.readouterr().out.endswith(
        "no active controller is known; partitions are led by node 2; "
        "1 partition without a leader; 2 partitions under-replicated\n"
    )
