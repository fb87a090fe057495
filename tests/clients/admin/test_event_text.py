"""The sentences for the events of the metadata log."""

from __future__ import annotations

import pytest

from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.clients.admin.event_text import clock_time, lines_of, sentence_of


def moved(partition, *, topic="orders", leader=1, time_ms=0, **fields):
    state = {"former_leader": 3, "leader_epoch": 6, "isr": (1, 2), "former_isr": (1, 2, 3)}
    fields = {"kind": Kind.LEADER, **state, **fields}
    return ClusterEvent(7, time_ms, topic=topic, partition=partition, leader=leader, **fields)


def texts(events, **options):
    return [line.text for line in lines_of(events, **options)]


@pytest.mark.parametrize("kind", [value for name, value in vars(Kind).items() if name.isupper()])
def test_each_kind_has_a_sentence(kind):
    is_partition = kind in (Kind.PARTITION_CREATED, Kind.LEADER, Kind.ISR, Kind.REPLICAS)
    event = ClusterEvent(1, 1, kind, partition=0 if is_partition else None)
    assert "does not know" not in sentence_of(event)


@pytest.mark.parametrize("cause", [value for name, value in vars(Why).items() if name.isupper()])
def test_each_cause_has_words(cause):
    assert "does not know" not in sentence_of(moved(2, cause=cause, node=3))


def test_a_cause_is_given_only_if_the_event_has_one():
    assert texts([moved(2)]) == ["orders-2: leader 3 -> 1, epoch 6, ISR 1,2"]
    assert texts([moved(2, cause=Why.FENCED, node=3)])[0].endswith("ISR 1,2 (node 3 is fenced)")


def test_a_thousand_partitions_are_one_line_unless_more_are_asked_for():
    events = [moved(number, leader=1 + number % 2) for number in range(1000)]
    assert texts(events) == ["1,000 partitions of orders: leader 3 -> 1 (500), 3 -> 2 (500)"]
    assert len(texts(events, is_detailed=True)) == 1000


def test_internal_topics_do_not_hide_the_partitions_of_users():
    events = [*(moved(number, topic="__consumer_offsets") for number in range(17)), moved(2)]
    assert texts(events) == [
        "orders-2: leader 3 -> 1, epoch 6, ISR 1,2",
        "17 partitions of __consumer_offsets: leader 3 -> 1",
    ]


def test_the_changes_of_one_partition_keep_their_order():
    left = [moved(number, kind=Kind.ISR) for number in range(4)]
    back = [moved(number, kind=Kind.ISR, isr=(1, 2, 3), former_isr=(1, 2)) for number in range(4)]
    changes = [text.partition(": ")[2] for text in texts([*left, *back, *left])]
    assert changes == ["node 3 is out of sync", "node 3 is in sync", "node 3 is out of sync"]


def test_changes_at_different_times_do_not_share_a_line():
    assert len(texts([moved(number, time_ms=number * 60_000) for number in range(5)])) == 5


def test_a_name_can_not_imitate_another_line():
    event = ClusterEvent(1, 1, Kind.CONFIGS, group="a\nb", names=("c\nd",))
    assert texts([event]) == ["group a\\nb: c\\nd changed"]


def test_a_later_release_and_a_wrong_clock_break_nothing():
    assert texts([ClusterEvent(1, 1, "{new}")]) == [
        "an event that this release does not know: {new}"
    ]
    assert clock_time(2**62) == clock_time(-1) == "??:??:??.???"
