"""Appends record batches to a log: checks them, gives them offsets, and writes them in one call.

Invariant: the indexes, leader epochs, producers and log end offset change only after the write has
succeeded. A failed write is cut off the file again. An append is not synced; see flushing.py.

This module is compiled and is on the path of every produce request. So it reads headers as plain
tuples, and keeps the usual case in one function.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.base.compiled import mypyc_attr
from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    CorruptMessage,
    InvalidRecord,
    KafkaStorageError,
    NotEnoughReplicas,
    RaftlogError,
    RecordListTooLarge,
    StorageError,
)
from raftlog.base.ids import NO_TIMESTAMP, LeaderEpoch, Offset
from raftlog.base.protocol.batches import (
    CONTROL,
    EPOCH_END,
    HEADER_BYTES,
    MAGIC,
    PREFIX_BYTES,
    BatchHeader,
    CheckedBatch,
    HeaderFields,
    pack_before_crc_start,
    patch,
    stamp,
    validate,
    whole_batch,
)
from raftlog.node.core.log.producers import AppendedBatch
from raftlog.node.core.log.transactions import Verification
from raftlog.node.core.log.unknown_producers import UnknownProducers
from raftlog.node.storage.log.log_state import KEPT_BYTES_MAX, LogState
from raftlog.node.storage.segments.indexes import index_end
from raftlog.node.storage.segments.log_segments import OFFSET_MAX
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.segment import Segment

_NO_LIMIT: Final = 2**31  # More bytes than a fetch can ask for.

# Indexes into `HeaderFields`, which has the fields of `BatchHeader`.
_BASE_OFFSET: Final = 0
_LENGTH: Final = 1
_LEADER_EPOCH: Final = 2
_CRC: Final = 4
_ATTRIBUTES: Final = 5
_LAST_OFFSET_DELTA: Final = 6
_BASE_TIMESTAMP: Final = 7
_MAX_TIMESTAMP: Final = 8
_PRODUCER_ID: Final = 9
_RECORD_COUNT: Final = 12
# The index of the base offset in `_Placed`.
_PLACED_OFFSET: Final = 1
_PLACED_TIMESTAMP: Final = 2


class AppendOrigin(enum.IntEnum):
    """The writer of the batches, which decides what is checked."""

    CLIENT = 0  # Everything is checked.
    COORDINATOR = 1  # Sequence numbers are not checked; control batches are allowed.


class UnverifiedBatch(RaftlogError):
    """A leader has sent a batch that may be damaged in a field that the CRC does not cover.

    The leader has to verify the batch.
    """


class Appended(NamedTuple):
    """The result of an append.

    For a duplicate batch nothing was written, and the offsets are those of the original batch.
    """

    first_offset: Offset
    last_offset: Offset
    log_append_time_ms: int  # NO_TIMESTAMP where the records carry their own times.
    size_bytes: int
    log_start_offset: Offset  # At the time of the append.
    duplicate: bool = False

    @property
    def end_offset(self) -> Offset:
        return self.last_offset + 1


type _Placed = tuple[HeaderFields, Offset, int, Buffer]
"""A batch that is about to be written.

