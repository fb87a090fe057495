"""Fetch sessions: their responses compared with a simple model, their limits and epochs."""

from __future__ import annotations

import random
import uuid
from typing import NamedTuple

import pytest

from raftlog.base.errors import (
    FetchSessionIdNotFound,
    FetchSessionTopicIdError,
    InvalidFetchSessionEpoch,
)
from raftlog.base.ids import EPOCH_MAX
from raftlog.node.core.replication.fetch_sessions import (
    EVICTION_MS,
    NO_SESSION,
    PARTITIONS_PER_FETCH_MAX,
    FetchSession,
    FetchSessions,
    SessionPartition,
    next_epoch,
)

TOPIC = uuid.UUID(int=7)


class Target(NamedTuple):
    topic: uuid.UUID
    partition: int
    fetch_offset: int = 0


class Log:
    """One partition of the leader, as a consumer sees it."""

    def __init__(self) -> None:
        self.mark = 0
        self.start = 0
        self.failed = False

    def outcome(self, target: Target) -> tuple[bool, int, int, int]:
        """Return (is error, number of records from the offset on, high watermark, log start
        offset).
        """
        if self.failed:
            return True, 0, -1, -1
        return False, max(self.mark - target.fetch_offset, 0), self.mark, self.start


def sessions_of(slots: int) -> FetchSessions[Target]:
    rng = random.Random(5)
    return FetchSessions(slots, choose_id=lambda: rng.getrandbits(31))


def opened(
    sessions: FetchSessions[Target], size: int, *, privileged: bool = False, now_ms: int = 0
) -> tuple[FetchSession[Target] | None, FetchSession[Target] | None]:
    places = [SessionPartition((TOPIC, index), Target(TOPIC, index)) for index in range(size)]
    return sessions.open(places, privileged=privileged, by_topic_id=True, now_ms=now_ms)


@pytest.mark.parametrize("seed", range(60))
def test_checking_only_changed_partitions_gives_the_same_response_as_checking_all(
    seed: int,
) -> None:
    rng = random.Random(seed)
    logs = [Log() for _ in range(8)]
    sessions = sessions_of(1)
    session, _ = opened(sessions, 5)
    assert session is not None
    # The model: the high watermark and log start offset in the last response.
    told = {index: (-1, -1) for index in range(5)}
    asked = {index: Target(TOPIC, index) for index in range(5)}
    for step in range(200):
        for index in rng.sample(range(8), rng.randrange(4)):
            log = logs[index]
            choice = rng.random()
            if choice < 0.6:
                log.mark += rng.randrange(1, 4)
            elif choice < 0.8:
                log.start = min(log.start + 1, log.mark)
            else:
                log.failed = not log.failed
            place = session.partitions.get((TOPIC, index))
            if place is not None:
                session.stale[place] = None
        changed = [
            Target(TOPIC, index, rng.randrange(logs[index].mark + 1))
            for index in rng.sample(range(8), rng.randrange(3))
        ]
        forgotten = [index for index in rng.sample(range(8), rng.randrange(2)) if len(asked) > 1]
        session.update(changed, [(TOPIC, index) for index in forgotten])
        sessions.used(session, now_ms=step)
        for target in changed:
            asked[target.partition] = target
            told.setdefault(target.partition, (-1, -1))
        for index in forgotten:
            asked.pop(index, None)
            told.pop(index, None)
        expected = set()
        for index, target in asked.items():
            is_error, count, mark, start = logs[index].outcome(target)
            if is_error or count or told[index] != (mark, start):
                expected.add(index)
            told[index] = (-1 if is_error else mark, start)
        answered = set()
        for place in session.take_stale():
            is_error, count, mark, start = logs[place.key[1]].outcome(place.target)
            if place.must_send(
                is_error=is_error, has_data=count > 0, high_watermark=mark, log_start_offset=start
            ):
                answered.add(place.key[1])
            if is_error or count:
                session.mark_stale(place)
        assert answered == expected, f"seed {seed}, step {step}"


