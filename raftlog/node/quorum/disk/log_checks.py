"""Checks every byte of the segments of a metadata log.

The CRC of a batch leaves out its leader epoch. But each epoch begins with a LeaderChange record,
which repeats the epoch, and all batches up to the next such record have the same one. Kafka and
earlier releases do not repeat it. There the batches of one epoch are compared with each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.environment import Files
from raftlog.base.errors import ApiError
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, LeaderEpoch, Offset
from raftlog.base.protocol.batches import decode_batch
from raftlog.base.protocol.control_records import (
    ControlType,
    LeaderChange,
    control_type_of,
    read_leader_change,
)
from raftlog.node.quorum.disk.batch_scan import ScannedBatch, scan_batches
from raftlog.node.quorum.disk.journal import log_names
from raftlog.node.storage.side_files.bit_flips import differ_in_one_bit
from raftlog.node.storage.side_files.file_damage import read_content

BATCHES_PER_SLICE: Final = 2000


class CheckedSegment(Struct):
    """The intact batches of a segment. There may be gaps between them."""

    path: str
    base_offset: Offset
    size_bytes: int
    batches: list[ScannedBatch]
    problem: str | None  # Why the file could not be read.
    has_wrong_epoch: bool = False  # A batch with a valid CRC was left out.


class CheckedLog(NamedTuple):
    segments: Sequence[CheckedSegment]
    is_kafkas: bool  # True if Kafka's voters have elected one of its leaders.
    end_offset: Offset  # The end of the last batch with a valid CRC, even if its epoch is wrong.

    @property
    def batches(self) -> Iterator[ScannedBatch]:
        for segment in self.segments:
            yield from segment.batches


class _Run(NamedTuple):
    """Batches that must have the same epoch."""

    change: LeaderChange | None  # None if the log begins, or continues after a gap, in this epoch.
    batches: list[ScannedBatch]


def check_log(
    files: Files,
    directory: str,
    *,
    synced_offset: Offset,
    term: int | None,
    start_epochs: Mapping[Offset, LeaderEpoch],
) -> Generator[None, None, CheckedLog]:
    """Read the segments. Raises StorageError if that fails for another reason than damage.

    `term` is that of the voter, if it is known. `start_epochs` has the epoch that is in force at
    some offsets at which the log may begin.
    """
    segments: list[CheckedSegment] = []
    for name in log_names(files, directory):
        path = f"{directory}/{name}"
        base_offset = int(name.removesuffix(".log"))
        found = read_content(files, path)
        scanning = scan_batches(found.data, start_offset=base_offset, synced_offset=synced_offset)
        batches = yield from scanning
        if segments:
            _drop_from(segments[-1], base_offset)
        segments.append(CheckedSegment(path, base_offset, len(found.data), batches, found.problem))
    runs = yield from _runs_in(segments)
    end_offset = runs[-1].batches[-1].header.end_offset if runs else 0
    _drop_wrong_epochs(segments, runs, synced_offset=synced_offset, term=term, starts=start_epochs)
    is_kafkas = any(run.change is not None and run.change.granting_voters for run in runs)
    return CheckedLog(segments, is_kafkas, end_offset)


def _drop_from(segment: CheckedSegment, offset: Offset) -> None:
    """Drop the batches from `offset` on, where the next segment begins.

    A repair that was interrupted leaves such an overlap.
    """
    while segment.batches and segment.batches[-1].header.base_offset >= offset:
        segment.batches.pop()


def _runs_in(segments: Sequence[CheckedSegment]) -> Generator[None, None, list[_Run]]:
    runs: list[_Run] = []
    end_offset = None
    for segment in segments:
        for count, batch in enumerate(segment.batches, 1):
            change = _leader_change_in(batch) if batch.header.is_control else None
            if change is not None or batch.header.base_offset != end_offset:
                runs.append(_Run(change, []))
            runs[-1].batches.append(batch)
            end_offset = batch.header.end_offset
            if count % BATCHES_PER_SLICE == 0:
                yield
    return runs


def _leader_change_in(batch: ScannedBatch) -> LeaderChange | None:
    try:
        for record in decode_batch(batch.content):
            if control_type_of(record) == ControlType.LEADER_CHANGE:
                return read_leader_change(record.value or b"")
    except ApiError:
        return LeaderChange(leader_id=NO_NODE, voters=())  # A later version of the record.
    return None


def _drop_wrong_epochs(
    segments: Sequence[CheckedSegment],
    runs: Sequence[_Run],
    *,
    synced_offset: Offset,
    term: int | None,
    starts: Mapping[Offset, LeaderEpoch],
) -> None:
    """Correct epochs that have one flipped bit, and drop the batches with other wrong epochs."""
    wrong_offsets: set[Offset] = set()
    last_epoch = NO_LEADER_EPOCH
    for run in runs:
        known = starts.get(run.batches[0].header.base_offset) if run is runs[0] else None
        epoch = _epoch_of(run, known=known, synced_offset=synced_offset)
        if epoch is None or epoch < last_epoch or _is_from_the_future(run, term):
            wrong_offsets.update(batch.header.base_offset for batch in run.batches)
            continue
        last_epoch = epoch
        for batch in run.batches:
            header = batch.header
            if header.leader_epoch == epoch:
                continue
            if header.base_offset < synced_offset and differ_in_one_bit(header.leader_epoch, epoch):
                batch.correct(base_offset=header.base_offset, leader_epoch=epoch)
            else:
                wrong_offsets.add(header.base_offset)

    if not wrong_offsets:
        return
    for segment in segments:
        right = [
            batch for batch in segment.batches if batch.header.base_offset not in wrong_offsets
        ]
        segment.has_wrong_epoch = len(right) < len(segment.batches)
        segment.batches = right


def _is_from_the_future(run: _Run, term: int | None) -> bool:
    """True if the epoch of a run is later than the voter's term, and nothing confirms it."""
    is_confirmed = len(run.batches) > 1 or (run.change is not None and run.change.epoch is not None)
    return not is_confirmed and term is not None and run.batches[0].header.leader_epoch > term


def _epoch_of(run: _Run, *, known: LeaderEpoch | None, synced_offset: Offset) -> LeaderEpoch | None:
    """Return the epoch that the batches must have, or None if they contradict each other."""
    if run.change is not None:
        known = run.change.epoch
    if known is not None:
        return known
    # No record states the epoch, so the majority of the synced batches decides.
    synced = [batch for batch in run.batches if batch.header.base_offset < synced_offset]
    counts = Counter(batch.header.leader_epoch for batch in synced or run.batches[:1])
    epoch = max(counts, key=counts.__getitem__)
    return epoch if 2 * counts[epoch] > counts.total() else None
