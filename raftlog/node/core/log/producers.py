"""The producer state of a partition: each producer's epoch, last batches and open transaction.

The log calls `check` before it writes a batch, and `update` afterwards. `check` rejects fenced
producers and sequence gaps, and recognizes retries. `update` never refuses anything, so followers
can call it for whatever the leader has written. After a truncation, `truncate` rolls the state
back, or reports that the state must be rebuilt from the log.

Snapshots are Kafka's producer snapshots, version 1. Kafka writes one entry for each producer, with
its last batch. raftlog writes one for each batch that it remembers, the oldest first, so that a
restarted broker recognizes every batch that may be repeated. Kafka reads such a file correctly,
because a later entry of a producer replaces an earlier one.

Source: KIP-98 (sequences), KIP-360 (unknown producers may begin anywhere), KIP-890.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    InvalidProducerEpoch,
    InvalidTxnState,
    OutOfOrderSequenceNumber,
    TransactionCoordinatorFenced,
)
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    NO_TIMESTAMP,
    LeaderEpoch,
    Offset,
    ProducerEpoch,
    ProducerId,
)
from raftlog.base.protocol.batches import (
    CONTROL,
    NO_PRODUCER_EPOCH,
    NO_SEQUENCE,
    SEQUENCE_END,
    TRANSACTIONAL,
    BatchHeader,
    HeaderFields,
)
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.log.transactions import (
    VERSION_2,
    AbortedTransaction,
    OpenTransactions,
    Verification,
)
from raftlog.node.core.log.unknown_producers import UnknownProducers

# A producer has at most 5 requests in flight. If all are truncated, the batch before must be known.
BATCHES_KEPT: Final = 6
FORMER_BATCHES_MAX: Final = 2 * BATCHES_KEPT  # The last batches under two former leaders.
NO_COORDINATOR_EPOCH: Final = -1
# Transactional batches that a truncation can undo without reading the log.
CHANGES_MAX: Final = 1000
PRODUCER_EPOCH_MAX: Final = 2**15 - 1
PRODUCERS_PER_SLICE: Final = 1000  # Between two yields: up to two milliseconds.

# Positions in a `BatchHeader`. On the path of a request, an index is faster than an attribute.
_ATTRIBUTES: Final = 5

_SNAPSHOT_VERSION: Final = 1
# Version, CRC of what follows it, number of entries.
_SNAPSHOT_HEADER: Final = struct.Struct(">hIi")
_SNAPSHOT_CRC_END: Final = 6
_SNAPSHOT_ENTRY: Final = struct.Struct(">qhiqiqiq")


type NextBatch = tuple[ProducerEpoch, int, bool]
"""A producer's epoch, its next sequence, and whether it has an open transaction."""


class AppendedBatch(NamedTuple):
    first_sequence: int
    last_sequence: int
    first_offset: Offset
    last_offset: Offset
    max_timestamp_ms: int


_NO_BATCH: Final = AppendedBatch(NO_SEQUENCE, NO_SEQUENCE, -1, -1, NO_TIMESTAMP)


class EndMarker(NamedTuple):
    """The content of a control batch that ends a transaction."""

    committed: bool
    coordinator_epoch: int


