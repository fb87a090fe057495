"""Reads the metadata in the files of a stopped voter. It changes nothing.

It replays the latest intact snapshot and the entries up to the first gap. If entries are lost, it
then salvages the intact batches after the gap.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.environment import Files
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.base.protocol.batches import decode_batch
from raftlog.base.slices import at_once
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import Replay, apply_batch
from raftlog.node.quorum.disk.batch_scan import ScannedBatch
from raftlog.node.quorum.repair.bootstrap_file import check_bootstrap
from raftlog.node.quorum.repair.kept_files import kept_logs
from raftlog.node.quorum.repair.survey import Survey, survey
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.storage.side_files.file_damage import MISSING


class Gap(NamedTuple):
    """Records that are lost. The times are those of the batches around them, 0 if unknown."""

    start_offset: Offset
    end_offset: Offset
    after_ms: int
    before_ms: int


class Position(NamedTuple):
    """How complete a log is. Raft compares logs in this order."""

    epoch: LeaderEpoch
    end_offset: Offset


class StoredLog(Struct, frozen=True, kw_only=True):
    """A metadata log, read to its end.

    Like a new leader, this includes the entries that are not known to be committed.
    """

    image: MetadataImage = MetadataImage()
    voters: VoterSet | None = None  # None with `kraft.version` 0.
    term: int = 0
    newest_ms: int = 0  # When the last change was made, 0 if that is not known.
    may_vote: bool = False  # False if the node has lost entries or votes.
    problem: str | None = None  # Why it can't vote, or why the rest can't be read.
    whole: Position = Position(0, 0)  # The end of the part before the first gap.
    gaps: tuple[Gap, ...] = ()
    has_lost_snapshot: bool = False  # The gaps may have records of any age.

    @property
    def rank(self) -> tuple[Position, Offset]:
        """The sort key of logs. A more complete log has a larger rank."""
        lost_count = sum(gap.end_offset - gap.start_offset for gap in self.gaps)
        return self.whole, self.image.offset - lost_count


def read_stored_log(files: Files, directory: str) -> StoredLog:
    """Read a metadata log.

    If the voter has set its log aside and is still catching up, return the most complete of its
    current log and the logs that it set aside.
    """
    try:
        found = at_once(survey(files, directory))
        logs = [_log_of(files, found, log_directory=directory)]
        for path in kept_logs(files, directory) if found.has_lost_log else ():
            kept = _log_of(files, at_once(survey(files, path)), log_directory=directory)
            logs.append(replace(kept, may_vote=False, problem=kept.problem or "it was set aside"))
    except RaftlogError as error:
        return StoredLog(problem=str(error))
    return max(logs, key=lambda log: log.rank)


def wholly_lost_log(files: Files, directory: str, *, end_offset: Offset) -> StoredLog:
    """Return a substitute for a log of which no file is left. It has the bootstrap records.

    The lost log reached at least `end_offset`.
    """
    records = _outside_transactions(_bootstrap_of(files, directory))
    return StoredLog(
        image=with_records(MetadataImage(offset=end_offset), records),
        problem=MISSING,
        gaps=(Gap(0, end_offset, 0, 0),),
        has_lost_snapshot=True,
    )


def _log_of(files: Files, found: Survey, *, log_directory: str) -> StoredLog:
    terms = [each.term for each in (found.state, found.mark) if each is not None]
    log = _replay_whole_part(found, StoredLog(voters=found.voters(), term=max(terms, default=0)))
    log = replace(log, whole=Position(log.image.epoch, log.image.offset))
    if log.problem is not None:
        return log
    if found.lost_entries is not None:
        log = _salvage(found, log, bootstrap=_bootstrap_of(files, log_directory))
        return replace(log, problem=str(found.lost_entries))
    # The only voter rebuilds its vote when it starts.
    is_alone = log.voters is not None and len(log.voters.members) == 1
    if found.lost_votes and not is_alone:
        return replace(log, problem=str(found.lost_votes[0]))
    has_vote = found.state is not None or bool(found.lost_votes)
    return replace(log, may_vote=log.image.offset > 0 and has_vote and not found.has_lost_log)


def _replay_whole_part(found: Survey, log: StoredLog) -> StoredLog:
    image = log.image
    newest_ms = 0
    anchor = found.anchor
    try:
        if anchor in found.snapshots:
            records = _records_in(found.snapshots[anchor].batches)
            image, _ = apply_batch(image, records, offset=anchor.end_offset, epoch=anchor.epoch)
        for batch in found.entries:
            header = batch.header
            records = _records_in([batch])
            image, _ = apply_batch(
                image, records, offset=header.end_offset, epoch=header.leader_epoch
            )
            newest_ms = header.max_timestamp_ms
    except RaftlogError as error:
        return replace(log, image=image, newest_ms=newest_ms, problem=str(error))
    return replace(log, image=image, newest_ms=newest_ms)


def _records_in(batches: Iterable[ScannedBatch]) -> Iterator[r.MetadataRecord]:
    for batch in batches:
        if not batch.header.is_control:
            for record in decode_batch(batch.content):
                yield r.decode(record.value or b"")


def _bootstrap_of(files: Files, log_directory: str) -> list[r.MetadataRecord]:
    checked = check_bootstrap(files, log_directory.rpartition("/")[0])
    if checked is None or not checked.is_whole:
        return bootstrap_records()
    return list(_records_in(checked.batches))


# --- salvage after damage -------------------------------------------------------------------------


def _salvage(found: Survey, log: StoredLog, *, bootstrap: list[r.MetadataRecord]) -> StoredLog:
    """Apply all intact batches after the first gap, including those of damaged snapshots."""
    later = [batch for batch in found.log.batches if batch.header.base_offset >= found.end_offset]
    records = [*(log.image.transaction or ()), *_salvaged_records(found, later)]

    epochs = [log.image.epoch, *(batch.header.leader_epoch for batch in later)]
    epochs += [snapshot_id.epoch for snapshot_id in found.snapshots]
    end_offset = max(found.synced_offset, found.log.end_offset, found.end_offset)
    start = replace(log.image, transaction=None, offset=end_offset, epoch=max(epochs))
    image = with_records(start, _outside_transactions(records))
    if not image.features:
        # The first records of the log are lost, so use the bootstrap records in their place.
        image = with_records(start, _outside_transactions([*bootstrap, *records]))

    first_offset = found.log.segments[0].base_offset if found.log.segments else end_offset
    is_latest_snapshot_damaged = max(found.snapshots, default=found.anchor) != found.anchor
    return replace(
        log,
        image=image,
        newest_ms=later[-1].header.max_timestamp_ms if later else log.newest_ms,
        gaps=tuple(_gaps(log, later, end_offset=end_offset)),
        has_lost_snapshot=is_latest_snapshot_damaged or first_offset > found.end_offset,
    )


def _salvaged_records(found: Survey, later: Iterable[ScannedBatch]) -> Iterator[r.MetadataRecord]:
    """Yield the records of the batches and snapshots after the gap, ordered by end offset."""
    pieces = [(batch.header.end_offset, [batch]) for batch in later]
    for snapshot_id, snapshot in found.snapshots.items():
        if snapshot_id.end_offset > found.end_offset:
            pieces.append((snapshot_id.end_offset, list(snapshot.batches)))
    for _, batches in sorted(pieces, key=lambda piece: piece[0]):
        yield from _records_in(batches)


def _gaps(whole: StoredLog, later: Iterable[ScannedBatch], *, end_offset: Offset) -> Iterator[Gap]:
    offset = whole.image.offset
    after_ms = whole.newest_ms
    for batch in later:
        header = batch.header
        if header.base_offset > offset:
            yield Gap(offset, header.base_offset, after_ms, header.max_timestamp_ms)
        offset = header.end_offset
        after_ms = header.max_timestamp_ms
    if offset < end_offset:
        yield Gap(offset, end_offset, after_ms, 0)


def _outside_transactions(records: Iterable[r.MetadataRecord]) -> list[r.MetadataRecord]:
    """Drop aborted metadata transactions, and all transaction markers, as some may be lost."""
    kept: list[r.MetadataRecord] = []
    begin = None
    for record in records:
        if isinstance(record, r.BeginTransactionRecord):
            begin = len(kept)
        elif isinstance(record, r.AbortTransactionRecord | r.EndTransactionRecord):
            if isinstance(record, r.AbortTransactionRecord) and begin is not None:
                del kept[begin:]
            begin = None
        else:
            kept.append(record)
    return kept


def with_records(image: MetadataImage, records: Iterable[r.MetadataRecord]) -> MetadataImage:
    """Apply records, except those that depend on lost ones.

    A new topic replaces an earlier topic of the same name, whose deletion must have been lost.
    """
    replay = Replay(image)
    topic_ids = {name: topic.topic_id for name, topic in image.topics.items()}
    for record in records:
        if isinstance(record, r.TopicRecord):
            former_id = topic_ids.get(record.name, record.topic_id)
            topic_ids[record.name] = record.topic_id
            if former_id != record.topic_id:
                with contextlib.suppress(r.MetadataRecordError):
                    replay.add(r.RemoveTopicRecord(topic_id=former_id))
        with contextlib.suppress(r.MetadataRecordError):
            replay.add(record)
    return replay.image(offset=image.offset, epoch=image.epoch)
