"""The leader's view of its followers, one rule at a time.

tests/scenarios/replication tests them together.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass

import pytest

from raftlog.base.errors import (
    ErrorCode,
    FencedLeaderEpoch,
    NotLeaderOrFollower,
    UnknownLeaderEpoch,
)
from raftlog.node.core.metadata.entities import Fault
from raftlog.node.core.replication.leader import (
    AfterRefusal,
    Brokers,
    LeaderState,
    check_leader_epoch,
)

LAG_MS_MAX = 1000


@dataclass(frozen=True)
class BrokerStatus:
    epoch: int
    fenced: bool = False
    in_controlled_shutdown: bool = False
    fault: Fault | None = None

    def fault_in(self, _directory):
        return self.fault


BROKERS: Brokers = {node_id: BrokerStatus(epoch=node_id * 10) for node_id in (1, 2, 3)}


def leader(
    *,
    isr: tuple[int, ...] = (1, 2, 3),
    epoch_start_offset: int = 0,
    high_watermark: int = 0,
    now_ms: int = 0,
) -> LeaderState:
    return LeaderState(
        node_id=1,
        replicas=(1, 2, 3),
        isr=isr,
        leader_epoch=7,
        partition_epoch=20,
        epoch_start_offset=epoch_start_offset,
        high_watermark=high_watermark,
        lag_ms_max=LAG_MS_MAX,
        now_ms=now_ms,
    )


def fetch(
    state: LeaderState,
    follower: int,
    offset: int,
    *,
    end: int,
    log_start_offset: int = 0,
    now_ms: int = 0,
    broker_epoch: int | None = None,
    brokers: Brokers = BROKERS,
) -> bool:
    return state.record_fetch(
        follower,
        fetch_offset=offset,
        log_start_offset=log_start_offset,
        broker_epoch=follower * 10 if broker_epoch is None else broker_epoch,
        leader_end_offset=end,
        now_ms=now_ms,
        brokers=brokers,
    )


def advance(
    state: LeaderState,
    end: int,
    *,
    min_insync: int = 1,
    now_ms: int = 0,
    brokers: Brokers = BROKERS,
) -> int:
    state.advance(
        leader_end_offset=end, min_insync_replicas=min_insync, now_ms=now_ms, brokers=brokers
    )
    return state.high_watermark


def shrink(state: LeaderState, *, end: int, now_ms: int) -> tuple[int, ...] | None:
    change = state.propose_shrink(leader_end_offset=end, now_ms=now_ms, own_broker_epoch=10)
    return None if change is None else tuple(member for member, _ in change.isr)


def test_the_high_watermark_is_the_lowest_end_in_the_isr_and_never_moves_back() -> None:
    state = leader(isr=(1, 2))
    fetch(state, 2, 5, end=9)
    assert advance(state, 9) == 5
    fetch(state, 2, 3, end=9)  # It lost the end of its log in a power loss.
    assert advance(state, 9) == 5


def test_the_low_watermark_is_unknown_until_a_restarted_follower_fetches() -> None:
    state = leader()
    for follower in (2, 3):
        fetch(state, follower, 9, end=9, log_start_offset=5)
    assert state.low_watermark(log_start_offset=6, brokers=BROKERS) == 5
    restarted = {**BROKERS, 3: BrokerStatus(epoch=31)}
    assert state.low_watermark(log_start_offset=6, brokers=restarted) == -1
    assert (
        state.low_watermark(
            log_start_offset=6, brokers={**BROKERS, 3: BrokerStatus(epoch=31, fenced=True)}
        )
        == 5
    )
    fetch(state, 3, 9, end=9, log_start_offset=2, broker_epoch=31, brokers=restarted)
    assert state.low_watermark(log_start_offset=6, brokers=restarted) == 2


def test_a_followers_position_is_unknown_until_it_fetches_in_this_epoch() -> None:
    assert advance(leader(), 9) == 0


def test_the_high_watermark_needs_min_insync_replicas_up_to_the_replication_factor() -> None:
    assert advance(leader(isr=(1,)), 9, min_insync=2) == 0
    assert not leader(isr=(1,)).has_enough_replicas(2)
    alone = LeaderState(
        node_id=1,
        replicas=(1,),
        isr=(1,),
        leader_epoch=0,
        partition_epoch=0,
        epoch_start_offset=0,
        high_watermark=0,
        lag_ms_max=1,
        now_ms=0,
    )
    assert advance(alone, 9, min_insync=3) == 9
    assert alone.has_enough_replicas(3)


def test_the_high_watermark_waits_for_replicas_that_may_join_the_isr() -> None:
    state = leader(isr=(1,), now_ms=50_000)
    fetch(state, 2, 4, end=4, now_ms=50_000)
    assert advance(state, 9, now_ms=50_500) == 4
    fenced = {**BROKERS, 2: BrokerStatus(20, fenced=True)}
    assert advance(state, 9, now_ms=50_500, brokers=fenced) == 9
    late = leader(isr=(1,), now_ms=50_000)
    fetch(late, 2, 4, end=4, now_ms=50_000)
    assert advance(late, 9, now_ms=51_001) == 9


@pytest.mark.parametrize(
    "status",
    [
        None,
        BrokerStatus(20, fenced=True),
        BrokerStatus(20, in_controlled_shutdown=True),
        BrokerStatus(19),
        BrokerStatus(21),
    ],
    ids=["unknown", "fenced", "stopping", "another life", "a later life"],
)
def test_who_may_not_be_admitted(status: BrokerStatus | None) -> None:
    state = leader(isr=(1, 3))
    fetch(state, 2, 0, end=0, brokers={})
    brokers = {**BROKERS, 2: status} if status else {1: BROKERS[1]}
    assert state.propose_expansion(brokers, log_start_offset=0, own_broker_epoch=10) is None
    assert state.maximal_isr == {1, 3}


def test_a_pending_expansion_counts_and_blocks_other_changes() -> None:
    state = leader(isr=(1,), epoch_start_offset=4, high_watermark=2)
    fetch(state, 2, 3, end=4)
    # It has reached the high watermark, but not the start of the epoch.
    assert state.propose_expansion(BROKERS, log_start_offset=0, own_broker_epoch=10) is None
    fetch(state, 2, 4, end=4)
    change = state.propose_expansion(BROKERS, log_start_offset=0, own_broker_epoch=10)
    assert change is not None
    assert (change.isr, change.added, change.leader_epoch, change.partition_epoch) == (
        ((1, 10), (2, 20)),
        {2},
        7,
        20,
    )
    assert (state.isr, state.maximal_isr) == ({1}, {1, 2})
    fetch(state, 3, 4, end=4)
    assert state.propose_expansion(BROKERS, log_start_offset=0, own_broker_epoch=10) is None
    assert state.change_committed(change, leader_epoch=7, partition_epoch=21, isr=(1, 2))
    assert (state.isr, state.pending, state.partition_epoch) == ({1, 2}, None, 21)
    assert not state.change_committed(change, leader_epoch=7, partition_epoch=22, isr=(1, 2, 3))
    both = state.propose_expansion(BROKERS, log_start_offset=0, own_broker_epoch=10)
    assert both is not None
    assert both.added == {3}


def test_a_replica_below_the_log_start_offset_may_not_join() -> None:
    state = leader(isr=(1,))
    fetch(state, 2, 4, end=4)
    assert state.propose_expansion(BROKERS, log_start_offset=3, own_broker_epoch=10) is None
    fetch(state, 2, 4, end=4, log_start_offset=3)
    change = state.propose_expansion(BROKERS, log_start_offset=3, own_broker_epoch=10)
    assert change is not None
    assert change.added == {2}


def test_a_lagging_replica_leaves_the_isr_and_a_caught_up_one_never_does() -> None:
    state = leader(now_ms=0)
    fetch(state, 2, 5, end=5, now_ms=0)
    assert shrink(state, end=5, now_ms=LAG_MS_MAX) is None
    assert shrink(state, end=5, now_ms=LAG_MS_MAX + 1) == (1, 2)
    assert state.maximal_isr == {1, 2, 3}
    assert shrink(state, end=9, now_ms=LAG_MS_MAX + 1) is None  # Only one change at a time.


def test_a_follower_that_is_one_fetch_behind_counts_as_caught_up() -> None:
    state = leader(isr=(1, 2))
    # With each fetch it has all records from the time of the previous one, while new ones arrive.
    for number in range(1, 50):
        fetch(state, 2, (number - 1) * 10, end=number * 10, now_ms=number * 400)
        advance(state, number * 10)
        assert shrink(state, end=number * 10 + 5, now_ms=number * 400 + 100) is None


def test_a_member_that_is_many_fetches_but_little_time_behind_stays() -> None:
    state = leader(isr=(1, 2))
    # A producer keeps 16 batches in flight. Each fills a fetch, and is committed after 320 ms.
    for offset in range(500):
        fetch(state, 2, offset, end=offset + 16, now_ms=offset * 20)
        assert shrink(state, end=offset + 16, now_ms=offset * 20 + 10) is None


def test_a_member_that_fetches_steadily_but_falls_behind_leaves() -> None:
    state = leader(isr=(1, 2))
    for offset in range(101):
        fetch(state, 2, offset, end=2 * offset, now_ms=offset * 20)
    # Its newest record is LAG_MS_MAX old.
    assert shrink(state, end=200, now_ms=2001) == (1,)


def test_a_follower_that_is_many_fetches_behind_the_isr_holds_back_no_write() -> None:
    state = leader(isr=(1,))
    for offset in range(100):
        fetch(state, 2, offset, end=offset + 16, now_ms=offset * 20)
        assert advance(state, offset + 16, now_ms=offset * 20) == offset + 16


@pytest.mark.parametrize(
    ("code", "verdict"),
    [
        (ErrorCode.ineligible_replica, AfterRefusal.RESET),
        (ErrorCode.operation_not_attempted, AfterRefusal.RESET),
        (ErrorCode.invalid_update_version, AfterRefusal.AWAIT_METADATA),
        (ErrorCode.fenced_leader_epoch, AfterRefusal.AWAIT_METADATA),
        (ErrorCode.new_leader_elected, AfterRefusal.AWAIT_METADATA),
        (ErrorCode.request_timed_out, AfterRefusal.RETRY),
        (ErrorCode.unknown_server_error, AfterRefusal.RETRY),
    ],
    ids=lambda member: member.name,
)
def test_refusals(code: ErrorCode, verdict: AfterRefusal) -> None:
    state = leader(isr=(1, 3))
    fetch(state, 2, 0, end=0)
    change = state.propose_expansion(BROKERS, log_start_offset=0, own_broker_epoch=10)
    assert change is not None
    assert state.change_refused(change, code) is verdict
    # Only what was surely not applied stops counting.
    assert state.maximal_isr == ({1, 3} if verdict is AfterRefusal.RESET else {1, 2, 3})
    assert (state.pending is None) == (verdict is AfterRefusal.RESET)


def test_a_metadata_record_completes_a_pending_change_unless_it_is_older() -> None:
    state = leader()
    change = state.propose_shrink(leader_end_offset=9, now_ms=LAG_MS_MAX + 1, own_broker_epoch=10)
    assert change is not None
    assert not state.apply_metadata(replicas=(1, 2, 3), isr=(1,), partition_epoch=20, now_ms=0)
    assert state.apply_metadata(replicas=(1, 3), isr=(1, 3), partition_epoch=21, now_ms=0)
    assert (state.isr, state.pending, set(state.followers)) == ({1, 3}, None, {3})
    assert state.change_refused(change, ErrorCode.request_timed_out) is AfterRefusal.AWAIT_METADATA


def test_fetches_that_do_not_count() -> None:
    state = leader()
    with pytest.raises(UnknownLeaderEpoch):
        fetch(state, 4, 5, end=9)
    with pytest.raises(NotLeaderOrFollower):
        fetch(state, 2, 5, end=9, broker_epoch=19)
    assert state.followers[2].log_end_offset == -1
    # This broker's image may lag behind the registration.
    assert fetch(state, 2, 5, end=9, broker_epoch=21)
    assert fetch(state, 3, 5, end=9, broker_epoch=-1)
    assert not fetch(state, 3, 5, end=9, broker_epoch=-1)


def test_leader_epochs() -> None:
    check_leader_epoch(-1, 7)
    check_leader_epoch(7, 7)
    with pytest.raises(FencedLeaderEpoch):
        check_leader_epoch(6, 7)
    with pytest.raises(UnknownLeaderEpoch):
        check_leader_epoch(8, 7)


@pytest.mark.parametrize(
    ("kind", "isr", "minimum", "is_reassigning", "joins"),
    [
        ("slow-disk", (1, 2), 2, False, False),
        ("slow-disk", (1, 2), 3, False, True),
        ("slow-disk", (1, 2), 2, True, True),
        ("slow-disk", (1,), 1, False, True),
        ("full-disk", (1,), 1, False, False),
        ("full-disk", (1,), 2, False, True),
    ],
)
def test_a_faulty_replica_joins_only_an_isr_that_needs_it(
    kind, isr, minimum, is_reassigning, joins
):
    brokers = {**BROKERS, 3: BrokerStatus(epoch=30, fault=Fault(kind, uuid.UUID(int=1000)))}
    state = leader(isr=isr)
    state.apply_metadata(
        replicas=(1, 2, 3), isr=isr, partition_epoch=20, now_ms=0, is_reassigning=is_reassigning
    )
    fetch(state, 3, 0, end=0, brokers=brokers)
    change = state.propose_expansion(
        brokers, log_start_offset=0, own_broker_epoch=10, min_insync_replicas=minimum
    )
    assert (change is not None) == joins


def test_a_follower_is_never_credited_with_more_than_the_leader_has() -> None:
    with pytest.raises(AssertionError):
        fetch(leader(), 2, 11, end=10)


def test_the_high_watermark_never_leaves_the_log() -> None:
    state = leader(isr=(1,))
    with pytest.raises(AssertionError):
        state.advance(
            leader_end_offset=10, settled_offset=11, min_insync_replicas=1, now_ms=0, brokers={}
        )
    assert state.high_watermark == 0