@dataclass(slots=True, eq=False)
class ProducerState:
    """One producer. `batches` are the last ones of its epoch, the oldest first."""

    epoch: ProducerEpoch = NO_PRODUCER_EPOCH
    coordinator_epoch: int = NO_COORDINATOR_EPOCH
    last_timestamp_ms: int = NO_TIMESTAMP
    transaction_start: Offset | None = None
    batches: list[AppendedBatch] = field(default_factory=list)
    seen_ms: int = 0  # When it last appended, monotonic. A batch's own timestamp may be anything.
    whole: bool = True  # True if `batches` has all batches that this producer ever appended here.
    marker_offset: Offset = -1  # Its last transaction marker. Snapshots do not have this.
    # The leader epoch of its last batch, and what `batches` had when earlier leader epochs ended.
    # Snapshots have neither.
    leader_epoch: LeaderEpoch = NO_LEADER_EPOCH
    former_batches: tuple[AppendedBatch, ...] = ()

    def copy(self) -> ProducerState:
        return ProducerState(
            self.epoch,
            self.coordinator_epoch,
            self.last_timestamp_ms,
            self.transaction_start,
            self.batches.copy(),
            self.seen_ms,
            self.whole,
            self.marker_offset,
            self.leader_epoch,
            self.former_batches,
        )

    @property
    def last_sequence(self) -> int:
        return self.batches[-1].last_sequence if self.batches else NO_SEQUENCE

    def find(self, header: BatchHeader) -> AppendedBatch | None:
        """Return the batch that `header` repeats, or None."""
        if header.producer_epoch != self.epoch:
            return None
        first = header.base_sequence
        last = header.last_sequence
        for batch in self.batches:
            if batch.first_sequence == first and batch.last_sequence == last:
                return batch
        for batch in self.former_batches:
            is_same = batch.first_sequence == first and batch.last_sequence == last
            # Later records may use an old sequence again. LogAppendTime stores a later timestamp.
            if is_same and header.max_timestamp_ms <= batch.max_timestamp_ms:
                return batch
        return None

    def change_leader(self, leader_epoch: LeaderEpoch) -> None:
        """Keep the last batches under the former leader, which may not have answered them.

        If a leader vanishes, Java's producer sends further batches to the new one at once, and
        retries the unanswered batches only after its request timeout. It would retry a refusal
        until its delivery timeout, and write nothing else to the partition meanwhile.
        """
        self.leader_epoch = leader_epoch
        if self.batches:
            earlier = _before(self.former_batches, self.batches[0].first_offset)
            self.former_batches = (*earlier, *self.batches)[-FORMER_BATCHES_MAX:]


class StoredAge(NamedTuple):
    """The evidence of age that survives a restart.

    `now_ms` is the trusted wall time. All batches below `expired_offset` were written at least the
    expiration time before it.
    """

    now_ms: int
    expired_offset: Offset

    def is_expired(self, state: ProducerState, expiration_ms: int) -> bool:
        """True if a producer's last write is old, and its timestamp does not contradict that.

        A timestamp far in the future says nothing. A snapshot has no offset for a marker, so its
        timestamp decides alone. A broker has chosen that one.
        """
        timestamp_age_ms = self.now_ms - state.last_timestamp_ms
        last_offset = state.marker_offset
        if state.batches:
            last_offset = max(last_offset, state.batches[-1].last_offset)
        if last_offset < 0:
            return timestamp_age_ms >= expiration_ms
        return last_offset < self.expired_offset and abs(timestamp_age_ms) >= expiration_ms


