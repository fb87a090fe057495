"""Idempotent producers: sequences, duplicates, truncation and snapshots."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.errors import InvalidProducerEpoch, NotEnoughReplicas, OutOfOrderSequenceNumber
from raftlog.base.protocol.batches import BatchHeader, Record, encode_batch, parse_header
from raftlog.base.protocol.checksum import state_file_crc32c
from raftlog.base.slices import at_once
from raftlog.node.core.log.producers import PRODUCERS_PER_SLICE, EndMarker, ProducerStates
from raftlog.node.core.log.unknown_producers import (
    PRODUCERS_MAX,
    REQUESTS_IN_FLIGHT_MAX,
    UnknownProducers,
)

PRODUCER = 77
T0 = 1_700_000_000_000
SEQUENCE_MAX = 2**31 - 1


def header(
    sequence: int,
    *,
    count: int = 1,
    epoch: int = 0,
    producer: int = PRODUCER,
    transactional: bool = False,
    control: bool = False,
) -> BatchHeader:
    return parse_header(
        encode_batch(
            [Record(0, T0, None, b"v")] * count,
            producer_id=producer,
            producer_epoch=epoch,
            base_sequence=sequence,
            transactional=transactional,
            control=control,
        )
    )


def appended(states: ProducerStates, batch: BatchHeader, offset: int) -> None:
    assert states.check(batch) is None
    states.update(batch, base_offset=offset, now_ms=0)


def test_sequences_follow_each_other() -> None:
    states = ProducerStates()
    appended(states, header(0, count=3), 10)
    appended(states, header(3), 13)
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(5))


def is_sent_back(
    states: ProducerStates, unknown_producers: UnknownProducers, *batches: BatchHeader
) -> bool:
    try:
        states.check_all(batches, unknown_producers=unknown_producers) if len(
            batches
        ) > 1 else states.check(batches[0], unknown_producers=unknown_producers)
    except NotEnoughReplicas:
        return True
    return False


def test_a_forgotten_producer_goes_on_with_a_new_leader_after_it_has_repeated_its_batches() -> None:
    """It had five requests in flight. The leader does not know whether earlier ones will follow."""
    states = ProducerStates()
    unknown_producers = UnknownProducers()
    assert all(
        is_sent_back(states, unknown_producers, header(sequence)) for sequence in range(10, 15)
    )
    for sequence in range(10, 15):
        assert not is_sent_back(states, unknown_producers, header(sequence))
        states.update(header(sequence), base_offset=sequence, now_ms=0)
    assert is_sent_back(states, unknown_producers, header(5, producer=78), header(6, producer=78))
    assert not is_sent_back(
        states, unknown_producers, header(5, producer=78), header(6, producer=78)
    )


def test_batches_that_were_lost_with_the_old_leader_come_before_later_ones() -> None:
    """Otherwise they would be refused, which clients take for a sign that they had been written."""
    states = ProducerStates()
    unknown_producers = UnknownProducers()
    assert is_sent_back(states, unknown_producers, header(2))
    for sequence in range(3):
        assert not is_sent_back(states, unknown_producers, header(sequence))
        states.update(header(sequence), base_offset=sequence, now_ms=0)


@pytest.mark.parametrize(("epoch", "missing"), [(0, 1), (1, 0)], ids=["same-epoch", "new-epoch"])
def test_a_new_leader_refuses_a_gap_only_when_the_producer_has_repeated_its_batches(
    epoch: int, missing: int
) -> None:
    """After a refusal librdkafka raises its epoch, and the batches that the old leader has
    replicated exist twice.
    """
    states = ProducerStates()
    unknown_producers = UnknownProducers()
    appended(states, header(0), 0)
    assert is_sent_back(states, unknown_producers, header(2, epoch=epoch))
    assert not is_sent_back(states, unknown_producers, header(missing, epoch=epoch))
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(2, epoch=epoch), unknown_producers=unknown_producers)


def test_a_closed_gap_does_not_count_against_the_next_one() -> None:
    states = ProducerStates()
    unknown_producers = UnknownProducers()
    for sequence in range(2 * REQUESTS_IN_FLIGHT_MAX):
        appended(states, header(sequence), sequence)
        assert is_sent_back(states, unknown_producers, header(sequence + 2))


def test_a_producer_that_gives_up_its_first_batches_is_not_refused_for_ever() -> None:
    states = ProducerStates()
    unknown_producers = UnknownProducers()
    assert [
        is_sent_back(states, unknown_producers, header(sequence)) for sequence in range(10, 16)
    ] == [True] * REQUESTS_IN_FLIGHT_MAX + [False]


def test_the_producers_that_a_new_leader_has_sent_back_are_bounded() -> None:
    unknown_producers = UnknownProducers()
    for producer_id in range(PRODUCERS_MAX + 1):
        with pytest.raises(NotEnoughReplicas):
            unknown_producers.check(producer_id, 0, 7)
    unknown_producers.check(PRODUCERS_MAX, 0, 7)
    with pytest.raises(NotEnoughReplicas):
        unknown_producers.check(0, 0, 7)


def test_sequences_wrap_around() -> None:
    states = ProducerStates()
    appended(states, header(SEQUENCE_MAX - 1, count=2), 0)
    appended(states, header(0, count=2), 2)
    other = ProducerStates()
    appended(other, header(SEQUENCE_MAX, count=3), 0)  # SEQUENCE_MAX, 0, 1.
    appended(other, header(2), 3)
    duplicate = other.check(header(SEQUENCE_MAX, count=3))
    assert duplicate is not None
    assert duplicate.first_offset == 0


def test_an_unknown_producer_may_begin_anywhere() -> None:
    appended(ProducerStates(), header(1000), 0)


def test_the_last_batches_are_recognized_as_duplicates() -> None:
    states = ProducerStates()
    for sequence in range(8):
        appended(states, header(sequence), 100 + sequence)
    for sequence in range(2, 8):
        duplicate = states.check(header(sequence))
        assert duplicate is not None
        assert (duplicate.first_offset, duplicate.last_offset) == (100 + sequence, 100 + sequence)
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(1))


@given(
    st.lists(st.sampled_from([1, 1, 1, 2, 3, "election", "truncation"]), max_size=50),
    st.sampled_from([0, SEQUENCE_MAX - 12]),
)
def test_only_a_stored_batch_counts_as_a_retry(steps: list[int | str], start: int) -> None:
    """A number is a batch of that many records. Other records may use its sequence again."""
    states = ProducerStates()
    log: list[tuple[int, int]] = []  # The first and the last offset of each batch.
    leader_epoch = 0
    for step in steps:
        end = log[-1][1] + 1 if log else 0
        if isinstance(step, int):
            batch = header((start + end) % 2**31, count=step)
            states.update(batch, base_offset=end, now_ms=0, leader_epoch=leader_epoch)
            log.append((end, end + step - 1))
        else:
            leader_epoch += 1
            if step == "truncation" and len(log) > 2 and states.truncate(log[-2][0]):
                del log[-2:]

    state = states.get(PRODUCER)
    for offset in range(log[-1][1] + 4 if log else 0):
        for count in (1, 2, 3):
            if found := state.find(header((start + offset) % 2**31, count=count)):
                assert found[2:4] == (offset, offset + count - 1)
                assert found[2:4] in log


def test_new_records_with_an_old_sequence_are_refused() -> None:
    states = ProducerStates()
    for sequence in range(8):
        states.update(
            header(sequence), base_offset=sequence, now_ms=0, leader_epoch=min(sequence, 1)
        )
    assert states.check(header(0)) is not None
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(0)._replace(max_timestamp_ms=T0 + 1))


def test_all_batches_in_flight_can_be_truncated_without_reading_the_log() -> None:
    states = ProducerStates()
    for sequence in range(20):
        appended(states, header(sequence), sequence)
    assert states.truncate(15)
    assert states.get(PRODUCER).last_sequence == 14  # type: ignore[union-attr]
    assert not states.truncate(14)


def test_part_of_a_batch_is_no_duplicate() -> None:
    states = ProducerStates()
    appended(states, header(0, count=5), 0)
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(0, count=4))


def test_epochs() -> None:
    states = ProducerStates()
    appended(states, header(0, epoch=3), 0)
    with pytest.raises(InvalidProducerEpoch):
        states.check(header(1, epoch=2))
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check(header(1, epoch=4))
    appended(states, header(0, epoch=4), 1)
    with pytest.raises(InvalidProducerEpoch):
        states.check(header(0, epoch=3))


def test_coordinators_are_checked_by_epoch_only() -> None:
    states = ProducerStates()
    appended(states, header(0, epoch=3), 0)
    assert states.check(header(500, epoch=3), sequences=False) is None
    with pytest.raises(InvalidProducerEpoch):
        states.check(header(0, epoch=2), sequences=False)


def test_several_batches_are_checked_one_after_the_other() -> None:
    states = ProducerStates()
    appended(states, header(0), 0)
    assert states.check_all([header(1), header(2, count=2), header(4)]) is None
    assert states.get(PRODUCER).last_sequence == 0  # type: ignore[union-attr]  # Nothing was changed.
    with pytest.raises(OutOfOrderSequenceNumber):
        states.check_all([header(1), header(3)])
    assert states.check_all([header(0), header(1)]) is not None


def test_open_transactions_limit_the_stable_offset() -> None:
    states = ProducerStates()
    states.update(header(0, transactional=True), base_offset=5, now_ms=0)
    states.update(header(0, transactional=True, producer=78), base_offset=6, now_ms=0)
    assert states.transactions.oldest_start == 5
    marker = header(-1, transactional=True, control=True)
    states.update(
        marker, base_offset=7, now_ms=0, marker=EndMarker(committed=True, coordinator_epoch=2)
    )
    assert states.transactions.oldest_start == 6
    assert states.get(PRODUCER).coordinator_epoch == 2  # type: ignore[union-attr]


def snapshot_of(states: ProducerStates) -> bytes:
    content = at_once(states.to_snapshot())
    assert content is not None
    return content


def test_idle_producers_are_forgotten() -> None:
    states = ProducerStates()
    states.update(header(0), base_offset=0, now_ms=0)
    states.update(header(0, producer=78), base_offset=1, now_ms=500)
    states.update(header(0, producer=79, transactional=True), base_offset=2, now_ms=0)
    at_once(states.expire(1000, expiration_ms=1000))
    assert states.get(PRODUCER) is None
    assert len(states) == 2


def test_truncation_returns_to_the_batch_before() -> None:
    states = ProducerStates()
    for sequence in range(4):
        appended(states, header(sequence), sequence)
    assert states.truncate(2)
    assert states.get(PRODUCER).last_sequence == 1  # type: ignore[union-attr]
    appended(states, header(2), 2)
    assert states.truncate(0)
    assert states.get(PRODUCER) is None


def test_a_truncation_beyond_the_remembered_batches_needs_the_log() -> None:
    states = ProducerStates()
    for sequence in range(7):
        appended(states, header(sequence), sequence)
    assert not states.truncate(1)  # Batch 0 is remembered no more.
    assert states.get(PRODUCER).last_sequence == 6  # type: ignore[union-attr]
    assert states.truncate(4)


def test_snapshot_layout() -> None:
    states = ProducerStates()
    appended(states, header(10, count=3, epoch=2), 100)
    content = snapshot_of(states)
    version, crc, count = struct.unpack_from(">hIi", content)
    assert (version, count) == (1, 1)
    assert crc == state_file_crc32c(content[6:])
    assert struct.unpack_from(">qhiqiqiq", content, 10) == (PRODUCER, 2, 12, 102, 2, T0, -1, -1)
    assert len(snapshot_of(ProducerStates())) == 10


def test_the_last_entry_of_a_producer_is_the_one_that_kafka_needs() -> None:
    """Kafka keeps the last entry that has not expired. No earlier entry may outlive it."""
    states = ProducerStates()
    for sequence, timestamp_ms in enumerate([T0 - 5, T0 + 5, T0]):
        appended(states, header(sequence)._replace(max_timestamp_ms=timestamp_ms), 100 + sequence)
    entries = list(struct.iter_unpack(">qhiqiqiq", snapshot_of(states)[10:]))
    assert entries == [
        (PRODUCER, 0, 0, 100, 0, T0 - 5, -1, -1),
        (PRODUCER, 0, 1, 101, 0, T0, -1, -1),
        (PRODUCER, 0, 2, 102, 0, T0, -1, -1),
    ]


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda c: c[:-1], id="cut"),
        pytest.param(lambda c: b"", id="empty"),
        pytest.param(lambda c: b"\x00\x02" + c[2:], id="unknown-version"),
        pytest.param(lambda c: c[:-1] + bytes([c[-1] ^ 1]), id="flipped-bit"),
    ],
)
def test_damaged_snapshot_is_refused(damage: object) -> None:
    states = ProducerStates()
    appended(states, header(0), 0)
    with pytest.raises(ValueError):
        at_once(ProducerStates.from_snapshot(damage(snapshot_of(states)), end_offset=0, now_ms=0))  # type: ignore[operator]


def test_producers_append_while_a_snapshot_is_made() -> None:
    states = ProducerStates()
    count = 3 * PRODUCERS_PER_SLICE
    for producer in range(count):
        appended(states, header(0, producer=producer), producer)
    expected = snapshot_of(states)
    making = states.to_snapshot()
    next(making)
    # Its old state is not in the snapshot yet.
    appended(states, header(1, producer=count - 1), count)
    appended(states, header(0, producer=count), count + 1)
    assert states.check(header(0, producer=5)) is not None, (
        "a producer that is not appending is still known"
    )
    assert at_once(making) == expected
    assert len(states) == count + 1
    assert states.get(count - 1).last_sequence == 1  # type: ignore[union-attr]


def test_a_truncation_gives_up_a_snapshot_that_is_being_made() -> None:
    states = ProducerStates()
    appended(states, header(0), 0)
    making = states.to_snapshot()
    assert states.truncate(0)
    assert at_once(making) is None
    assert len(states) == 0


@given(st.lists(st.tuples(st.integers(1, 3), st.integers(1, 4)), max_size=20))
def test_snapshots_remember_the_last_batches_of_each(appends: list[tuple[int, int]]) -> None:
    states = ProducerStates()
    offset = 0
    next_sequence = {1: 0, 2: SEQUENCE_MAX - 3, 3: 7}
    last: dict[int, BatchHeader] = {}
    for producer, count in appends:
        batch = header(next_sequence[producer], count=count, producer=producer)
        appended(states, batch, offset)
        offset += count
        next_sequence[producer] = (next_sequence[producer] + count) % (SEQUENCE_MAX + 1)
        last[producer] = batch
    again = at_once(ProducerStates.from_snapshot(snapshot_of(states), end_offset=0, now_ms=0))
    assert len(again) == len(last)
    for producer, batch in last.items():
        assert again.get(producer).batches == states.get(producer).batches
        assert again.check(batch) == states.check(batch) is not None
        assert again.check(header(next_sequence[producer], producer=producer)) is None


def test_compaction_finds_a_last_batch_while_a_snapshot_ends() -> None:
    states = ProducerStates()
    appended(states, header(0), 0)
    snapshot = states.to_snapshot()

    class SwitchingId(int):
        """Ends the snapshot during a lookup, as the event loop may at a thread switch."""

        def __hash__(self) -> int:
            next(snapshot, None)
            return super().__hash__()

    assert states.is_last(header(0)._replace(producer_id=SwitchingId(PRODUCER)))


def test_a_truncation_below_a_snapshot_does_not_keep_compaction_waiting() -> None:
    states = ProducerStates()
    appended(states, header(0), 0)
    states = at_once(ProducerStates.from_snapshot(snapshot_of(states), end_offset=10, now_ms=0))
    assert not states.knows_markers_from(7)
    assert states.truncate(7)
    assert states.knows_markers_from(7)
