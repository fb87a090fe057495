"""The summaries of failovers, and the lanes of the timeline."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.clients.admin.failovers import OUTAGE, Note, failovers_of, link_note
from raftlog.ops.console.pages.quorum import main_notes
from raftlog.ops.console.timeline import Bar, Label, Lane, Look, Timeline, steps_of


def moved(number: int, *, time_ms: int, leader: int | None, former: int | None) -> ClusterEvent:
    is_failure = former is not None
    return ClusterEvent(
        9,
        time_ms,
        Kind.LEADER,
        node=former,
        cause=Why.FENCED if is_failure else None,
        topic="t",
        partition=number,
        leader=leader,
        isr=() if leader is None else (leader,),
        replicas=(1, 2),
        former_leader=former,
        former_isr=(1, 2) if is_failure else (),
        former_replicas=(1, 2),
    )


FAILOVER = [
    ClusterEvent(7, 10_100, Kind.CONTROLLER, node=2, term=5),
    ClusterEvent(9, 10_300, Kind.FENCED, node=1),
    *(moved(number, time_ms=10_300, leader=2, former=1) for number in range(1000)),
]


def test_a_failover_says_who_failed_who_took_over_and_for_how_long() -> None:
    (failover,) = failovers_of(FAILOVER, {4: 1})
    assert failover.note(failed_ms=10_000).text == (
        "Node 1 failed. Node 2 is now the active controller, and node 2 leads 1,000 more "
        "partitions. The failover took about 0.3 s."
    )
    assert failover.note(failed_ms=None).text.endswith("leads 1,000 more partitions.")


def test_nodes_that_fail_together_do_not_take_over_from_each_other() -> None:
    def texts(*events: ClusterEvent) -> list[str]:
        return [each.note(failed_ms=None).text for each in failovers_of(events, {1: 3})]

    restarts = [
        replace(moved(0, time_ms=10_000 + former, leader=leader, former=former), cause="restarted")
        for former, leader in ((2, 3), (3, 1), (1, None))
    ]
    election = ClusterEvent(7, 9900, Kind.CONTROLLER, node=2, term=2)
    assert texts(election, *restarts, moved(0, time_ms=10_100, leader=1, former=None)) == [
        "Nodes 1,2,3 failed. Node 2 is now the active controller."
    ]
    assert texts(*restarts[:2]) == ["Nodes 2,3 failed. Node 1 took over partitions."]
    assert len(texts(restarts[0], replace(restarts[1], time_ms=20_000))) == 2


def test_a_failover_lasts_until_the_last_partition_has_a_leader() -> None:
    events = [moved(0, time_ms=10_300, leader=None, former=1)]
    (failover,) = failovers_of(events, {})
    assert failover.note(failed_ms=10_000).text.endswith("No leader is left for 1 partition.")

    (failover,) = failovers_of([*events, moved(0, time_ms=50_000, leader=1, former=None)], {})
    assert failover.note(failed_ms=10_000).text == (
        "Node 1 failed. 1 partition had no leader until node 1 returned. "
        "The failover took about 40.0 s."
    )


def test_a_broken_link_counts_only_the_changes_at_its_ends() -> None:
    handed_over = replace(moved(0, time_ms=13_000, leader=2, former=1), cause=None)
    elsewhere = replace(handed_over, partition=1, former_leader=4, time_ms=14_000)
    note = link_note(frozenset({1, 3}), [*FAILOVER, handed_over, elsewhere], since_ms=10_000)
    assert note.text == (
        "The link between nodes 1,3 broke. Node 2 leads 1 more partition. "
        "The failover took about 3.0 s."
    )


def test_the_lanes_count_what_the_events_have_changed_and_what_they_have_not() -> None:
    calm = SimpleNamespace(partition_index=0, leader_id=2, isr_nodes=[2], replica_nodes=[2])
    metadata = SimpleNamespace(topics=[SimpleNamespace(name="calm", partitions=[calm])])
    steps = steps_of(FAILOVER, metadata, controller=(5, 2), fenced={1})
    lanes = Timeline(steps, [], start_ms=10_000, end_ms=11_000).lanes([1, 2])
    assert [[bar.look.text for bar in sorted(lane.bars)] for lane in lanes] == [
        ["node 2, term 5"],
        ["serving", "fenced"],
        ["1,000", "0"],
        ["1,000 of 1,000", "0 of 1,000"],
        ["serving"],
        ["1", "1,001"],
        ["1,001 of 1,001"],
    ]


def test_a_label_is_in_a_part_of_its_bar_that_nothing_covers() -> None:
    def labels(*covers: tuple[float, float]) -> list[Label]:
        bars = [Bar(left, width, Look("", "absent"), "") for left, width in covers]
        return list(Lane("", "", [Bar(10, 50, Look("serving", "serving"), ""), *bars]).labels())

    assert labels() == [Label(10, "serving", "serving", 200)]
    assert labels((9, 2), (70, 5)) == [Label(11, "serving", "serving", 200)]
    assert labels((40, 30), (12, 18), (13, 1)) == [Label(30, "serving", "serving", 800)]
    assert labels((12, 46)) == labels((0, 100)) == []


def test_later_notes_displace_neither_the_cause_nor_the_failover() -> None:
    notes = [Note(time_ms, OUTAGE, 1, "") for time_ms in range(9)]
    (failover,) = failovers_of(FAILOVER, {4: 1})
    notes[2] = failover.note(failed_ms=None)
    assert main_notes(notes) == [notes[0], notes[2], notes[7], notes[8]]


def test_a_fault_lasts_until_it_ends_or_the_node_restarts():
    def event(time_ms, kind, **fields):
        return ClusterEvent(time_ms, time_ms, kind, node=2, **fields)

    events = [
        event(1, Kind.FAULT, cause="hung-disk", names=("a",)),
        event(2, Kind.FAULT, cause="stale-metadata"),
        event(3, Kind.FAULT_ENDED, cause="stale-metadata"),
        event(4, Kind.RESTARTED),
    ]
    steps = steps_of(events, SimpleNamespace(topics=[]), controller=None, fenced=())
    kinds = [step.faults.get(2) for step in steps]
    assert kinds == ["hung-disk", "stale-metadata", "hung-disk", None]