class ProducerStates:
    """The producers of one partition by id.

    Snapshots use copy-on-write. While a snapshot is being made, its states are in `_frozen` and do
    not change. If a producer appends meanwhile, a copy of its state goes to `_states` and hides the
    frozen one.
    """

    __slots__ = (
        "_changes_start",
        "_frozen",
        "_layers",
        "_states",
        "_verifications",
        "changes",
        "transactions",
    )

    def __init__(self) -> None:
        self._states: dict[ProducerId, ProducerState] = {}
        self._frozen: dict[ProducerId, ProducerState] = {}
        # Both dicts in one attribute, for other threads. If those read one attribute after the
        # other, a snapshot could move the states in between, and they would find none.
        self._layers = (self._states, self._frozen)
        self.transactions = OpenTransactions()
        self._verifications: dict[ProducerId, Verification] = {}
        # The undo log for `truncate`. For each transactional batch above the high watermark, it has
        # the offset, the producer, and the producer's state before the batch.
        self.changes: deque[tuple[Offset, ProducerId, ProducerState | None]] = deque()
        self._changes_start: Offset = 0  # `changes` is complete from this offset on.

    def __len__(self) -> int:
        return len(self._merged())

    def is_last(self, header: BatchHeader) -> bool:
        """Return True if this batch is needed to rebuild its producer's state from the log.

        That is the producer's last batch or, if its epoch has no batch, a marker of that epoch.
        Any thread may call this.
        """
        states, frozen = self._layers
        state = states.get(header.producer_id) or frozen.get(header.producer_id)
        if state is None:
            return False
        # Take a slice, because the event loop may clear the list at any moment.
        last = state.batches[-1:]
        if last:
            return last[0].last_offset == header.last_offset
        return header.is_control and header.producer_epoch == state.epoch

    def get(self, producer_id: ProducerId) -> ProducerState | None:
        return self._states.get(producer_id) or self._frozen.get(producer_id)

    def all(self) -> list[tuple[ProducerId, ProducerState]]:
        """Return the known producers with their states, the oldest producer first."""
        return list(self._merged().items())

    def copy_of_all(self) -> Mapping[ProducerId, ProducerState]:
        """As `all`. For 50,000 producers, a dict is copied ten times as fast as a list is built."""
        return self._frozen | self._states

    def _merged(self) -> dict[ProducerId, ProducerState]:
        return self._frozen | self._states if self._frozen else self._states

    def _unfreeze(self) -> None:
        """Make all states mutable again. This abandons a snapshot that is being made."""
        self._set_layers(states=self._merged(), frozen={})

    def _set_layers(
        self, *, states: dict[ProducerId, ProducerState], frozen: dict[ProducerId, ProducerState]
    ) -> None:
        self._states = states
        self._frozen = frozen
        self._layers = (states, frozen)

    def next_batch(self, producer_id: ProducerId) -> NextBatch | None:
        """Return what is expected of the next batch of a known producer.

        A batch that differs must go through `check`. So must any batch if the result is None.
        """
        state = self._states.get(producer_id)
        if state is None or not state.batches:
            return None
        return (
            state.epoch,
            (state.batches[-1].last_sequence + 1) % SEQUENCE_END,
            state.transaction_start is not None,
        )

    # --- Checking ---------------------------------------------------------------------------------

    def check(
        self,
        header: BatchHeader,
        *,
        sequences: bool = True,
        verification: Verification | None = None,
        unknown_producers: UnknownProducers | None = None,
    ) -> AppendedBatch | None:
        """Check whether a batch may be appended.

        If the batch is a duplicate, return the earlier batch. An unknown producer may begin with
        any sequence.

        Args:
            sequences: If False, check only the epoch and the transaction.
            verification: The result of `begin_verification`, for the first batch of a transaction.
            unknown_producers: Passed by a new leader, which may ask the producer to retry.

        Raises:
            InvalidProducerEpoch, OutOfOrderSequenceNumber, InvalidTxnState, NotEnoughReplicas.
        """
        producer_id, epoch, first = header[9:12]
        state = self._states.get(producer_id)
        if state is None:
            state = self._frozen.get(producer_id)
            if state is None:
                if header[_ATTRIBUTES] & TRANSACTIONAL:
                    self._check_verified(header, verification, sequences=sequences)
                if unknown_producers is not None and sequences:
                    unknown_producers.check(producer_id, epoch, first)
                return None

        if epoch < state.epoch:
            raise InvalidProducerEpoch(
                f"producer {producer_id} has epoch {state.epoch}; this batch has {epoch}"
            )

        if header[_ATTRIBUTES] & TRANSACTIONAL:
            if state.transaction_start is None or epoch != state.epoch:
                # The batch would begin a transaction, unless it is a retry of a written batch.
                duplicate = state.find(header) if sequences else None
                if duplicate is not None:
                    return duplicate
                self._check_verified(header, verification, sequences=sequences)
        elif state.transaction_start is not None:
            raise InvalidTxnState(
                f"producer {producer_id} has an open transaction, but this batch belongs to none"
            )

        if not sequences:
            return None
        if epoch > state.epoch:
            if first == 0 or state.epoch == NO_PRODUCER_EPOCH:
                return None
            expected = 0
            problem = f"begins epoch {epoch} with sequence {first}, not 0"
        else:
            batches = state.batches
            expected = (batches[-1].last_sequence + 1) % SEQUENCE_END if batches else 0
            if first == expected:
                return None
            if (duplicate := state.find(header)) is not None:
                return duplicate
            problem = f"sent sequence {first} where {expected} is next"

        # The batch is out of order. A new leader asks for a retry before it refuses the batch.
        if unknown_producers is not None:
            unknown_producers.check(producer_id, epoch, first, expected)
        raise OutOfOrderSequenceNumber(f"producer {producer_id} {problem}")

    def check_all(
        self,
        headers: Iterable[BatchHeader],
        *,
        sequences: bool = True,
        verification: Verification | None = None,
        unknown_producers: UnknownProducers | None = None,
    ) -> AppendedBatch | None:
        """Like `check`, for batches that are appended together.

        The first duplicate stands for all of them.
        """
        # Each batch is checked against the state after the earlier ones. Work on copies, because
        # nothing has been written yet.
        trial = ProducerStates()
        trial._verifications = self._verifications.copy()
        for header in headers:
            producer_id = header.producer_id
            if producer_id < 0:
                continue
            if trial._states.get(producer_id) is None:
                state = self.get(producer_id)
                if state is not None:
                    trial._states[producer_id] = state.copy()
            duplicate = trial.check(
                header,
                sequences=sequences,
                verification=verification,
                unknown_producers=unknown_producers,
            )
            if duplicate is not None:
                return duplicate
            trial.update(header, base_offset=header.base_offset, now_ms=0)
        return None

    def begin_verification(
        self,
        producer_id: ProducerId,
        *,
        epoch: ProducerEpoch,
        sequence: int,
        transaction_version: int,
        now_ms: int,
    ) -> Verification | None:
        """Return the guard that `check` needs to admit the first batch of a transaction.

        Return None if the producer already has an open transaction here.
        Raises InvalidProducerEpoch.
        """
        state = self.get(producer_id)
        if state is not None:
            if epoch < state.epoch:
                raise InvalidProducerEpoch(
                    f"producer {producer_id} has epoch {state.epoch}; this batch has {epoch}"
                )
            if epoch == state.epoch and state.transaction_start is not None:
                return None
        verification = self._verifications.get(producer_id)
        if verification is None:
            verification = Verification(
                epoch, sequence, transaction_version=transaction_version, now_ms=now_ms
            )
            self._verifications[producer_id] = verification
        else:
            verification.note(epoch, sequence)
        return verification

    def _check_verified(
        self, header: BatchHeader, verification: Verification | None, *, sequences: bool
    ) -> None:
        """Check the first batch of a transaction. Raises InvalidTxnState, OutOfOrderSequenceNumber.

        From transaction version 2 on, each transaction has its own epoch. So an unknown producer
        has to begin with sequence 0, as in Kafka.
        """
        if header.is_control:
            return
        producer_id = header.producer_id
        first = header.base_sequence
        if verification is None or self._verifications.get(producer_id) is not verification:
            raise InvalidTxnState(f"producer {producer_id} has no open transaction here")
        if not sequences:
            return
        if verification.must_wait(first):
            raise OutOfOrderSequenceNumber(
                f"producer {producer_id} sent sequence {first} where "
                f"{verification.lowest_sequence} is next"
            )
        if (
            first != 0
            and verification.transaction_version >= VERSION_2
            and self.get(producer_id) is None
        ):
            raise OutOfOrderSequenceNumber(
                f"producer {producer_id} begins with sequence {first}, not 0"
            )

    def check_marker(
        self,
        producer_id: ProducerId,
        epoch: ProducerEpoch,
        marker: EndMarker,
        *,
        transaction_version: int,
    ) -> None:
        """Check whether a transaction coordinator may end a transaction.

        From transaction version 2 on, the marker has the epoch of the next transaction. The same
        marker may be repeated.

        Raises InvalidProducerEpoch, TransactionCoordinatorFenced.
        """
        state = self.get(producer_id)
        if state is None:
            return
        is_old = epoch < state.epoch
        if transaction_version >= VERSION_2 and epoch == state.epoch:
            # The marker must have a higher epoch than an open transaction. If it has the same, it
            # belongs to the previous transaction, unless the epoch can't be raised any more.
            is_old = state.transaction_start is not None and epoch != PRODUCER_EPOCH_MAX
        if is_old:
            raise InvalidProducerEpoch(
                f"producer {producer_id} has epoch {state.epoch}; this marker has {epoch}"
            )
        if marker.coordinator_epoch < state.coordinator_epoch:
            raise TransactionCoordinatorFenced(
                f"coordinator epoch {marker.coordinator_epoch} is over; "
                f"producer {producer_id} had a marker of epoch {state.coordinator_epoch}"
            )

    # --- Updating ---------------------------------------------------------------------------------

    def update(
        self,
        header: HeaderFields,
        *,
        base_offset: Offset,
        now_ms: int,
        marker: EndMarker | None = None,
        leader_epoch: LeaderEpoch = NO_LEADER_EPOCH,
    ) -> AbortedTransaction | None:
        """Remember a batch that was appended at `base_offset`.

        `marker` is the content of a control batch, `now_ms` is monotonic.

        Return the transaction that the batch aborts, if any. Nothing is refused here: the leader
        has checked the batch, and followers take what it wrote.
        """
        _, _, _, _, _, attributes, last_delta, _, max_timestamp_ms, producer_id, epoch, first, _ = (
            header
        )
        if attributes & CONTROL and marker is None:
            # Compaction has removed the marker's record, after all records of its transaction.
            return None

        state = self._states.get(producer_id)
        if state is None:
            frozen = self._frozen.get(producer_id)
            state = self._states[producer_id] = (
                ProducerState(epoch) if frozen is None else frozen.copy()
            )
        if attributes & TRANSACTIONAL:
            verification = self._verifications.get(producer_id)
            if verification is not None and (marker is None or not verification.outlives(epoch)):
                del self._verifications[producer_id]
            self._remember(base_offset, producer_id, state)

        if state.epoch != epoch:
            state.epoch = epoch
            state.batches.clear()
            state.former_batches = ()
            state.whole = False
        state.seen_ms = now_ms
        state.last_timestamp_ms = max_timestamp_ms
        if marker is not None:
            return self._end(producer_id, state, marker, base_offset)

        if state.leader_epoch != leader_epoch:
            state.change_leader(leader_epoch)
        batches = state.batches
        if len(batches) == BATCHES_KEPT:
            del batches[0]
            state.whole = False
        last = (first + last_delta) % SEQUENCE_END if first >= 0 else NO_SEQUENCE
        # Bypassing the constructor of the NamedTuple saves 0.2 µs.
        batches.append(
            tuple.__new__(
                AppendedBatch,
                (first, last, base_offset, base_offset + last_delta, max_timestamp_ms),
            )
        )
        if attributes & TRANSACTIONAL and state.transaction_start is None:
            state.transaction_start = base_offset
            self.transactions.begin(producer_id, base_offset)
        return None

    def reopen(self, aborted: Iterable[AbortedTransaction]) -> None:
        """Begin transactions whose first batches can't be read, so their markers can end them."""
        for transaction in aborted:
            state = self._states.setdefault(transaction.producer_id, ProducerState())
            state.transaction_start = transaction.first_offset
        self.transactions = OpenTransactions(_starts(self._states))

    def _end(
        self, producer_id: ProducerId, state: ProducerState, marker: EndMarker, offset: Offset
    ) -> AbortedTransaction | None:
        state.coordinator_epoch = marker.coordinator_epoch
        state.marker_offset = offset
        start_offset = state.transaction_start
        state.transaction_start = None
        if start_offset is None:
            return None
        stable_offset = self.transactions.end(producer_id, offset)
        if marker.committed:
            return None
        return AbortedTransaction(producer_id, start_offset, offset, stable_offset)

    def committed(self, high_watermark: Offset) -> None:
        """Drop the undo information below the new high watermark."""
        self.transactions.committed(high_watermark)
        changes = self.changes
        while changes and changes[0][0] < high_watermark:
            self._changes_start = changes.popleft()[0] + 1

    def knows_markers_from(self, offset: Offset) -> bool:
        """Return whether all transactions whose markers are at or after `offset` are known.

        A snapshot has only the open transactions. So after a start, the known markers begin at the
        snapshot's offset.
        """
        return self._changes_start <= offset

    def _remember(self, offset: Offset, producer_id: ProducerId, state: ProducerState) -> None:
        """Keep the producer's state for `truncate`."""
        is_new = not state.batches and state.coordinator_epoch == NO_COORDINATOR_EPOCH
        if len(self.changes) == CHANGES_MAX:
            self._changes_start = self.changes.popleft()[0] + 1
        self.changes.append((offset, producer_id, None if is_new else state.copy()))
        assert len(self.changes) <= CHANGES_MAX

    def truncate(self, end_offset: Offset) -> bool:
        """Forget the batches at or after `end_offset`.

        Return False, and change nothing, if the earlier state can only be rebuilt from the log.
        """
        self._unfreeze()
        if not self.can_truncate(end_offset):
            return False
        self._undo(self._restored(end_offset), end_offset)
        for producer_id, state in list(self._states.items()):
            kept = _before(state.batches, end_offset)
            if len(kept) == len(state.batches):
                continue
            if not kept:
                del self._states[producer_id]
                continue
            state.batches = kept
            state.former_batches = tuple(_before(state.former_batches, end_offset))
            state.last_timestamp_ms = kept[-1].max_timestamp_ms
        return True

    def can_truncate(self, end_offset: Offset) -> bool:
        """Return what `truncate` would return."""
        restored = self._restored(end_offset)
        return all(
            self._can_truncate(restored.get(producer_id, state), end_offset)
            for producer_id, state in self.all()
        )

    def _restored(self, end_offset: Offset) -> dict[ProducerId, ProducerState | None]:
        """Return each producer's state before its first change at or after `end_offset`."""
        # In reverse order, so that the earliest change of a producer wins.
        return {
            producer_id: before
            for offset, producer_id, before in reversed(self.changes)
            if offset >= end_offset
        }

    def _can_truncate(self, state: ProducerState | None, end_offset: Offset) -> bool:
        if state is None:
            return True
        is_transactional = (
            state.coordinator_epoch != NO_COORDINATOR_EPOCH or state.transaction_start is not None
        )
        if is_transactional and end_offset < self._changes_start:
            return False
        # If all remembered batches are truncated, the sequence before them is unknown, unless they
        # are all that the producer has written.
        batches = state.batches
        return not batches or state.whole or batches[0].last_offset < end_offset

    def _undo(
        self, restored: Mapping[ProducerId, ProducerState | None], end_offset: Offset
    ) -> None:
        """Undo the changes that transactional batches have made at and after `end_offset`."""
        while self.changes and self.changes[-1][0] >= end_offset:
            self.changes.pop()
        self._changes_start = min(self._changes_start, end_offset)
        for producer_id, before in restored.items():
            if before is None:
                self._states.pop(producer_id, None)
            else:
                self._states[producer_id] = before
        self._verifications.clear()
        self.transactions = self.transactions.truncated(end_offset, _starts(self._states))

    def expire(
        self, now_ms: int, *, expiration_ms: int, age: StoredAge | None = None
    ) -> Generator[None]:
        """Forget the producers that have been idle for `expiration_ms`.

        A producer with an open transaction is kept. `now_ms` is monotonic. `age` is for the
        producers that were read from disk, and so seem to have appended at that moment.
        """

        def is_idle(_: ProducerId, state: ProducerState) -> bool:
            if now_ms - state.seen_ms >= expiration_ms:
                return True
            return age is not None and age.is_expired(state, expiration_ms)

        yield from self.forget(is_idle)
        for producer_id, verification in list(self._verifications.items()):
            if now_ms - verification.began_ms >= expiration_ms:
                del self._verifications[producer_id]

    def forget(self, is_gone: Callable[[ProducerId, ProducerState], bool]) -> Generator[None]:
        """Forget the producers that `is_gone` selects, unless they have an open transaction.

        Works in slices.
        """
        for count, producer_id in enumerate(list(self._merged()), 1):
            state = self.get(producer_id)
            if (
                state is not None
                and state.transaction_start is None
                and is_gone(producer_id, state)
            ):
                self._unfreeze()
                del self._states[producer_id]
            if count % PRODUCERS_PER_SLICE == 0:
                yield

    def clear(self) -> None:
        self._set_layers(states={}, frozen={})
        self.changes.clear()
        self._changes_start = 0
        self._verifications.clear()
        self.transactions = OpenTransactions()

    def to_snapshot(self) -> Generator[None, None, Buffer | None]:
        """Return the content of a `.snapshot` file as of this call.

        The work is done as the result is iterated, in slices between which producers may append.
        The content is None if something else has changed the producers meanwhile.
        """
        self._set_layers(states={}, frozen=self._merged())
        return self._pack(self._frozen)

    def _pack(
        self, frozen: dict[ProducerId, ProducerState]
    ) -> Generator[None, None, Buffer | None]:
        content = bytearray(_SNAPSHOT_HEADER.size)
        count = 0
        for producer_id, state in frozen.items():
            for entry in _snapshot_entries(producer_id, state):
                content += entry
                count += 1
                if count % PRODUCERS_PER_SLICE == 0:
                    yield
        if self._frozen is not frozen:
            # A truncation, an expiry or another snapshot has interfered.
            return None

        # The CRC covers the number of entries, so that is written first.
        _SNAPSHOT_HEADER.pack_into(content, 0, _SNAPSHOT_VERSION, 0, count)
        crc = crc32c(memoryview(content)[_SNAPSHOT_CRC_END:])
        _SNAPSHOT_HEADER.pack_into(content, 0, _SNAPSHOT_VERSION, crc, count)

        frozen.update(self._states)
        self._set_layers(states=frozen, frozen={})
        return content

    @classmethod
    def from_snapshot(
        cls, content: Buffer, *, end_offset: Offset, now_ms: int
    ) -> Generator[None, None, ProducerStates]:
        """Read a snapshot that was taken at `end_offset`. Works in slices.

        Its producers count as last seen at `now_ms`, which is monotonic.
        Raises ValueError if the snapshot is damaged.
        """
        if len(content) < _SNAPSHOT_HEADER.size:
            raise ValueError("too short for a producer snapshot")
        version, crc, count = _SNAPSHOT_HEADER.unpack_from(content)
        if version != _SNAPSHOT_VERSION:
            raise ValueError(f"unknown producer snapshot version {version}")
        if len(content) != _SNAPSHOT_HEADER.size + count * _SNAPSHOT_ENTRY.size:
            raise ValueError("the producer snapshot's size does not match its number of entries")
        if crc32c(memoryview(content)[_SNAPSHOT_CRC_END:]) != crc:
            raise ValueError("the producer snapshot's CRC does not match its content")

        states = cls()
        entries = _SNAPSHOT_ENTRY.iter_unpack(memoryview(content)[_SNAPSHOT_HEADER.size :])
        for number, entry in enumerate(entries, 1):
            (
                producer_id,
                epoch,
                last_sequence,
                last_offset,
                offset_delta,
                timestamp_ms,
                coordinator_epoch,
                transaction_start,
            ) = entry
            state = states._states.get(producer_id)
            if state is None:
                state = ProducerState(epoch, coordinator_epoch, seen_ms=now_ms, whole=False)
                states._states[producer_id] = state
            state.last_timestamp_ms = timestamp_ms
            if last_offset >= 0:
                first_sequence = (
                    (last_sequence - offset_delta) % SEQUENCE_END
                    if last_sequence >= 0
                    else NO_SEQUENCE
                )
                state.batches.append(
                    AppendedBatch(
                        first_sequence,
                        last_sequence,
                        last_offset - offset_delta,
                        last_offset,
                        timestamp_ms,
                    )
                )
            if transaction_start >= 0:
                state.transaction_start = transaction_start
            if number % PRODUCERS_PER_SLICE == 0:
                yield
        states.transactions = OpenTransactions(_starts(states._states))
        states._changes_start = end_offset
        return states