The fields are its header as it was received, its base offset, its largest timestamp in ms, and its
bytes. The bytes are read only for a control batch, so only then must they be the whole batch.
"""


@mypyc_attr(allow_interpreted_subclasses=True)
class LogAppends(LogState):
    """The methods of a log that append."""

    def append_as_leader(
        self,
        records: Buffer,
        *,
        leader_epoch: LeaderEpoch,
        now_ms: int,
        origin: int = AppendOrigin.CLIENT,
        verification: Verification | None = None,
        unknown_producers: UnknownProducers | None = None,
        is_fetched_next: bool = False,
    ) -> Appended:
        """Validate the batches, give them offsets and the leader epoch, and write them in one call.

        The log keeps no reference to `records`. `now_ms` is wall time. With `is_fetched_next`, it
        keeps a copy of a small append in memory, for the followers that wait.

        Nothing is written if this raises: CorruptMessage, InvalidRecord, MessageTooLarge,
        RecordListTooLarge, UnsupportedForMessageFormat, OutOfOrderSequenceNumber,
        InvalidProducerEpoch, InvalidTxnState, NotEnoughReplicas, KafkaStorageError.
        """
        self.keeps_batches = is_fetched_next
        view = records if type(records) is memoryview else memoryview(records)
        config = self.config
        from_client = origin == AppendOrigin.CLIENT
        headers = validate(view, batch_bytes_max=config.max_message_bytes, from_client=from_client)
        size_bytes = len(view)
        if size_bytes > config.segment_bytes:
            raise RecordListTooLarge(
                f"{size_bytes} bytes of records are more than segment.bytes {config.segment_bytes}"
            )
        if self.log_start_offset < self.local_start_offset and from_client:
            self._refuse_forgotten_producers(headers)

        stamps_time = config.message_timestamp_type == "LogAppendTime"
        if len(headers) == 1:
            header = headers[0]
            if header.producer_id >= 0:
                duplicate = self.producers.check(
                    header,
                    sequences=from_client,
                    verification=verification,
                    unknown_producers=unknown_producers,
                )
                if duplicate is not None:
                    return self._as_appended(duplicate, stamps_time=stamps_time)
            first_offset = self.log_end_offset
            # Nearly all appends keep their own timestamps. `_append_several` would cost 1.5 µs
            # more.
            if not stamps_time:
                placed = ((header, first_offset, header.max_timestamp_ms, view),)
                start = patch(header.length, base_offset=first_offset, leader_epoch=leader_epoch)
                self._append((start, view[EPOCH_END:]), placed, size_bytes, leader_epoch, now_ms)
                return Appended(
                    first_offset,
                    self.log_end_offset - 1,
                    NO_TIMESTAMP,
                    size_bytes,
                    self.log_start_offset,
                )
        else:
            duplicate = self.producers.check_all(
                headers,
                sequences=from_client,
                verification=verification,
                unknown_producers=unknown_producers,
            )
            if duplicate is not None:
                return self._as_appended(duplicate, stamps_time=stamps_time)
        return self._append_several(view, headers, leader_epoch, now_ms, stamps_time=stamps_time)

    def _refuse_forgotten_producers(self, headers: list[BatchHeader]) -> None:
        """Raise a retriable error if a batch may be a duplicate of one that is only in the archive.

        The log can't detect such a duplicate while it lacks the producer state of its archived
        records.
        """
        if not self.lacks_archived_producers:
            return
        for header in headers:
            state = self.producers.get(header.producer_id)
            if header.producer_id >= 0 and (state is None or not state.batches):
                raise NotEnoughReplicas(
                    f"{self.topic_partition} has to read its producers from the archive first"
                )

    def _append_several(
        self,
        view: memoryview,
        headers: list[BatchHeader],
        leader_epoch: LeaderEpoch,
        now_ms: int,
        *,
        stamps_time: bool,
    ) -> Appended:
        first_offset = base_offset = self.log_end_offset
        placed: list[_Placed] = []
        buffers: list[Buffer] = []
        position = 0
        for header in headers:
            batch = view[position : position + header.size_bytes]
            if stamps_time:
                buffers.append(
                    stamp(
                        batch,
                        header,
                        base_offset=base_offset,
                        leader_epoch=leader_epoch,
                        log_append_time_ms=now_ms,
                    )
                )
                buffers.append(batch[HEADER_BYTES:])
                header = header._replace(max_timestamp_ms=now_ms)  # As a reader will see it.
            else:
                buffers.append(
                    patch(header.length, base_offset=base_offset, leader_epoch=leader_epoch)
                )
                buffers.append(batch[EPOCH_END:])
            placed.append((header, base_offset, header.max_timestamp_ms, batch))
            base_offset += header.last_offset_delta + 1
            position += header.size_bytes
        if base_offset >= index_end(first_offset):
            raise InvalidRecord(
                f"{base_offset - first_offset} records are too many for one segment"
            )
        self._append(buffers, placed, len(view), leader_epoch, now_ms)
        return Appended(
            first_offset,
            base_offset - 1,
            now_ms if stamps_time else NO_TIMESTAMP,
            len(view),
            self.log_start_offset,
        )

    def append_gathered(
        self,
        batches: Sequence[CheckedBatch],
        leader_epoch: LeaderEpoch,
        now_ms: int,
        is_fetched_next: bool = False,
    ) -> Appended:
        """Append one batch from each of several produce requests, in one write: all or none.

        The caller has checked the batches. They fit into one segment, and keep their own
        timestamps. The other arguments are those of `append_as_leader`. Raises KafkaStorageError.
        """
        self.keeps_batches = is_fetched_next
        first_offset = base_offset = self.log_end_offset
        size_bytes = 0
        placed: list[_Placed] = []
        buffers: list[Buffer] = []
        for header, covered in batches:
            buffers.append(
                pack_before_crc_start(
                    base_offset, header[_LENGTH], leader_epoch, MAGIC, header[_CRC]
                )
            )
            buffers.append(covered)
            placed.append((header, base_offset, header[_MAX_TIMESTAMP], covered))
            base_offset += header[_RECORD_COUNT]
            size_bytes += header[_LENGTH] + PREFIX_BYTES
        self._append(buffers, placed, size_bytes, leader_epoch, now_ms)
        # This is 0.2 µs faster than the constructor of a NamedTuple.
        return tuple.__new__(
            Appended,
            (first_offset, base_offset - 1, NO_TIMESTAMP, size_bytes, self.log_start_offset, False),
        )

    def nothing_appended(self) -> Appended:
        """Return the result of an append that was not needed."""
        end_offset = self.log_end_offset
        return Appended(end_offset, end_offset - 1, NO_TIMESTAMP, 0, self.log_start_offset)

    def _as_appended(self, duplicate: AppendedBatch, *, stamps_time: bool) -> Appended:
        time_ms = duplicate.max_timestamp_ms if stamps_time else NO_TIMESTAMP
        return Appended(
            duplicate.first_offset,
            duplicate.last_offset,
            time_ms,
            0,
            self.log_start_offset,
            duplicate=True,
        )

    def append_as_follower(
        self,
        records: Buffer,
        *,
        verified_offset: Offset = OFFSET_MAX,
        leader_epoch: LeaderEpoch = -1,
    ) -> None:
        """Append the leader's batches unchanged. A partial batch at the end is ignored.

        The CRC does not cover a batch's offset and epoch. So beyond `verified_offset`, each batch
        must begin where the previous one ends, and have either the same epoch or `leader_epoch`. If
        a batch breaks this rule, the batches before it are appended, and then UnverifiedBatch is
        raised.

        The batches are written in groups that have one epoch and fit into one segment. If a write
        fails, the earlier groups stay. Raises KafkaStorageError, and CorruptMessage for a wrong CRC
        or an offset that the log already has.
        """
        view = memoryview(records)
        position = group_start = 0
        next_offset = self.log_end_offset
        epoch = self.epochs.latest_epoch
        is_verified = True
        group: list[_Placed] = []
        # Some batch follows a gap, understates its largest timestamp, or has no records.
        is_unusual = False
        now_ms = self._clock.wall_ms()

        while (header := whole_batch(view, position)) is not None:
            base_offset = header[_BASE_OFFSET]
            size_bytes = header[_LENGTH] + PREFIX_BYTES
            if base_offset < next_offset:
                raise CorruptMessage(
                    f"{self.topic_partition}: the leader sent offset {base_offset} where "
                    f"{next_offset} is next"
                )
            if base_offset != next_offset or (
                header[_LEADER_EPOCH] != epoch and header[_LEADER_EPOCH] != leader_epoch
            ):
                is_verified = base_offset + header[_LAST_OFFSET_DELTA] < verified_offset
                if not is_verified:
                    break
                is_unusual = True
            next_offset = base_offset + header[_LAST_OFFSET_DELTA] + 1

            # Write the group if this batch can't be part of it.
            if group and (
                header[_LEADER_EPOCH] != epoch
                or position + size_bytes - group_start > self.config.segment_bytes
                # Offsets can span this much after compaction, or with false record counts.
                or next_offset >= index_end(group[0][_PLACED_OFFSET])
            ):
                self._append_group(view[group_start:position], group, epoch, now_ms, is_unusual)
                group = []
                group_start = position
            epoch = header[_LEADER_EPOCH]
            if header[_MAX_TIMESTAMP] < header[_BASE_TIMESTAMP] or not header[_RECORD_COUNT]:
                is_unusual = True
            batch = view[position : position + size_bytes]
            group.append((header, base_offset, header[_MAX_TIMESTAMP], batch))
            position += size_bytes
        if group:
            self._append_group(view[group_start:position], group, epoch, now_ms, is_unusual)

        if not is_verified:
            raise UnverifiedBatch(
                f"the batch after offset {next_offset - 1} of {self.topic_partition} has a gap "
                "before it, or another epoch"
            )
        # A leader sends at least one whole batch. If there is none, the batch's length is wrong.
        if len(view) and not position:
            raise UnverifiedBatch(
                f"the batch at offset {next_offset} of {self.topic_partition} is cut off"
            )

    def _append_group(
        self,
        batches: memoryview,
        group: list[_Placed],
        epoch: LeaderEpoch,
        now_ms: int,
        is_unusual: bool,
    ) -> None:
        """Write batches of the leader, and note what is unusual before a roll seals them."""
        next_offset = self.log_end_offset
        self._append((batches,), group, len(batches), epoch, now_ms)
        if is_unusual:
            segment = self.segments.active
            for fields, base_offset, _, _ in group:
                header = BatchHeader(*fields)
                segment.note_gap(
                    start_offset=max(next_offset, segment.base_offset), end_offset=base_offset
                )
                segment.note_times(header)
                segment.has_empty_batches |= not header.record_count
                next_offset = header.end_offset

    def _append(
        self,
        buffers: Sequence[Buffer],
        placed: Sequence[_Placed],
        size_bytes: int,
        leader_epoch: LeaderEpoch,
        now_ms: int,
    ) -> None:
        """Write checked batches of one leader epoch at the end, all or none."""
        if self._failure is not None:
            raise KafkaStorageError(self._failure)
        # A truncation must be on disk before new records take the place of the old ones. This is
        # rare: followers flush after a truncation, before they fetch again.
        if self.flusher.has_unsynced_cut:
            self._sync()

        header, base_offset, max_timestamp_ms, _ = placed[-1]
        last_offset = base_offset + header[_LAST_OFFSET_DELTA]
        if max_timestamp_ms < 0:
            # Each write of a mirror may end with an empty batch, which has no time.
            max_timestamp_ms = max([each[_PLACED_TIMESTAMP] for each in placed])
        segments = self.segments
        if segments.must_roll(
            size_bytes, last_offset, max_timestamp_ms=max_timestamp_ms, now_ms=now_ms
        ):
            # The new segment begins at the log end offset, even if the leader's compaction has left
            # a gap there. After a crash, a gap between segments would look like a loss.
            within_reach = last_offset < index_end(self.log_end_offset)
            self.roll(self.log_end_offset if within_reach else placed[0][_PLACED_OFFSET])

        kept = None
        if self.keeps_batches and size_bytes <= KEPT_BYTES_MAX:
            kept = b"".join(buffers)
            buffers = (kept,)
        segment = segments.active
        try:
            segment.write(buffers)
            if self._clock.is_corrected:
                segment.set_modified_ms(now_ms)
        except StorageError as error:
            if self._leave_missing_segment():
                self._append(buffers, placed, size_bytes, leader_epoch, now_ms)
                return
            self._undo_write(segment)
            raise KafkaStorageError(str(error)) from error

        # The write has succeeded, so the state in memory may change.
        if leader_epoch != self.epochs.latest_epoch and leader_epoch >= 0:
            self.epochs.assign(leader_epoch, placed[0][_PLACED_OFFSET])
        expiry_ms = None
        for header, base_offset, max_timestamp_ms, batch in placed:
            segment.added(
                last_offset=base_offset + header[_LAST_OFFSET_DELTA],
                max_timestamp_ms=max_timestamp_ms,
                size_bytes=header[_LENGTH] + PREFIX_BYTES,
            )
            if header[_PRODUCER_ID] >= 0:
                expiry_ms = self._clock.expiry_ms() if expiry_ms is None else expiry_ms
                is_control = header[_ATTRIBUTES] & CONTROL
                marker = end_marker(BatchHeader(*header), batch) if is_control else None
                aborted = self.producers.update(
                    header,
                    base_offset=base_offset,
                    now_ms=expiry_ms,
                    marker=marker,
                    leader_epoch=leader_epoch,
                )
                if aborted is not None:
                    segments.add_aborted(aborted)
        if kept is None:
            self.kept = None
        else:
            self.kept = (self.log_end_offset, last_offset + 1, _NO_LIMIT, segments.changes, kept)
        self.log_end_offset = last_offset + 1

    def forget_kept(self) -> None:
        """Free the batches in memory, and keep none until a leader's append asks for it."""
        self.keeps_batches = False
        self.kept = None

    def _leave_missing_segment(self) -> bool:
        """Switch to a new file if the file of the active segment is missing.

        Return False if it is not missing.
        """
        # `Log` implements this. It needs log_checks.py, which is not compiled.
        raise NotImplementedError

    def _undo_write(self, segment: Segment) -> None:
        """Cut off the bytes that a failed write may have left after the end of the log."""
        try:
            segment.file.truncate(segment.size_bytes)
        except StorageError as error:
            self._fail(error)
        self.flusher.truncated(self.log_end_offset)

    def _sync(self) -> None:
        try:
            self.flusher.sync(self.log_end_offset)
        except StorageError as error:
            raise self._fail(error) from error
