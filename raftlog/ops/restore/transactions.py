"""PURE. Aborts the open transactions of a restored cluster, and finds the torn ones.

At a restore point, each transaction is either complete or open. But the records after the restore
point end at a different time in each partition. A transaction is torn if only some of its
partitions have it.

A restored partition has a transaction if it has the commit marker. Without the marker, nothing
proves that all records are there, so the transaction is aborted. The backup of
`__transaction_state` says which transactions committed, when, and in which partitions. The producer
state at the end of a partition says which of their markers it has, so no segment needs to be read.

From transaction version 2 on, the epoch of a marker identifies its transaction. In earlier
versions, only the time does, and times come from the clocks of several brokers. Where clock skew
could change an answer, the answer is "unknown", and the transaction is listed as possibly torn.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftlog.base.ids import GROUP_METADATA_TOPIC, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.protocol.batches import NO_PRODUCER_ID, iterate_batches, iterate_records
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.coordinators.transactions import records
from raftlog.node.core.coordinators.transactions.transaction import (
    BUMPING_VERSION,
    EPOCH_MAX,
    State,
    Transaction,
)
from raftlog.node.core.log.producers import NO_COORDINATOR_EPOCH, ProducerStates
from raftlog.node.storage.segments.markers import end_marker

SKEW_MS_MAX: Final = 1000  # We assume that the clocks of two brokers differ by at most this much.
NEVER_MS: Final = 2**62


class ArchivedEnd(NamedTuple):
    """The end of a partition in the archive. The times are by its leader's clock."""

    producers: ProducerStates  # Before the markers of the restore.
    complete_ms: int  # All that was below the high watermark at this time is archived. 0: unknown.
    cut_ms: int  # Nothing that was written after this time is archived.


class CoordinatorBackup(NamedTuple):
    """The backup of one partition of `__transaction_state`."""

    batches: Iterable[bytes]  # Whole batches, in the order of the log.
    complete_ms: int  # As in `ArchivedEnd`.


class Rewind(NamedTuple):
    """The group offsets that a producer committed with this marker or a later one do not count.

    Markers are ordered like this tuple.
    """

    epoch: ProducerEpoch
    timestamp_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TornTransactions:
    """Consecutive transactions of one producer that are, or may be, torn in the same way.

    They were committed from `first_ms` to `last_ms`. The restored cluster has their records in the
    partitions `present`, and not in `missing`. For those in `unknown`, the archive can't tell.

    `count` is None if the archive lacks the coordinator's records. Then the transactions may also
    have had other partitions.
    """

    transactional_id: str | None
    producer_id: ProducerId
    count: int | None
    first_ms: int
    last_ms: int
    present: tuple[TopicPartition, ...] = ()
    missing: tuple[TopicPartition, ...] = ()
    unknown: tuple[TopicPartition, ...] = ()

    @property
    def is_certain(self) -> bool:
        """True if they are torn, and False if they may be whole or absent."""
        return bool(self.present and self.missing)


class _Has(enum.Enum):
    YES = enum.auto()
    NO = enum.auto()
    UNKNOWN = enum.auto()


class _Commit(NamedTuple):
    transactional_id: str
    # Its epoch is that of the markers, which were all written after `updated_ms`.
    prepared: Transaction
    marked_ms: int  # All markers were written by then.


class _Owner(NamedTuple):
    """What the coordinator's backup says about a producer."""

    transactional_id: str | None
    known_ms: int  # The backup has all the producer's records up to this time.
    unknown: Rewind  # The earliest possible marker of a transaction that the backup lacks.


def producers_of(batches: Iterable[bytes]) -> ProducerStates:
    """Return the transactional producers at the end of a log. Raises CorruptMessage."""
    producers = ProducerStates()
    for part in batches:
        for header, batch in iterate_batches(part):
            if header.is_transactional:
                producers.update(
                    header,
                    base_offset=header.base_offset,
                    now_ms=0,
                    marker=end_marker(header, batch),
                )
    return producers


def abort_markers(producers: ProducerStates, *, now_ms: int, fences: bool = True) -> list[bytes]:
    """Return the batches that abort a partition's open transactions.

    With `fences`, their higher epoch stops a producer that is still running.
    """
    return [
        encode_end_marker(
            producer_id,
            min(state.epoch + fences, EPOCH_MAX),
            committed=False,
            coordinator_epoch=max(state.coordinator_epoch, 0),
            timestamp_ms=now_ms,
        )
        for producer_id, state in producers.all()
        if state.transaction_start is not None
    ]


