"""Appends record batches to a log: checks them, gives them offsets, and writes them in one call."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from raftlog.compiled import mypyc_attr
from raftlog.core.log.producers import AppendedBatch
from raftlog.core.log.transactions import Verification
from raftlog.core.log.unknown_producers import UnknownProducers
from raftlog.environment import Buffer
from raftlog.errors import (
    CorruptMessage,
    InvalidRecord,
    KafkaStorageError,
    NotEnoughReplicas,
    RaftlogError,
    RecordListTooLarge,
    StorageError,
)
from raftlog.ids import NO_TIMESTAMP, LeaderEpoch, Offset
from raftlog.protocol.batches import (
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
    size_at,
    stamp,
    validate,
    verify,
)
from raftlog.storage.log.log_state import LogState
from raftlog.storage.segments.indexes import RELATIVE_OFFSET_MAX
from raftlog.storage.segments.log_segments import OFFSET_MAX
from raftlog.storage.segments.markers import end_marker
from raftlog.storage.segments.segment import Segment


class AppendOrigin(enum.IntEnum):
    """Who wrote the batches, and so what is checked."""

    CLIENT = 0  # Everything.
    COORDINATOR = 1  # No sequences; control batches are allowed.


class UnverifiedBatch(RaftlogError):
    """A leader has sent a batch that may be damaged where the CRC does not reach.

    The leader has to check it.
    """


class Appended(NamedTuple):
    """The result of an append.

    For a duplicate: where the batch was first appended; nothing was written.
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


