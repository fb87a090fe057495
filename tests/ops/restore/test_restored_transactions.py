"""A model of transactions whose logs are cut at random.

The restore must list each one that is torn, and few others.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from uuid import UUID

import pytest

from raftlog.base.errors import InvalidProducerEpoch
from raftlog.base.ids import GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, TopicPartition
from raftlog.base.protocol.batches import (
    Record,
    decode_batch,
    decode_records,
    encode_batch,
    parse_header,
)
from raftlog.base.protocol.control_records import ControlType, control_type_of, encode_end_marker
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.transactions import records
from raftlog.node.core.coordinators.transactions.transaction import Transaction
from raftlog.ops.restore.groups import GroupLog, restore_groups
from raftlog.ops.restore.rewinds import rewind_groups
from raftlog.ops.restore.transactions import (
    SKEW_MS_MAX,
    ArchivedEnd,
    CoordinatorBackup,
    LastTransactions,
    abort_markers,
    producers_of,
)
from tests.seeds import seeds

OFFSETS = TopicPartition(GROUP_METADATA_TOPIC, 0)
STATE = TopicPartition(TRANSACTION_STATE_TOPIC, 0)
OUTPUTS = [TopicPartition("out", number) for number in range(3)]
START_MS = 1_000_000


@dataclass
class Committed:
    producer_id: int
    number: int  # If it commits a group offset, this is the offset.
    prepared_ms: int
    partitions: list[TopicPartition]
    markers: dict[TopicPartition, int] = field(default_factory=dict)


class Model:
    """Each log has a clock of its own. Each producer has a group of its own."""

    def __init__(self, seed: int, *, is_quiet: bool = False) -> None:
        self.rng = rng = Random(seed)
        self.now_ms = START_MS
        self.logs: dict[TopicPartition, list[tuple[int, bytes]]] = {
            one: [] for one in (*OUTPUTS, OFFSETS, STATE)
        }
        self.skews_ms = {
            one: rng.choice((0, SKEW_MS_MAX, rng.randrange(SKEW_MS_MAX))) for one in self.logs
        }
        self.committed: list[Committed] = []
        self.versions = [rng.choice((0, 2)) for _ in range(3)]
        running = [
            self.produce(producer_id, version) for producer_id, version in enumerate(self.versions)
        ]
        step_ms = rng.choice((2, 50, 400))
        while running:
            self.now_ms += rng.randrange(step_ms) if rng.random() < 0.98 else 3000
            if next(one := rng.choice(running), "ended"):
                running.remove(one)
        self.now_ms += 2 * SKEW_MS_MAX + 1 if is_quiet else 0

    def clock(self, partition: TopicPartition) -> int:
        return self.now_ms + self.skews_ms[partition]

    def append(self, partition: TopicPartition, batch: bytes) -> int:
        log = self.logs[partition]
        log.append((self.now_ms, len(log).to_bytes(8) + batch[8:]))
        return len(log) - 1

    def store(self, state: Transaction) -> Transaction:
        self.append(
            STATE,
            encode_batch(
                [
                    Record(
                        0,
                        0,
                        *records.encode(
                            records.TransactionRecord(f"id-{state.producer_id}", state)
                        ),
                    )
                ]
            ),
        )
        return state

    def produce(self, producer_id: int, version: int) -> Iterator[None]:
        rng = self.rng
        state = self.store(
            Transaction(
                producer_id=producer_id, epoch=0, timeout_ms=1, updated_ms=self.clock(STATE)
            )
        )
        for number in range(1, 13):
            partitions = rng.sample([*OUTPUTS, OFFSETS], rng.randint(1, 4))
            record = Record(
                0, rng.randrange(2 * START_MS), *codec.encode(offset_record(producer_id, number))
            )
            for one in partitions:
                state = self.store(
                    state.extended(
                        frozenset({one}), client_version=version, now_ms=self.clock(STATE)
                    )
                )
                yield
                self.append(
                    one,
                    encode_batch(
                        [record],
                        producer_id=producer_id,
                        producer_epoch=state.epoch,
                        base_sequence=0,
                        transactional=True,
                    ),
                )
                yield
            is_committed = rng.random() < 0.8
            state = state.prepared(
                committed=is_committed,
                is_bumped=version == 2,
                client_version=version,
                new_id=None,
                now_ms=self.clock(STATE),
            )
            commit = Committed(producer_id, number, state.updated_ms, partitions)
            self.committed += [commit] * is_committed
            self.store(state)
            for one in partitions:
                yield
                marker = encode_end_marker(
                    producer_id,
                    state.epoch,
                    committed=is_committed,
                    coordinator_epoch=4,
                    timestamp_ms=self.clock(one),
                )
                commit.markers[one] = self.append(one, marker)
            yield
            state = self.store(state.completed(self.clock(STATE)))
            if rng.random() < 0.1:
                state = self.store(
                    state.initialized(
                        timeout_ms=1, last_epoch=-1, new_id=None, now_ms=self.clock(STATE)
                    )
                )

    def cut(self, partition: TopicPartition, *, is_whole: bool) -> tuple[list[bytes], ArchivedEnd]:
        log = self.logs[partition]
        rng = self.rng
        skew_ms = self.skews_ms[partition]
        count = len(log) if is_whole or rng.random() < 0.3 else rng.randint(0, len(log))
        complete_ms = log[count][0] - 1 if count < len(log) else self.now_ms
        cut_ms = max(complete_ms + 1 + rng.choice((0, 5000)), START_MS)
        complete_ms -= 0 if is_whole else rng.choice((0, 0, 0, 3000, START_MS - 1))
        batches = [batch for _, batch in log[:count]]
        return batches, ArchivedEnd(producers_of(batches), complete_ms + skew_ms, cut_ms + skew_ms)

    def compacted(self, batches: list[bytes]) -> list[bytes]:
        """Return the batches after a partial compaction.

        The backup may have fallen behind. Then only its middle is compacted, and by records that it
        lacks.
        """
        start, end = sorted(self.rng.randrange(len(self.logs[STATE])) for _ in range(2))
        start = self.rng.choice((0, start))
        end = min(end, len(batches))
        newest = {decode_batch(batch)[0].key: batch for batch in batches[:end]}
        return [
            batch
            for offset, batch in enumerate(batches)
            if not start <= offset < end or batch in newest.values()
        ]


def offset_record(producer_id: int, offset: int) -> CoordinatorRecord:
    return CoordinatorRecord(
        OffsetKey(f"group-{producer_id}", "in", 0), OffsetValue(offset, 0, "", 0)
    )


def restored(
    model: Model,
    *,
    is_whole: bool = False,
    is_compacted: bool = False,
    has_all_states: bool = False,
):
    logs = {}
    ends = {}
    for one in model.logs:
        logs[one], ends[one] = model.cut(
            one, is_whole=is_whole or (has_all_states and one == STATE)
        )
    states = model.compacted(logs[STATE]) if is_compacted else logs[STATE]
    last = LastTransactions([CoordinatorBackup(states, ends.pop(STATE).complete_ms)], ends)
    rewound = rewind_groups([logs[OFFSETS]], last.rewinds(), deleted_ms={})
    groups = restore_groups(
        [GroupLog(logs[OFFSETS])],
        [],
        {ArchiveName("in", UUID(int=7), 0): range(100)},
        earlier=rewound.offsets,
        now_ms=model.now_ms,
    )
    values = [
        codec.decode(record.key, record.value)
        for record in decode_records(b"".join(groups.offsets[0]))
    ]
    offsets = {int(key.group_id[-1]): value.offset for key, value in values}

    def present(commit: Committed) -> set[TopicPartition]:
        found = {one for one, offset in commit.markers.items() if offset < len(logs[one])}
        return found if offsets.get(commit.producer_id, 0) >= commit.number else found - {OFFSETS}

    return logs, last.torn(rewound.applied), present


@pytest.mark.parametrize("seed", seeds(25, 3025, short=5, long=25))
def test_every_torn_transaction_is_listed_and_what_is_said_is_true(seed: int) -> None:
    model = Model(seed)
    _, torn, present = restored(model, is_compacted=seed % 3 == 0)
    for commit in model.committed:
        entries = [
            one
            for one in torn
            if one.producer_id == commit.producer_id
            and one.first_ms <= commit.prepared_ms <= one.last_ms
        ]
        if set() < present(commit) < set(commit.partitions):
            assert entries, commit
    for entry in (one for one in torn if one.count):
        assert entry.transactional_id == f"id-{entry.producer_id}"
        own = [
            one
            for one in model.committed
            if one.producer_id == entry.producer_id
            and entry.first_ms <= one.prepared_ms <= entry.last_ms
        ]
        assert (
            sum(
                set(entry.present) <= present(one) and present(one).isdisjoint(entry.missing)
                for one in own
            )
            >= entry.count
        )


@pytest.mark.parametrize("seed", seeds(1000, short=10, long=15))
def test_no_group_is_ahead_of_its_records(seed: int) -> None:
    model = Model(seed)
    _, _, present = restored(model)
    for commit in model.committed:
        assert OFFSETS not in present(commit) or present(commit) == set(commit.partitions)


@pytest.mark.parametrize("seed", seeds(1000, short=10, long=15))
def test_version_2_is_judged_exactly(seed: int) -> None:
    model = Model(seed)
    _, torn, present = restored(model, has_all_states=True)
    for producer_id in (number for number, version in enumerate(model.versions) if version == 2):
        entries = [one for one in torn if one.producer_id == producer_id and one.count]
        if not any(one.unknown for one in entries):
            truly = [
                one
                for one in model.committed
                if one.producer_id == producer_id and set() < present(one) < set(one.partitions)
            ]
            assert sum(one.count for one in entries) == len(truly)
            assert all(one.is_certain for one in entries)


@pytest.mark.parametrize("seed", seeds(200, short=4, long=6))
def test_nothing_is_listed_or_undone_after_a_quiet_time(seed: int) -> None:
    model = Model(seed, is_quiet=True)
    _, torn, present = restored(model, is_whole=True, is_compacted=seed % 2 == 0)
    assert torn == []
    assert all(present(commit) == set(commit.partitions) for commit in model.committed)


@pytest.mark.parametrize("seed", seeds(200, short=4, long=6))
def test_open_transactions_are_aborted_and_their_producers_fenced(seed: int) -> None:
    model = Model(seed)
    for partition in OUTPUTS:
        batches, end = model.cut(partition, is_whole=False)
        markers = abort_markers(end.producers, now_ms=model.now_ms)
        assert all(
            control_type_of(decode_batch(marker)[0]) == ControlType.ABORT for marker in markers
        )
        after = producers_of([*batches, *markers])
        assert after.transactions.oldest_start is None
        for start_offset in end.producers.transactions.starts.values():
            with pytest.raises(InvalidProducerEpoch):
                after.check(parse_header(batches[start_offset]))


def test_without_the_coordinators_records_every_producer_with_a_marker_is_listed() -> None:
    model = Model(1, is_quiet=True)
    ends = {one: model.cut(one, is_whole=True)[1] for one in OUTPUTS}
    torn = LastTransactions([], ends).torn({})
    assert [(one.transactional_id, one.producer_id, one.count, one.is_certain) for one in torn] == [
        (None, n, None, False) for n in range(3)
    ]
