"""The records of one share partition: deliveries, acknowledgements, locks, and what is stored."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

import pytest

from raftlog.base.errors import InvalidRecordState, InvalidRequest
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.coordinators.share.batches import StateBatch, combined
from raftlog.node.core.sharing import records_in_flight
from raftlog.node.core.sharing.records_in_flight import (
    Acknowledged,
    Acknowledgement,
    Acquired,
    Backoff,
    DeadLetters,
    RecordsInFlight,
    RecordState,
    Rules,
    Snapshot,
    StoredBatch,
    runs,
)
from tests.seeds import seeds

RULES = Rules(lock_ms=1000, deliveries_max=5, locks_max=2000)
ACCEPT, RELEASE, REJECT, RENEW, GAP = (
    Acknowledgement[name] for name in ("ACCEPT", "RELEASE", "REJECT", "RENEW", "GAP")
)


def batch(first: int, count: int, *, producer_id: int = -1) -> bytes:
    """Return a batch as the log has it."""
    in_transaction = producer_id >= 0
    records = [Record(first + index, 0, None, b"value") for index in range(count)]
    fields = (
        {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": 0, "transactional": True}
        if in_transaction
        else {}
    )
    return first.to_bytes(8, "big") + encode_batch(records, **fields)[8:]


def marker(offset: int, producer_id: int, *, committed: bool = False) -> bytes:
    return (
        offset.to_bytes(8, "big")
        + encode_end_marker(
            producer_id, 0, committed=committed, coordinator_epoch=0, timestamp_ms=0
        )[8:]
    )


def acquire(
    records: RecordsInFlight,
    log: bytes,
    member: str = "a",
    *,
    rules: Rules = RULES,
    now_ms: int = 0,
    **more: object,
) -> Acquired:
    offset = records.next_offset(rules)
    assert offset is not None
    return records.acquire(
        log, member, rules, offset=offset, now_ms=now_ms, **{"count_max": 500, **more}
    )  # type: ignore[arg-type]


def settle(
    records: RecordsInFlight,
    member: str,
    *acknowledged: tuple[int, int, Acknowledgement],
    now_ms: int = 0,
    rules: Rules = RULES,
) -> Snapshot:
    """Acknowledge, and store it. Ends are exclusive."""
    changed = records.acknowledge(
        member, [Acknowledged(*one) for one in acknowledged], rules, now_ms=now_ms
    )
    snapshot = records.snapshot(changed)
    records.stored(changed)
    return snapshot


def test_whole_batches_are_delivered_until_there_are_enough_records() -> None:
    records = RecordsInFlight(0)
    log = batch(0, 10) + batch(10, 10) + batch(20, 10)
    assert acquire(records, log, count_max=11).ranges == [(0, 19, 1)]
    acquired = acquire(records, log, "b", count_max=3, is_strict=True)
    assert acquired.ranges == [(20, 22, 1)]
    assert bytes(acquired.batches) == batch(20, 10)
    assert records.next_offset(RULES) == 23


def test_accepted_records_are_finished_and_only_the_start_is_stored() -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    assert settle(records, "a", (0, 10, ACCEPT)) == Snapshot(10, 0, [])
    assert (records.start, records.end) == (10, 10)


def test_records_are_finished_in_any_order() -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    assert settle(records, "a", (4, 6, ACCEPT), (8, 9, REJECT)) == Snapshot(
        0, 3, [StoredBatch(4, 5, 2, 1), StoredBatch(8, 8, 4, 1)]
    )
    assert records.start == 0
    assert settle(records, "a", (0, 4, ACCEPT)) == Snapshot(6, 1, [])
    assert records.start == 6


def test_released_records_come_again_and_are_counted() -> None:
    records = RecordsInFlight(0)
    log = batch(0, 10)
    acquire(records, log)
    assert settle(records, "a", (3, 5, RELEASE)) == Snapshot(0, 0, [StoredBatch(3, 4, 0, 1)])
    assert acquire(records, log, "b").ranges == [(3, 4, 2)]


def test_locks_end_and_can_be_renewed() -> None:
    records = RecordsInFlight(0)
    log = batch(0, 10)
    acquire(records, log)
    assert records.next_deadline_ms() == 1000
    settle(records, "a", (0, 5, RENEW), now_ms=600)
    assert records.release(RULES, now_ms=999) == []
    assert records.release(RULES, now_ms=1000) == [(5, 10)]
    assert records.next_deadline_ms() == 1600
    assert acquire(records, log, "b", now_ms=1000).ranges == [(5, 9, 2)]
    with pytest.raises(InvalidRecordState):
        settle(records, "a", (0, 1, ACCEPT), now_ms=1600)


def test_a_record_is_given_up_after_its_last_delivery() -> None:
    records = RecordsInFlight(0)
    log = batch(0, 1)
    for count in range(1, 6):
        assert acquire(records, log).ranges == [(0, 0, count)]
        snapshot = settle(records, "a", (0, 1, RELEASE))
    assert snapshot == Snapshot(1, 0, [])
    assert records.start == 1


def test_records_with_few_deliveries_left_come_in_small_portions() -> None:
    records = RecordsInFlight(0, [StoredBatch(0, 7, 0, 3)])
    log = batch(0, 8)
    assert acquire(records, log).ranges == [(0, 3, 4)]
    settle(records, "a", (0, 4, RELEASE))
    assert acquire(records, log).ranges == [(0, 0, 5)]  # Its last delivery.
    assert acquire(records, log).ranges == [(1, 1, 5)]


def test_too_many_records_in_flight() -> None:
    rules = Rules(lock_ms=1000, deliveries_max=5, locks_max=10)
    records = RecordsInFlight(0)
    log = batch(0, 6) + batch(6, 6) + batch(12, 6)
    assert acquire(records, log, rules=rules).ranges == [(0, 11, 1)]
    assert records.next_offset(rules) is None
    settle(records, "a", (7, 8, RELEASE))
    assert acquire(records, log[len(batch(0, 6)) :], "b", rules=rules).ranges == [(7, 7, 2)]
    settle(records, "a", (0, 7, ACCEPT))
    assert records.next_offset(rules) == 12


def test_a_slow_record_holds_up_no_other_and_the_state_stays_small() -> None:
    rules = Rules(lock_ms=1000, deliveries_max=5, locks_max=2)
    records = RecordsInFlight(0)
    acquire(records, batch(0, 1), "slow", rules=rules)
    written: list[StoredBatch] = []
    for offset in range(1, 2001, 2):
        # A marker after each record keeps the finished ones from sharing a span.
        log = batch(offset, 1, producer_id=7) + marker(offset + 1, 7, committed=True)
        assert acquire(records, log, rules=rules).ranges == [(offset, offset, 1)]
        written += settle(records, "a", (offset, offset + 1, ACCEPT)).batches
        written += records.snapshot(records.merge_finished()).batches
    stored = combined(map(StateBatch._make, written), start_offset=0)
    assert len(stored) <= len(list(records)) <= records_in_flight.SPARE_SPANS_MAX + 2
    assert records.snapshot([]) == Snapshot(0, 2000, [])
    assert settle(records, "slow", (0, 1, ACCEPT)).start == 2001


def test_a_backoff_doubles_and_varies_up_to_its_limit() -> None:
    backoff = Backoff(1000, 5000, 0.2)
    assert [backoff.wait_ms(count, 0) for count in (1, 2, 3, 30_000)] == [1000, 2000, 4000, 5000]
    assert [backoff.wait_ms(2, chance) for chance in (-1, 1)] == [1600, 2400]


def test_released_records_wait_while_later_ones_are_delivered() -> None:
    records = RecordsInFlight(0)
    log = batch(0, 10) + batch(10, 10)
    acquire(records, log, count_max=10)
    settle(records, "a", (0, 5, RELEASE), (5, 10, ACCEPT))
    assert records.begin_backoffs([(0, 10)], Backoff(300, 300), now_ms=0, chance=0) == 300
    assert not records.is_quiet
    records.end_backoffs(now_ms=299)
    assert acquire(records, log).ranges == [(10, 19, 1)]
    assert (records.waiting_count, records.next_deadline_ms()) == (5, 300)
    records.log_starts_at(2)
    records.end_backoffs(now_ms=300)
    assert acquire(records, log).ranges == [(2, 4, 2)]
    assert records.waiting_count == 0


def test_records_given_up_without_a_letter_are_counted_once_they_are_stored() -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    failed = records.acknowledge("a", [Acknowledged(0, 10, REJECT)], RULES, now_ms=0)
    records.stored(failed, has_failed=True)
    settle(records, "a", (0, 2, REJECT), (2, 5, GAP), (5, 7, ACCEPT))
    assert records.take_dropped_count() == 2
    records.release(Rules(lock_ms=1000, deliveries_max=1, locks_max=100), now_ms=1000)
    assert records.take_dropped_count() == 3


def test_control_records_missing_offsets_and_aborted_transactions_are_finished_at_once() -> None:
    records = RecordsInFlight(0)
    log = (
        batch(2, 2)
        + batch(4, 3, producer_id=7)
        + marker(7, 7)
        + batch(8, 2, producer_id=7)
        + marker(10, 7, committed=True)
    )
    acquired = acquire(records, log, aborted=[(7, 4)])
    assert acquired.ranges == [(2, 3, 1), (8, 9, 1)]
    assert settle(records, "a", (2, 4, ACCEPT), (8, 10, ACCEPT)).start == 11


def test_deleted_records_are_forgotten_and_their_acknowledgement_is_ignored() -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    records.log_starts_at(5)
    assert settle(records, "a", (0, 7, ACCEPT)) == Snapshot(7, 0, [])
    assert settle(records, "b", (0, 7, ACCEPT)) == Snapshot(7, 0, [])
    records.log_starts_at(50)
    assert records.next_offset(RULES) == 50


def test_records_that_the_log_has_lost_are_new() -> None:
    records = RecordsInFlight(0, [StoredBatch(5, 20, 2, 1)])
    records.log_ends_at(10)
    assert records.end == 10
    records.log_ends_at(0)
    assert acquire(records, batch(0, 5)).ranges == [(0, 4, 1)]


@pytest.mark.parametrize(
    ("member", "first", "end", "error"),
    [
        pytest.param("b", 2, 4, InvalidRecordState, id="other-member"),  # Another member has them.
        # It was acknowledged before.
        pytest.param("a", 5, 6, InvalidRecordState, id="already-acknowledged"),
        pytest.param("a", 4, 7, InvalidRecordState, id="partly-acknowledged"),
        # They were never delivered.
        pytest.param("a", 8, 12, InvalidRequest, id="never-delivered"),
    ],
)
def test_a_wrong_acknowledgement_changes_nothing(
    member: str, first: int, end: int, error: type[Exception]
) -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    settle(records, "a", (5, 6, ACCEPT))
    before = list(records)
    with pytest.raises(error):
        settle(records, member, (0, 1, ACCEPT), (first, end, ACCEPT))
    assert list(records) == before


def test_a_lock_can_not_be_renewed_if_the_group_forbids_it() -> None:
    records = RecordsInFlight(0)
    rules = Rules(lock_ms=1000, deliveries_max=5, locks_max=100, may_renew=False)
    acquire(records, batch(0, 10))
    with pytest.raises(InvalidRecordState):
        settle(records, "a", (0, 1, RENEW), rules=rules)


def test_an_acknowledgement_counts_when_it_is_stored() -> None:
    records = RecordsInFlight(0)
    acquire(records, batch(0, 10))
    changed = records.acknowledge("a", [Acknowledged(0, 10, ACCEPT)], RULES, now_ms=0)
    assert records.start == 0
    assert records.release(RULES, now_ms=5000) == []
    with pytest.raises(InvalidRecordState):
        records.acknowledge("a", [Acknowledged(0, 10, ACCEPT)], RULES, now_ms=0)
    records.stored(changed, has_failed=True)
    assert records.release(RULES, now_ms=5000) == [(0, 10)]


def test_dead_letters() -> None:
    rules = Rules(lock_ms=1000, deliveries_max=2, locks_max=100, has_dead_letters=True)
    records = RecordsInFlight(0)
    log = batch(0, 4)
    acquire(records, log, rules=rules)
    assert settle(records, "a", (0, 1, REJECT), (1, 4, RELEASE), rules=rules).batches == [
        StoredBatch(0, 0, 3, 1),
        StoredBatch(1, 3, 0, 1),
    ]
    assert records.take_dead_letters([(0, 4)]) == [DeadLetters(0, 1, 1, True)]
    acquire(records, log, rules=rules)
    released = records.release(rules, now_ms=5000)
    assert records.take_dead_letters(released) == [DeadLetters(1, 4, 2, False)]
    assert records.take_dead_letters([(0, 4)]) == []
    assert records.start == 0
    assert records.snapshot(records.archive(1, 4)) == Snapshot(0, 3, [StoredBatch(1, 3, 4, 2)])
    assert records.snapshot(records.archive(0, 1)) == Snapshot(4, 0, [])


def test_runs_of_acknowledgements() -> None:
    assert [each[:3] for each in runs(5, 9, [1])] == [(5, 10, ACCEPT)]
    mixed = [each[:3] for each in runs(5, 9, [1, 1, 2, 0, 0])]
    assert mixed == [(5, 7, ACCEPT), (7, 8, RELEASE), (8, 10, GAP)]
    for first, last, kinds in ((5, 9, []), (5, 9, [1, 1]), (9, 5, [1]), (5, 5, [5]), (5, 5, [-1])):
        with pytest.raises(InvalidRequest):
            list(runs(first, last, kinds))


class Coordinator:
    """Stores the state of a share partition like Kafka's share coordinator: the start never goes
    back, and more deliveries win.
    """

    def __init__(self) -> None:
        self.start = 0
        self.states: dict[int, tuple[int, int]] = {}  # Number of deliveries and state.

    def store(self, snapshot: Snapshot) -> None:
        self.start = max(self.start, snapshot.start)
        for first, last, state, deliveries in snapshot.batches:
            for offset in range(first, last + 1):
                self.states[offset] = max(self.states.get(offset, (0, 0)), (deliveries, state))

    def batches(self) -> Sequence[StoredBatch]:
        return [
            StoredBatch(offset, offset, state, count)
            for offset, (count, state) in self.states.items()
            if offset >= self.start
        ]


@pytest.mark.parametrize("seed", seeds(300, short=60, long=60))
def test_every_record_is_finished_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Random members, failing writes and new leaders: no record is with two members, and none comes
    again when it is finished.
    """
    monkeypatch.setattr(records_in_flight, "SPARE_SPANS_MAX", 0)
    rng = random.Random(seed)
    rules = Rules(
        lock_ms=100, deliveries_max=rng.choice((2, 3, 5, 10)), locks_max=rng.choice((5, 20, 60))
    )
    log = []
    end = 0
    while end < 120:
        first = end + (rng.random() < 0.2) * rng.randint(1, 5)
        count = rng.randint(1, 12)
        log.append((first, batch(first, count)))
        end = first + count
    coordinator = Coordinator()
    records = RecordsInFlight(0)
    now_ms = 0
    held: dict[int, tuple[str, int]] = {}  # Who has a record, and until when.
    finished: set[int] = set()

    def store(ranges: Iterable[tuple[int, int]]) -> bool:
        if has_failed := rng.random() < 0.2:
            return False
        coordinator.store(records.snapshot(list(ranges)))
        return not has_failed

    for _ in range(3000):
        now_ms += rng.randint(0, 20)
        member = rng.choice("abc")
        match rng.randrange(12):
            case 0 | 1 | 2 | 3:
                if (offset := records.next_offset(rules)) is None:
                    continue
                place = max(
                    (index for index, (first, _) in enumerate(log) if first <= offset), default=0
                )
                read = b"".join(content for _, content in log[place : place + 3])
                count_max = rng.randint(1, 30)
                is_strict = rng.random() < 0.5
                acquired = records.acquire(
                    read,
                    member,
                    rules,
                    offset=offset,
                    now_ms=now_ms,
                    count_max=count_max,
                    is_strict=is_strict,
                )
                assert not is_strict or acquired.record_count <= count_max
                for first, last, count in acquired.ranges:
                    assert 1 <= count <= rules.deliveries_max
                    for offset in range(first, last + 1):
                        assert offset not in finished
                        assert offset not in held or held[offset][1] <= now_ms
                        held[offset] = (member, now_ms + rules.lock_ms)
            case 4 | 5 | 6 | 7 | 8:
                own = sorted(
                    offset
                    for offset, (owner, until_ms) in held.items()
                    if owner == member and until_ms > now_ms
                )
                own = [offset for offset in own if rng.random() < 0.8]
                kinds = {
                    offset: rng.choice((ACCEPT, ACCEPT, ACCEPT, RELEASE, REJECT, RENEW))
                    for offset in own
                }
                changed = records.acknowledge(
                    member,
                    [Acknowledged(offset, offset + 1, kinds[offset]) for offset in own],
                    rules,
                    now_ms=now_ms,
                )
                is_stored = store(changed)
                records.stored(changed, has_failed=not is_stored)
                store(records.merge_finished())
                if seed % 2:
                    records.begin_backoffs(changed, Backoff(50, 200), now_ms=now_ms, chance=0)
                for offset, kind in kinds.items():
                    if kind is RENEW:
                        held[offset] = (member, now_ms + rules.lock_ms)
                    elif is_stored:
                        del held[offset]
                        finished |= {offset} if kind in (ACCEPT, REJECT) else set()
            case 9 | 10:
                records.end_backoffs(now_ms=now_ms)
                store(records.release(rules, now_ms=now_ms))
            case 11 if rng.random() < 0.3:
                records = RecordsInFlight(coordinator.start, coordinator.batches())
                held.clear()
        if records.start >= end:
            return
        assert sum(1 for _ in records) <= 2 * len(records) + 1
    raise AssertionError(f"stuck at {records.start} of {end}")


def test_states_have_kafkas_numbers() -> None:
    assert [(state.name, state.value) for state in RecordState] == [
        ("AVAILABLE", 0),
        ("ACQUIRED", 1),
        ("ACKNOWLEDGED", 2),
        ("ARCHIVING", 3),
        ("ARCHIVED", 4),
    ]
