"""Runs with default settings: which scenarios have them, their limits, and their reports."""

from __future__ import annotations

import itertools
import json
import re
from pathlib import Path

import pytest

from raftlog.ops.chaos import report
from raftlog.ops.chaos.checking.histories import Verdict
from raftlog.ops.chaos.client_base import Spec
from raftlog.ops.chaos.history import ClientPauses, HistoryReader
from raftlog.ops.chaos.librdkafka_clients import client_settings
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.outcome import Outcome
from raftlog.ops.chaos.scenario_files import load
from raftlog.ops.chaos.timeline import NS_PER_S, Timeline
from raftlog.ops.chaos.watch import PartitionView, TopicView


@pytest.mark.parametrize(
    "name",
    [
        "link-to-controller",
        "partition-leader",
        "link-between-brokers",
        "firewall",
        "returning-follower",
    ],
)
def test_a_broken_link_may_cost_six_seconds_with_default_settings(name: str) -> None:
    options = make_options(name)
    assert (options.node_settings, options.tuned) == ({}, [])
    scenario = load(name)
    assert (scenario.measure, scenario.writes_resume_within_s, scenario.repeated_limit_s) == (
        "fault",
        6,
        10,
    )


@pytest.mark.parametrize(
    ("name", "measure", "limit_s"),
    [
        ("slow-disk", "pace", 15),
        ("starved-node", "pace", 15),
        ("slow-link", "pace", 15),
        ("slow-disks-everywhere", "fault", 6),
        ("hung-disk", "fault", 6),
        ("hung-disk-metadata", "fault", 6),
        ("no-space", "fault", 6),
        ("vanished-machine", "fault", 6),
    ],
)
def test_a_bad_machine_needs_neither_tuning_nor_root(name: str, measure: str, limit_s: int) -> None:
    scenario = load(name)
    assert not scenario.tuned
    assert not scenario.needs_namespaces
    assert not scenario.settings
    for part in scenario.rounds:
        assert (part.measure, part.writes_resume_within_s) == (measure, limit_s)
        # Otherwise the repair would end each pause in time.
        repairs = [step for step in part.steps if step.do in ("repair_disks", "heal", "resume")]
        assert min(step.after_s for step in repairs) > part.repeated_limit_s


def test_the_failover_script_runs_only_scenarios_with_default_settings() -> None:
    script = (Path(__file__).parents[3] / "scripts" / "chaos-failover").read_text(encoding="utf-8")
    (names,) = re.findall(r"for name in (.*); do", script)
    assert [make_options(name).tuned for name in names.split()] == [[], [], []]


def test_a_client_with_default_settings_sets_no_timeout() -> None:
    settings = client_settings(Spec("poller", "librdkafka", "p", is_tuned=False))
    assert set(settings) == {"bootstrap.servers", "client.id", "error_cb", "logger"}


def test_a_released_file_stays_tuned_and_its_report_says_so(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(
        'title = "t"\nabout = "a"\nwrites_resume_within_s = 12\n'
        'steps = [{ do = "cut", nodes = "leader" }]\n[settings]\n"log.segment.bytes" = 4096\n'
    )
    tuned = tuple(make_options(str(path)).tuned)
    outcome = Outcome(Verdict((), 1, 1, 1), Timeline(), [], (), path, 0, tuned=tuned)
    page = report.page(outcome, title="t", seed=1)
    assert "replica.lag.time.max.ms=4000" in page
    assert "log.segment.bytes=4096" in page
    assert "topic.metadata.refresh.interval.ms=400" in page


def test_a_quick_client_does_not_hide_a_stuck_one() -> None:
    pauses = ClientPauses()

    def record(process: str, at_s: int, **operation: str) -> None:
        pauses.take({"id": 1, "type": "invoke", "process": process, **operation})
        pauses.take({"id": 1, "type": "ok", "time_ns": at_s * NS_PER_S, "records": [["t-0", 0, 0]]})

    for second in range(10):
        record("rd-plain.1/1", second, f="send", partition="t-0")
        # The partition moves to another member of the group.
        record("rd-member-1.2" if second < 2 else "rd-member-2.3", second, f="poll")
    record("rd-idempotent.4/1", 3, f="send", partition="t-0")
    assert pauses.longest(since_ns=0, end_ns=10 * NS_PER_S) == (7, "rd-idempotent on t-0")
    record("aio-idempotent.5/1", 1, f="send", partition="t-0")
    assert pauses.longest(since_ns=0, end_ns=10 * NS_PER_S)[0] == 9
    assert pauses.longest(since_ns=0, end_ns=10 * NS_PER_S, prefix="rd-")[0] == 7


@pytest.mark.parametrize(("slow_seconds", "expected"), [(0, 0), (4, 4), (10, None)])
def test_one_slow_partition_sets_the_pace_and_a_short_stall_does_not(
    slow_seconds: int, expected: int | None, tmp_path: Path
) -> None:
    events: list[dict[str, object]] = []
    for number, (tenth, partition) in enumerate(itertools.product(range(100), "abcdef")):
        is_slow = (partition == "a" and tenth < slow_seconds * 10) or tenth in (71, 72)
        began_ns = tenth * NS_PER_S // 10
        send = {"id": number, "f": "send", "partition": partition}
        events.append({**send, "type": "invoke", "time_ns": began_ns})
        events.append({**send, "type": "ok", "time_ns": began_ns + is_slow * NS_PER_S})
    path = tmp_path / "history.jsonl"
    path.write_text("".join(json.dumps(event) + "\n" for event in events), encoding="utf-8")
    reader = HistoryReader(path)
    reader.read_new()
    assert reader.slow_for_s(since_ns=0, end_ns=10 * NS_PER_S, slow_s=0.3) == expected


def test_only_an_election_counts_as_a_failover() -> None:
    def view(quorum_epoch: int, leader_epoch: int, isr: tuple[int, ...] = (1, 2)) -> TopicView:
        return TopicView(
            quorum_epoch=quorum_epoch, partitions=(PartitionView(1, leader_epoch, isr, 2),)
        )

    assert not view(1, 0, isr=(1,)).has_failed_over_since(view(1, 0))
    assert view(1, 1).has_failed_over_since(view(1, 0))
    assert view(2, 0).has_failed_over_since(view(1, 0))
