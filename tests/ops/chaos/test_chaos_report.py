"""The report and the live view show who took over, from the metadata log or from polling."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from raftlog_cli.terminal.chaos_view import JsonView, View, screen

from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.ops.chaos import report
from raftlog.ops.chaos.checking.histories import Verdict
from raftlog.ops.chaos.event_watch import EventWatch
from raftlog.ops.chaos.history import HistoryReader
from raftlog.ops.chaos.lanes import Lanes, Span
from raftlog.ops.chaos.outcome import Outcome
from raftlog.ops.chaos.replay import Replay
from raftlog.ops.chaos.timeline import Event, Fault, Resumption, Sample, Timeline
from raftlog.ops.chaos.watch import PartitionView, TopicView
from raftlog.testing import Cluster
from tests.waiting import PATIENT, eventually

pytestmark = pytest.mark.failover

BEGAN_S = 1_800_000_000
ALL = (1, 2, 3)
PARTITIONS = [("chaos", 0), *(("other", number) for number in range(999))]


def event(at_s: float, kind: str, **fields: object) -> ClusterEvent:
    offset = round(at_s * 1000)
    return ClusterEvent(offset, BEGAN_S * 1000 + offset, kind, **fields)  # type: ignore[arg-type]


def wave(at_s: float, kind: str, **fields: object) -> Iterator[ClusterEvent]:
    for topic, number in PARTITIONS:
        yield event(at_s, kind, topic=topic, partition=number, replicas=ALL, **fields)


@pytest.fixture
def timeline(monkeypatch: pytest.MonkeyPatch) -> Timeline:
    """Node 3, the active controller and the leader of 1,000 partitions, is down from 3 s to 6 s."""
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: BEGAN_S)
        patch.setattr(time, "monotonic", lambda: 0.0)
        timeline = Timeline(rounds_start_s=2.0, rounds_end_s=10.0)
    monkeypatch.setattr(Timeline, "now_s", lambda _: 10.0)

    outage = timeline.begin("node 3", "down", "killed", start_s=3.0)
    outage.end_s = 6.0
    timeline.faults.append(Fault("killed node 3", outage, (3,)))
    timeline.resumptions.append(
        Resumption("kill", 3, 8, 0.8, 2, faults=tuple(timeline.faults), silence_s=(3.0, 3.8))
    )
    timeline.latencies_s = {25: [0.004, 0.006], 30: [0.75]}
    timeline.samples = [
        Sample(1.4, TopicView(0, 3, 1, partitions=(PartitionView(3, 0, ALL, 3),))),
        Sample(4.0, TopicView(0, 1, 2, partitions=(PartitionView(2, 1, (1, 2), 3),))),
    ]
    moved = {"leader": 2, "leader_epoch": 1}
    events = [
        event(0, Kind.BEGIN),
        event(0.5, Kind.CONTROLLER, node=3, term=1),
        *wave(1, Kind.PARTITION_CREATED, leader=3, leader_epoch=0, isr=ALL),
        event(3.25, Kind.CONTROLLER, node=1, term=2),
        *wave(3.5, Kind.LEADER, **moved, former_leader=3, isr=(1, 2), node=3, cause=Why.FENCED),
        *wave(8, Kind.ISR, **moved, former_isr=(1, 2), isr=ALL),
    ]
    timeline.add_cluster_events(events, Replay("chaos"))
    return timeline


def report_texts(timeline: Timeline) -> list[str]:
    outcome = Outcome(Verdict((), 3, 3, 3), timeline, [], (), Path(), 0)
    return re.split(r"\s*(?:<[^>]*>\s*)+", report.page(outcome, title="t", seed=1))


def shown(spans: Iterable[Span]) -> list[tuple[float, str]]:
    return [(span.start_s, span.text) for span in spans]


def lanes_of(timeline: Timeline) -> Lanes:
    return Lanes(timeline, start_s=2, end_s=10)


def test_the_report_begins_with_the_fault_the_election_and_the_pause(timeline: Timeline) -> None:
    texts = report_texts(timeline)
    first = texts.index("What failed")
    assert texts[first + 1 : first + 8 : 2] == [
        (
            "Killed node 3: the active controller and the leader of 1 partition. "
            "The fault lasted from 3.0 s to 6.0 s."
        ),
        "Node 1 took over as active controller; node 2 took over 1 partition.",
        (
            "Writes paused for at most 0.8 s (limit 8 s); "
            "all replicas were in sync 2.0 s after the repair."
        ),
        "The median write took 6 ms, and the slowest 750 ms.",
    ]
    assert {"controller", "node 1, term 2", "term 2: node 1 is the active controller"} <= set(texts)


def test_a_thousand_partitions_take_a_few_lines(timeline: Timeline) -> None:
    texts = report_texts(timeline)
    assert "out of sync, 1,000 of 1,000 partitions" in texts
    assert "1,000 partitions of chaos and other: node 3 is in sync" in texts
    assert len(texts) < 150


def test_of_many_rounds_the_report_begins_with_the_worst(timeline: Timeline) -> None:
    (first,) = timeline.resumptions
    timeline.resumptions.append(replace(first, scenario="late", took_s=None, silence_s=(9, 9.1)))
    assert "This is round 2 of 2, late. It missed its limit." in report_texts(timeline)


def test_lanes_have_the_times_of_the_log_and_a_dead_node_leads_nothing(timeline: Timeline) -> None:
    lanes = lanes_of(timeline)
    assert shown(lanes.controller()) == [
        (2, "node 3, term 1"),
        (3, "none"),
        (3.25, "node 1, term 2"),
    ]
    assert shown(*lanes.leaders()) == [
        (2, "node 3, ISR 1,2,3"),
        (3, "none"),
        (3.5, "node 2, ISR 1,2"),
        (8, "node 2, ISR 1,2,3"),
    ]


def test_a_node_leads_while_it_shuts_down(timeline: Timeline) -> None:
    timeline.bands[0].shutdown_s = 1.0
    assert shown(lanes_of(timeline).controller()) == [
        (2, "node 3, term 1"),
        (3.25, "node 1, term 2"),
    ]


def test_events_that_end_too_early_are_not_trusted(timeline: Timeline) -> None:
    timeline.note_missing_events()
    assert timeline.is_replayed
    timeline.samples.append(Sample(9, TopicView(controller=2, quorum_epoch=3)))
    timeline.note_missing_events()
    assert shown(lanes_of(timeline).controller())[-1] == (9, "node 2, term 3")


def test_a_lost_quorum_ends_the_lane_of_a_running_controller(timeline: Timeline) -> None:
    timeline.samples.append(Sample(7, TopicView(controller=2)))
    assert shown(lanes_of(timeline).controller())[-2:] == [(3.25, "node 1, term 2"), (7, "none")]


def test_without_a_history_the_report_says_so_and_has_polled_lanes(timeline: Timeline) -> None:
    timeline.no_history = "this cluster can't tell its history"
    assert shown(lanes_of(timeline).controller())[-1] == (4, "node 1, term 2")
    assert any("The lanes come from polling" in text for text in report_texts(timeline))


def test_a_history_with_a_gap_is_not_replayed(timeline: Timeline) -> None:
    timeline.add_cluster_events([event(9, Kind.BEGIN)], Replay("chaos"))
    assert timeline.states == timeline.samples


def test_the_live_view_can_be_read_without_colours(timeline: Timeline) -> None:
    rows = [row.plain.rstrip() for row in screen(timeline, columns=100, lines=24)]
    assert rows[1:4] == [
        "node 3       xxx",
        "controller  3-111111 node 1, term 2",
        "partition 0 3-222222 node 2, ISR 1,2,3",
    ]
    assert "ISRs node 3 =!!!!!== in sync, 1,000 partitions" in rows
    assert "latency     ▁█       slowest write: 750 ms" in rows
    assert any(row.startswith("legend: ") and row.endswith("x down") for row in rows)
    assert "    3.2  log: term 2: node 1 is the active controller" in rows
    assert len(rows) < 24


def test_events_of_the_log_are_printed_but_not_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    for view in (View(), JsonView()):
        view.event(Event(1, "node 3 is fenced", is_from_log=True))
    assert capsys.readouterr().out == "    1.0  log: node 3 is fenced\n"


def test_a_latency_counts_at_the_time_of_sending(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    lines = [
        {"id": 1, "type": "invoke", "f": "send", "partition": "t-0", "time_ns": 3 * 10**9},
        {"id": 1, "type": "ok", "time_ns": 5 * 10**9},
    ]
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines), encoding="utf-8")
    reader = HistoryReader(path)
    reader.read_new()
    timeline = Timeline(began_s=1.0, latencies_s=reader.latencies_s)
    assert (timeline.latencies_between(2, 3), timeline.latencies_between(3, 9)) == ([2.0], [])


def test_the_watch_notes_why_a_cluster_has_no_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.clients.admin.queries.history.is_raftlog", lambda _: False)
    with Cluster(nodes=1, settings=PATIENT) as cluster:
        watch = EventWatch(cluster.bootstrap_servers, only_new=True)
        watch.start()
        eventually(lambda: watch.refusal, "the refusal")
    assert "can't tell its history" in str(watch.refusal)
    assert watch.take() == []