class LastTransactions:
    """The transactions that committed around the ends of the restored partitions.

    Partitions that are not in `ends` are ignored.
    """

    def __init__(
        self, coordinators: Iterable[CoordinatorBackup], ends: Mapping[TopicPartition, ArchivedEnd]
    ) -> None:
        """Raises CorruptMessage, InvalidRecord."""
        self._ends = ends
        self._complete_ms = min((end.complete_ms for end in ends.values()), default=NEVER_MS)
        self._commits: list[_Commit] = []
        # Periods in which an id may have had transactions whose records compaction has removed.
        self._compacted: list[TornTransactions] = []
        self._owners: dict[ProducerId, _Owner] = {}
        backups = list(coordinators)
        known_ms = min((backup.complete_ms for backup in backups), default=0)
        for backup in backups:
            # Use the time of the oldest backup: a rewind spreads to other coordinators' producers.
            self._read(backup, whole_ms=min(self._complete_ms, known_ms))
        self._no_owner = _Owner(None, known_ms, Rewind(0, known_ms - SKEW_MS_MAX))

        # By producer and partition: the latest possible time of the producer's last marker.
        self._marked: dict[ProducerId, dict[TopicPartition, int]] = {}
        for partition, end in ends.items():
            for producer_id, state in end.producers.all():
                if state.coordinator_epoch != NO_COORDINATOR_EPOCH:
                    self._marked.setdefault(producer_id, {})[partition] = (
                        state.last_timestamp_ms if state.transaction_start is None else end.cut_ms
                    )

    def _read(self, backup: CoordinatorBackup, *, whole_ms: int) -> None:
        """Collect the recent commits of one coordinator. All is archived up to `whole_ms`."""
        last: dict[str, tuple[Transaction, int]] = {}
        commits: dict[str, deque[_Commit]] = {}
        for transactional_id, state, gap_count in _states(backup.batches):
            before, gaps_before = last.pop(transactional_id, (None, 0))
            if state is None:
                continue
            last[transactional_id] = state, gap_count
            unknown = Rewind(state.epoch, max(backup.complete_ms, state.updated_ms) - SKEW_MS_MAX)
            self._owners[state.producer_id] = _Owner(transactional_id, backup.complete_ms, unknown)

            # The record after PREPARE_COMMIT shows by when all markers were written.
            if before is not None and before.state is State.PREPARE_COMMIT:
                recent = commits.setdefault(transactional_id, deque())
                recent.append(_Commit(transactional_id, before, state.updated_ms))
                is_whole = state.updated_ms + SKEW_MS_MAX < whole_ms
                # Forget commits that are complete, and too old for any rewind to reach them.
                while (
                    is_whole
                    and len(recent) > 1
                    and recent[0].marked_ms + 3 * SKEW_MS_MAX < before.updated_ms
                ):
                    recent.popleft()

            # Compaction may have removed records of this id in a gap, unless the id is new.
            is_new = (
                state.state is State.EMPTY
                and state.epoch == 0
                and state.previous_producer_id == NO_PRODUCER_ID
            )
            if gap_count > gaps_before and not is_new:
                first_ms = 0 if before is None else before.updated_ms
                self._compacted.append(
                    TornTransactions(
                        transactional_id=transactional_id,
                        producer_id=state.producer_id,
                        count=None,
                        first_ms=first_ms,
                        last_ms=state.updated_ms,
                    )
                )

        self._commits += (commit for recent in commits.values() for commit in recent)
        self._commits += (
            _Commit(name, state, NEVER_MS)
            for name, (state, _) in last.items()
            if state.state is State.PREPARE_COMMIT
        )

    def rewinds(self) -> dict[ProducerId, Rewind]:
        """Return for each producer its first commit of group offsets whose records may be lost.

        Its groups must read that input again.
        """
        found: dict[ProducerId, Rewind] = {}
        for commit in self._commits:
            prepared = commit.prepared
            of_records = [one for one in prepared.partitions if one.topic != GROUP_METADATA_TOPIC]
            commits_offsets = len(of_records) < len(prepared.partitions)
            if prepared.producer_id in found or not commits_offsets:
                continue
            if any(
                _has(self._ends[one], commit) is not _Has.YES
                for one in of_records
                if one in self._ends
            ):
                found[prepared.producer_id] = Rewind(
                    prepared.epoch, prepared.updated_ms - SKEW_MS_MAX
                )

        # Offsets may also have been committed after the coordinator's backup ends.
        for producer_id, markers_ms in self._marked.items():
            owner = self._owners.get(producer_id, self._no_owner)
            is_later = any(
                one.topic == GROUP_METADATA_TOPIC and ms + SKEW_MS_MAX >= owner.known_ms
                for one, ms in markers_ms.items()
            )
            # If nothing is known about the producer, a rewind would remove all its groups' offsets.
            if is_later and (owner.known_ms or owner.transactional_id):
                found[producer_id] = min(found.get(producer_id, owner.unknown), owner.unknown)
        return found

    def torn(self, rewinds: Mapping[ProducerId, Rewind]) -> list[TornTransactions]:
        """Return all that may be torn, the oldest first.

        `rewinds` are those that were applied to the groups.
        """
        found = [*self._torn_commits(rewinds), *self._torn_unknown(rewinds)]
        return sorted(found, key=lambda one: (one.first_ms, one.producer_id))

    def _torn_commits(self, rewinds: Mapping[ProducerId, Rewind]) -> list[TornTransactions]:
        found: list[TornTransactions] = []
        # Where the producer's previous transaction is in `found`, if it is.
        places: dict[ProducerId, int] = {}
        for commit in self._commits:
            producer_id = commit.prepared.producer_id
            time_ms = commit.prepared.updated_ms
            answers: dict[_Has, list[TopicPartition]] = {has: [] for has in _Has}
            for one in sorted(one for one in commit.prepared.partitions if one in self._ends):
                rewind = rewinds.get(producer_id) if one.topic == GROUP_METADATA_TOPIC else None
                answers[_has(self._ends[one], commit, rewind)].append(one)
            present = tuple(answers[_Has.YES])
            missing = tuple(answers[_Has.NO])
            unknown = tuple(answers[_Has.UNKNOWN])

            place = places.pop(producer_id, None)
            is_torn = bool(present and missing)
            may_be_torn = bool(unknown) and len(present + missing + unknown) > 1
            if not is_torn and not may_be_torn:
                continue

            if place is not None and _outcome(found[place]) == (present, missing, unknown):
                run = found[place]
                found[place] = replace(
                    run,
                    count=(run.count or 0) + 1,
                    first_ms=min(run.first_ms, time_ms),
                    last_ms=max(run.last_ms, time_ms),
                )
            else:
                place = len(found)
                run = TornTransactions(
                    transactional_id=commit.transactional_id,
                    producer_id=producer_id,
                    count=1,
                    first_ms=time_ms,
                    last_ms=time_ms,
                )
                found.append(replace(run, present=present, missing=missing, unknown=unknown))
            places[producer_id] = place
        return found

    def _torn_unknown(self, rewinds: Mapping[ProducerId, Rewind]) -> Iterator[TornTransactions]:
        """Yield the periods for which the coordinator's records are missing.

        Those records were compacted, or were written after the coordinator's last backup.
        """
        for times in self._compacted:
            whole_ms = min(
                self._complete_ms, rewinds.get(times.producer_id, Rewind(0, NEVER_MS)).timestamp_ms
            )
            if times.last_ms + SKEW_MS_MAX >= whole_ms:
                yield replace(times, unknown=tuple(sorted(self._marked.get(times.producer_id, ()))))
        for producer_id, markers_ms in self._marked.items():
            name, known_ms, _ = self._owners.get(producer_id, self._no_owner)
            first_ms = max(known_ms - SKEW_MS_MAX, 0)
            last_ms = max(markers_ms.values()) + SKEW_MS_MAX
            later = tuple(sorted(one for one, time_ms in markers_ms.items() if time_ms >= first_ms))
            if later:
                yield TornTransactions(
                    transactional_id=name,
                    producer_id=producer_id,
                    count=None,
                    first_ms=first_ms,
                    last_ms=last_ms,
                    unknown=later,
                )