_Placed: TypeAlias = tuple[HeaderFields, Offset, int, Buffer]
"""A batch that is about to be written: its header as it came, its base offset, its largest
timestamp in ms, and its bytes.

Only those of a control batch are read, and have to be complete.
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
    ) -> Appended:
        """Validate the batches, give them offsets and the leader epoch, and write them in one call.

        `records` is not kept.

        `now_ms` is wall time. Nothing is written when it raises: CorruptMessage, InvalidRecord,
        MessageTooLarge, RecordListTooLarge, UnsupportedForMessageFormat, OutOfOrderSequenceNumber,
        InvalidProducerEpoch, InvalidTxnState, NotEnoughReplicas, KafkaStorageError.
        """
        view = records if type(records) is memoryview else memoryview(records)
        config = self.config
        from_client = origin == AppendOrigin.CLIENT
        headers = validate(view, batch_bytes_max=config.max_message_bytes, from_client=from_client)
        size_bytes = len(view)
        if size_bytes > config.segment_bytes:
            raise RecordListTooLarge(
                f"{size_bytes} bytes of records are more than segment.bytes {config.segment_bytes}"
            )
        if self.earliest_offset < self.log_start_offset and from_client:
            self._refuse_forgotten_producers(headers)
        stamps = config.message_timestamp_type == "LogAppendTime"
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
                    return self._as_appended(duplicate, stamps=stamps)
            first_offset = self.log_end_offset
            if not stamps:  # Nearly all appends; the general way below costs 1.5 µs more.
                placed = ((header, first_offset, header.max_timestamp_ms, view),)
                start = patch(header.length, base_offset=first_offset, leader_epoch=leader_epoch)
                self._append((start, view[EPOCH_END:]), placed, size_bytes, leader_epoch, now_ms)
                return Appended(
                    first_offset,
                    self.log_end_offset - 1,
                    NO_TIMESTAMP,
                    size_bytes,
                    self.earliest_offset,
                )
        else:
            duplicate = self.producers.check_all(
                headers,
                sequences=from_client,
                verification=verification,
                unknown_producers=unknown_producers,
            )
            if duplicate is not None:
                return self._as_appended(duplicate, stamps=stamps)
        return self._append_several(view, headers, leader_epoch, now_ms, stamps=stamps)

    def _refuse_forgotten_producers(self, headers: list[BatchHeader]) -> None:
        """Let a producer retry if its batch may repeat an archived one that this log has forgotten."""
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
        stamps: bool,
    ) -> Appended:
        first_offset = base_offset = self.log_end_offset
        placed: list[_Placed] = []
        buffers: list[Buffer] = []
        position = 0
        for header in headers:
            batch = view[position : position + header.size_bytes]
            if stamps:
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
        if base_offset - first_offset > RELATIVE_OFFSET_MAX:
            raise InvalidRecord(
                f"{base_offset - first_offset} records are too many for one segment"
            )
        self._append(buffers, placed, len(view), leader_epoch, now_ms)
        return Appended(
            first_offset,
            base_offset - 1,
            now_ms if stamps else NO_TIMESTAMP,
            len(view),
            self.earliest_offset,
        )

    def append_gathered(
        self, batches: Sequence[CheckedBatch], leader_epoch: LeaderEpoch, now_ms: int
    ) -> Appended:
        """Append single batches of clients in one write, all or none.

        They were checked already, fit one segment, and keep their own times.

        `now_ms` is wall time. Raises KafkaStorageError.
        """
        first_offset = base_offset = self.log_end_offset
        size_bytes = 0
        placed: list[_Placed] = []
        buffers: list[Buffer] = []
        for header, covered in batches:
            buffers.append(
                pack_before_crc_start(base_offset, header[1], leader_epoch, MAGIC, header[4])
            )
            buffers.append(covered)
            placed.append((header, base_offset, header[8], covered))
            base_offset += header[12]
            size_bytes += header[1] + PREFIX_BYTES
        self._append(buffers, placed, size_bytes, leader_epoch, now_ms)
        # Saves 0.2 µs.
        return tuple.__new__(
            Appended,
            (first_offset, base_offset - 1, NO_TIMESTAMP, size_bytes, self.earliest_offset, False),
        )

    def _as_appended(self, duplicate: AppendedBatch, *, stamps: bool) -> Appended:
        time_ms = duplicate.max_timestamp_ms if stamps else NO_TIMESTAMP
        return Appended(
            duplicate.first_offset,
            duplicate.last_offset,
            time_ms,
            0,
            self.earliest_offset,
            duplicate=True,
        )

    def append_as_follower(
        self,
        records: Buffer,
        *,
        verified_offset: Offset = OFFSET_MAX,
        leader_epoch: LeaderEpoch = -1,
    ) -> None:
        """Append a leader's batches as they are, without a cut batch at the end.

        The CRC does not cover a batch's offset and epoch. So beyond `verified_offset`, each batch
        must continue the one before it, or begin `leader_epoch`. The batches before one that does
        not are appended, and then UnverifiedBatch is raised.

        If they fill several segments and a later one fails, the earlier ones stay. Raises
        KafkaStorageError, and CorruptMessage for a wrong CRC or an offset that the log already has.
        """
        view = memoryview(records)
        end = len(view)
        position = group_start = 0
        next_offset = self.log_end_offset
        epoch = self.epochs.latest_epoch
        is_verified = True
        group: list[_Placed] = []
        unusual: list[BatchHeader] = []  # They understate their time, or have no records.
        now_ms = self._clock.wall_ms()
        while end - position >= HEADER_BYTES and position + size_at(view, position) <= end:
            header = verify(view, position)
            base_offset = header[0]
            size_bytes = header[1] + PREFIX_BYTES
            if base_offset < next_offset:
                raise CorruptMessage(
                    f"{self.topic_partition}: the leader sent offset {base_offset} where "
                    f"{next_offset} is next"
                )
            if base_offset != next_offset or (header[2] != epoch and header[2] != leader_epoch):
                is_verified = base_offset + header[6] < verified_offset
                if not is_verified:
                    break
            next_offset = base_offset + header[6] + 1
            if group and (
                header.leader_epoch != epoch
                or position + size_bytes - group_start > self.config.segment_bytes
                # After compaction, or with false record counts.
                or next_offset - group[0][1] > RELATIVE_OFFSET_MAX
            ):
                self._append(
                    (view[group_start:position],), group, position - group_start, epoch, now_ms
                )
                group = []
                group_start = position
            epoch = header.leader_epoch
            if header[8] < header[7] or not header[12]:
                unusual.append(header)
            group.append(
                (
                    header,
                    base_offset,
                    header.max_timestamp_ms,
                    view[position : position + size_bytes],
                )
            )
            position += size_bytes
        if group:
            self._append(
                (view[group_start:position],), group, position - group_start, epoch, now_ms
            )
        for header in unusual:
            segment = self.segments.holding(header.base_offset)
            segment.note_times(header)
            segment.has_empty_batches |= not header.record_count
        if not is_verified:
            raise UnverifiedBatch(
                f"the batch after offset {next_offset - 1} of {self.topic_partition} has a gap "
                "before it, or another epoch"
            )
        if end and not position:  # A leader sends at least one whole batch, so its length is wrong.
            raise UnverifiedBatch(
                f"the batch at offset {next_offset} of {self.topic_partition} is cut off"
            )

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
        # Rare: followers flush after a truncation, before they fetch again.
        if self.flusher.has_unsynced_cut:
            self._sync()
        header, base_offset, max_timestamp_ms, _ = placed[-1]
        last_offset = base_offset + header[6]
        segments = self.segments
        if segments.must_roll(
            size_bytes, last_offset, max_timestamp_ms=max_timestamp_ms, now_ms=now_ms
        ):
            # At the log's end even if a leader's compaction left a gap there: after a crash a gap
            # would be taken for a loss.
            within_reach = last_offset - self.log_end_offset <= RELATIVE_OFFSET_MAX
            self.roll(self.log_end_offset if within_reach else placed[0][1])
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
        if leader_epoch != self.epochs.latest_epoch and leader_epoch >= 0:
            self.epochs.assign(leader_epoch, placed[0][1])
        expiry_ms = None
        for header, base_offset, max_timestamp_ms, batch in placed:
            segment.added(
                last_offset=base_offset + header[6],
                max_timestamp_ms=max_timestamp_ms,
                size_bytes=header[1] + PREFIX_BYTES,
            )
            if header[9] >= 0:
                expiry_ms = self._clock.expiry_ms() if expiry_ms is None else expiry_ms
                marker = end_marker(BatchHeader(*header), batch) if header[5] & CONTROL else None
                aborted = self.producers.update(
                    header, base_offset=base_offset, now_ms=expiry_ms, marker=marker
                )
                if aborted is not None:
                    segments.add_aborted(aborted)
        self.log_end_offset = last_offset + 1

    def _leave_missing_segment(self) -> bool:
        """Give new records another file if that of the active segment is gone.

        Return False if it is not.
        """
        raise NotImplementedError  # See log.py: this class is compiled, and the checks are not.

    def _undo_write(self, segment: Segment) -> None:
        """Cut what a failed write may have left behind the log's end."""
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