def _before(batches: Iterable[AppendedBatch], end_offset: Offset) -> list[AppendedBatch]:
    return [batch for batch in batches if batch.last_offset < end_offset]


def _snapshot_entries(producer_id: ProducerId, state: ProducerState) -> Iterator[bytes]:
    """Yield the entries of one producer, the oldest batch first. There is at least one."""
    transaction_start = -1 if state.transaction_start is None else state.transaction_start
    batches = state.batches or [_NO_BATCH]
    for batch in batches:
        # Kafka skips entries that have expired by their timestamp. If it skips the last entry, it
        # must skip the earlier ones, too.
        timestamp_ms = state.last_timestamp_ms
        if batch is not batches[-1]:
            timestamp_ms = min(timestamp_ms, batch.max_timestamp_ms)
        yield _SNAPSHOT_ENTRY.pack(
            producer_id,
            state.epoch,
            batch.last_sequence,
            batch.last_offset,
            batch.last_offset - batch.first_offset,
            timestamp_ms,
            state.coordinator_epoch,
            transaction_start,
        )


def _starts(states: Mapping[ProducerId, ProducerState]) -> dict[ProducerId, Offset]:
    """Return where the open transactions begin."""
    return {
        producer_id: state.transaction_start
        for producer_id, state in states.items()
        if state.transaction_start is not None
    }