def _outcome(run: TornTransactions) -> tuple[tuple[TopicPartition, ...], ...]:
    return run.present, run.missing, run.unknown


def _states(batches: Iterable[bytes]) -> Iterator[tuple[str, Transaction | None, int]]:
    """Yield each record of a coordinator's log, with the number of compaction gaps before it."""
    next_offset = gap_count = 0
    for part in batches:
        for header, batch in iterate_batches(part):
            for record in iterate_records(batch):
                gap_count += record.offset > next_offset
                next_offset = record.offset + 1
                if header.is_control:
                    continue
                decoded = records.decode(record.key or b"", record.value)
                if decoded is not None:
                    yield decoded.transactional_id, decoded.value, gap_count


def _has(end: ArchivedEnd, commit: _Commit, rewind: Rewind | None = None) -> _Has:
    """Return whether a restored partition has a transaction, after `rewind` is applied."""
    has = _has_marker(end, commit)
    if rewind is None or has is _Has.NO:
        return has
    prepared = commit.prepared
    latest_marker = Rewind(prepared.epoch, commit.marked_ms + SKEW_MS_MAX)
    earliest_marker = Rewind(prepared.epoch, prepared.updated_ms - SKEW_MS_MAX)
    if latest_marker < rewind:
        return has
    return _Has.NO if earliest_marker >= rewind else _Has.UNKNOWN


def _has_marker(end: ArchivedEnd, commit: _Commit) -> _Has:
    """Decide by the times of the archive, then by the producer's epoch, then by its last write."""
    prepared = commit.prepared
    state = end.producers.get(prepared.producer_id)
    if commit.marked_ms + SKEW_MS_MAX < end.complete_ms:
        return _Has.YES
    if prepared.updated_ms - SKEW_MS_MAX > end.cut_ms:
        return _Has.NO
    if state is None:  # The partition may have forgotten the producer.
        return _Has.UNKNOWN
    if state.epoch != prepared.epoch or prepared.client_version >= BUMPING_VERSION:
        return _Has.YES if state.epoch >= prepared.epoch else _Has.NO
    if state.transaction_start is not None:
        return _Has.UNKNOWN
    # The markers of earlier transactions were written before it started.
    if state.last_timestamp_ms - SKEW_MS_MAX > prepared.started_ms:
        return _Has.YES
    return _Has.NO if state.last_timestamp_ms + SKEW_MS_MAX < prepared.updated_ms else _Has.UNKNOWN