def test_a_session_needs_its_id_epoch_and_kind_of_topic_names() -> None:
    sessions = sessions_of(2)
    session, _ = opened(sessions, 3)
    assert session is not None
    assert session.epoch == 1
    assert sessions.find(session.id, epoch=1, by_topic_id=True) is session
    sessions.used(session, now_ms=5)
    with pytest.raises(InvalidFetchSessionEpoch):
        sessions.find(session.id, epoch=1, by_topic_id=True)
    with pytest.raises(FetchSessionTopicIdError):
        sessions.find(session.id, epoch=2, by_topic_id=False)
    with pytest.raises(FetchSessionIdNotFound):
        sessions.find(NO_SESSION, epoch=1, by_topic_id=True)
    assert sessions.close(session.id) is session
    with pytest.raises(FetchSessionIdNotFound):
        sessions.find(session.id, epoch=2, by_topic_id=True)
    assert next_epoch(EPOCH_MAX) == 1


def test_a_partition_with_records_moves_to_the_end_of_the_order() -> None:
    session, _ = opened(sessions_of(1), 3)
    assert session is not None
    places = list(session.partitions.values())
    assert session.take_stale() == places
    session.mark_stale(places[2])
    session.mark_stale(places[0])
    session.update([places[2].target], [])
    assert session.take_stale() == [places[2], places[0]]
    (gone,) = session.update([], [(TOPIC, 0), (TOPIC, 99)])
    session.mark_stale(gone)
    assert session.take_stale() == []


def test_no_slots_no_sessions() -> None:
    assert opened(sessions_of(0), 3) == (None, None)


@pytest.mark.parametrize("privileged", [False, True], ids="privileged={}".format)
def test_a_session_unused_for_long_loses_its_slot_to_any(privileged: bool) -> None:
    sessions = sessions_of(1)
    old, _ = opened(sessions, 9, privileged=True, now_ms=0)
    assert opened(sessions, 1, privileged=privileged, now_ms=EVICTION_MS)[0] is None
    new, evicted = opened(sessions, 1, privileged=privileged, now_ms=EVICTION_MS + 1)
    assert new is not None
    assert evicted is old
    assert len(sessions) == 1


def test_a_new_session_is_not_replaced_except_a_consumers_by_a_followers() -> None:
    sessions = sessions_of(2)
    small, _ = opened(sessions, 1)
    larger, _ = opened(sessions, 2)
    assert small is not None
    assert larger is not None
    assert opened(sessions, 50) == (None, None)
    follower, evicted = opened(sessions, 1, privileged=True)
    assert follower is not None
    assert evicted is small
    for session in (larger, follower):  # Old by now, but still in use.
        sessions.used(session, now_ms=EVICTION_MS + 1)
    assert opened(sessions, 2, now_ms=EVICTION_MS + 1) == (None, None)
    assert opened(sessions, 3, now_ms=EVICTION_MS + 1)[1] is larger
    assert opened(sessions, 1, privileged=True, now_ms=EVICTION_MS + 1)[0] is not None
    assert opened(sessions, 1, privileged=True, now_ms=EVICTION_MS + 1) == (None, None)


def test_thousands_of_partitions_are_read_in_several_responses() -> None:
    session, _ = opened(sessions_of(1), 2 * PARTITIONS_PER_FETCH_MAX + 1)
    assert session is not None
    places = list(session.partitions.values())
    first = session.take_stale()
    assert first == places[:PARTITIONS_PER_FETCH_MAX]
    assert session.stale
    session.mark_stale(first[0])  # It has more.
    session.mark_stale(first[1], has_news=False)
    assert session.take_stale() == places[PARTITIONS_PER_FETCH_MAX : 2 * PARTITIONS_PER_FETCH_MAX]
    assert session.stale
    assert session.take_stale() == [places[-1], first[0], first[1]]
    session.mark_stale(first[1], has_news=False)
    assert not session.stale  # The response may wait for news.
    session.stale[first[1]] = None
    assert session.take_stale() == [first[1]]


def test_a_long_name_counts_as_many_partitions() -> None:
    sessions = sessions_of(10)
    sessions.partitions_max = 100
    session, _ = opened(sessions, 1)
    assert session is not None
    (place,) = session.partitions.values()
    session.update([place.target._replace(topic="x" * 30_000)], ())
    sessions.used(session, now_ms=0)
    assert opened(sessions, 1) == (None, None)
    assert opened(sessions, 1, privileged=True)[0] is not None
    sessions.close(session.id)
    assert opened(sessions, 100)[0] is not None
