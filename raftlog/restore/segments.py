"""Finds the segments of tiered partitions in an archive, and chooses those that make up each log. No records are downloaded.

Segments of several histories may lie side by side: after an unclean election, or if a cluster has uploaded after a restore took its archive.
The segment with the highest leader epoch decides. Its index of leader epochs tells which records of the others belong to its log.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.core.log.epochs import EpochCache
from raftlog.core.log.producers import ProducerStates
from raftlog.core.tiering.objects import INDEXES, LOG, MANIFEST, Indexes, Manifest, key_of, topic_of
from raftlog.core.tiering.segments import RemoteName, RemotePartition, RemoteSegment, SegmentState
from raftlog.core.tiering.takes import Take
from raftlog.environment import ObjectStore, StoredObject
from raftlog.errors import ObjectDamaged, ObjectMissing
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.slices import at_once
from raftlog.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited

_KEY: Final = re.compile(r"[^/]+/(0|[1-9][0-9]{0,8})/([0-9]{20})-([A-Za-z0-9_-]{22})(\.log|\.indexes|\.rsm-manifest)")


@dataclass(slots=True)
class Listed:
    """The objects that a listing shows of one segment. A size is None if the object is missing."""

    key: str
    start_offset: Offset
    log_bytes: int | None = None
    indexes_bytes: int | None = None
    has_manifest: bool = False


class Retention(NamedTuple):
    """The limits of a topic, and a time shortly before the loss. A negative limit does not apply."""

    ms: int = -1
    size_bytes: int = -1
    now_ms: int = 0

    def may_have_cut(self, rest: Sequence[RemoteSegment]) -> bool:
        """Return True if the segments fill half of a limit. Then the retention may have deleted those before them."""
        age_ms = self.now_ms - min(segment.max_timestamp_ms if segment.max_timestamp_ms >= 0 else segment.started_ms for segment in rest)
        return 0 <= self.ms <= 2 * age_ms or 0 <= self.size_bytes <= 2 * sum(segment.size_bytes for segment in rest)


class Described(NamedTuple):
    """What a manifest says."""

    segment: RemoteSegment
    indexes_bytes: int
    has_aborted: bool


class Damage(NamedTuple):
    """A segment that can't be used. `segment` is None if its manifest can't be read."""

    start_offset: Offset
    segment: RemoteSegment | None
    problem: str


class Lineage(NamedTuple):
    """The records of one log that the segments have without a gap. `epochs` and `snapshot`, of its producers, are as of its end."""

    start_offset: Offset
    last: RemoteSegment
    epochs: EpochCache
    snapshot: bytes

    def producers(self) -> ProducerStates:
        """Raises ValueError if the snapshot is damaged."""
        return at_once(ProducerStates.from_snapshot(self.snapshot, end_offset=self.last.end_offset, now_ms=0))


@dataclass(slots=True)
class Segments:
    """All segments of one partition. `losses` say which of its records the archive should have, and does not."""

    name: RemoteName
    keys: set[str] = field(default_factory=set)  # Those without a manifest count, too. Their upload may have been interrupted.
    whole: list[Described] = field(default_factory=list)
    damaged: list[Damage] = field(default_factory=list)
    lineage: Lineage | None = None
    losses: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)

    @property
    def epoch_max(self) -> LeaderEpoch:
        segments = (*(each.segment for each in self.whole), *(each.segment for each in self.damaged if each.segment is not None))
        return max((segment.epochs[-1][0] for segment in segments), default=NO_LEADER_EPOCH)


class SegmentReader:
    """Reads each whole manifest once, however often the archive is listed. Each coroutine raises StoreError."""

    def __init__(self, store: ObjectStore) -> None:
        self.listed: dict[RemoteName, dict[str, Listed]] = {}
        self.kafka_ms = 0  # When Apache Kafka began to upload the newest of its segments that were read.
        self._store = store
        self._manifests: dict[str, Described | str] = {}  # A string says why one can't be read.
        self._generations: dict[str, int | None] = {}

    def note(self, stored: StoredObject) -> None:
        """Add an object to `listed`, if it is one of a segment."""
        match, topic = _KEY.fullmatch(stored.key), topic_of(stored.key)
        if match is None or topic is None:
            return
        key, of_partition = stored.key.removesuffix(match[4]), self.listed.setdefault(RemoteName(*topic, int(match[1])), {})
        listed = of_partition.get(key) or of_partition.setdefault(key, Listed(key, int(match[2])))
        if match[4] == LOG:
            listed.log_bytes = stored.size_bytes
        elif match[4] == INDEXES:
            listed.indexes_bytes = stored.size_bytes
        else:
            listed.has_manifest = True

    def unread(self, names: Iterable[RemoteName]) -> list[tuple[RemoteName, Listed]]:
        """Return the segments of these partitions that need `read_manifest`."""
        found = ((name, listed) for name in names for listed in self.listed.get(name, {}).values())
        return [(name, listed) for name, listed in found if listed.has_manifest and not isinstance(self._manifests.get(listed.key), Described)]

    async def read_manifest(self, name: RemoteName, listed: Listed) -> None:
        try:
            manifest = Manifest.parse(await get_limited(self._store, listed.key + MANIFEST, MANIFEST_BYTES_MAX))
            own_name, segment = manifest.described()
            if own_name != name or key_of(name, segment) != listed.key or segment.end_offset <= segment.start_offset or not segment.epochs:
                raise ValueError("it describes another segment")
        except ObjectMissing:  # A running cluster has just deleted it.
            listed.has_manifest = False
        except ObjectDamaged as error:
            self._manifests[listed.key] = str(error)
        except ValueError as error:
            self._manifests[listed.key] = f"{listed.key}{MANIFEST} can't be used: {error}"
        else:
            self._manifests[listed.key] = Described(segment, manifest.indexes_bytes, manifest.segment_indexes.transaction is not None)
            self._generations[listed.key] = manifest.remote_log_segment_metadata.raftlog_generation
            if manifest.checksums is None:
                self.kafka_ms = max(self.kafka_ms, segment.started_ms)

    async def segments_of(self, name: RemoteName, *, start_offset: Offset, retention: Retention, take: Take | None = None) -> Segments:
        """Choose the records of a partition whose manifests were read. Its log is known to begin at `start_offset`, or later."""
        found = Segments(name)
        for listed in self.listed.get(name, {}).values():
            found.keys.add(listed.key)
            if not listed.has_manifest:
                continue
            if isinstance(described := self._manifests[listed.key], str):
                found.damaged.append(Damage(listed.start_offset, None, described))
            elif take is not None and take.disowns(name.topic_id, described.segment.id, self._generations[listed.key]):
                continue
            elif problem := await self._incomplete(listed, described):
                found.damaged.append(Damage(listed.start_offset, described.segment, problem))
            else:
                found.whole.append(described)
        found.whole.sort(key=lambda each: (rank(each.segment), each.segment.started_ms))
        while found.whole and found.lineage is None:
            last = found.whole[-1].segment
            try:
                found.lineage = await self._ending_with(name, last)
            except (ValueError, ObjectMissing, ObjectDamaged) as error:
                found.whole.pop()
                found.damaged.append(Damage(last.start_offset, last, f"{key_of(name, last)}{INDEXES} can't be used: {error}"))
        _choose(found, start_offset, retention)
        return found

    async def _incomplete(self, listed: Listed, described: Described) -> str | None:
        """A listing may lack objects that were written during it, so the store is asked again before a segment counts as damaged."""
        for suffix, size_bytes, expected in ((LOG, listed.log_bytes, described.segment.size_bytes), (INDEXES, listed.indexes_bytes, described[1])):
            try:
                if size_bytes != expected and (size_bytes := await self._store.size(listed.key + suffix)) != expected:
                    return f"{listed.key}{suffix} has {size_bytes} bytes, not {expected}"
            except ObjectMissing:
                return f"{listed.key}{suffix} is missing"
        return None

    async def _ending_with(self, name: RemoteName, last: RemoteSegment) -> Lineage:
        """Raises ValueError."""
        key = key_of(name, last)
        manifest = Manifest.parse(await get_limited(self._store, key + MANIFEST, MANIFEST_BYTES_MAX))
        indexes = Indexes.parse(manifest, await get_limited(self._store, key + INDEXES, manifest.indexes_bytes))
        epochs = EpochCache.from_text(bytes(indexes.epochs).decode())
        epochs.truncate_from_end(last.end_offset)
        if not epochs or epochs.latest_epoch != last.epochs[-1][0]:
            raise ValueError("its leader epochs do not match the manifest")
        lineage = Lineage(epochs.entries()[0][1], last, epochs, bytes(indexes.producers))
        lineage.producers()
        return lineage


def rank(segment: RemoteSegment) -> tuple[LeaderEpoch, Offset]:
    """Return what orders the ends of logs: the later leader counts, and then the longer log."""
    return segment.epochs[-1][0], segment.end_offset


def _choose(found: Segments, known_start: Offset, retention: Retention) -> None:
    """Let the lineage begin after its last gap, and say what is missing or left out."""
    lineage = found.lineage
    if lineage is None:
        found.losses += (damage.problem for damage in found.damaged if damage.segment is None or damage.segment.end_offset > known_start)
        return
    known_start, end_offset = max(known_start, lineage.start_offset), lineage.last.end_offset
    runs = _runs(found, lineage.epochs, known_start, end_offset)
    start_offset = runs[-1][0] if runs else end_offset
    found.lineage = lineage._replace(start_offset=start_offset)
    for before, after in pairwise(runs):
        found.losses.append(f"no whole segment has the offsets {before[1]} to {after[0] - 1}, so the log would begin at {start_offset}")
    if runs and runs[0][0] > known_start:
        late = f"its segments begin at offset {runs[0][0]}, not {known_start}"
        if retention.may_have_cut([each.segment for each in found.whole]):
            found.notices.append(f"{late}: the retention has just deleted the others, or they are lost")
        else:
            found.losses.append(f"{late}: the others are lost, unless their records were deleted in the last seconds")
    for damage in found.damaged:
        segment = damage.segment
        is_later = damage.start_offset >= lineage.last.start_offset if segment is None else rank(segment) > rank(lineage.last)
        is_earlier = known_start < start_offset > damage.start_offset and (segment is None or segment.end_offset > known_start)
        (found.losses if is_later or is_earlier else found.notices).append(damage.problem)
    shadowed = [
        (agreed_end, segment.end_offset)
        for segment, _, _ in found.whole
        if (agreed_end := segment.agreed_end(lineage.epochs, max(segment.start_offset, known_start))) < segment.end_offset
    ]
    if shadowed:
        offsets = f"{min(start for start, _ in shadowed)} to {max(end for _, end in shadowed) - 1}"
        found.notices.append(f"the archive also has other records at the offsets {offsets}, which a later leader did not have. They are left out")


def _runs(found: Segments, epochs: EpochCache, offset: Offset, end_offset: Offset) -> list[tuple[Offset, Offset]]:
    """Return the ranges from `offset` on that the segments have of a log."""
    remote, runs = RemotePartition(found.name), []
    for described in sorted(found.whole, key=lambda each: each.segment.start_offset):
        remote.add(described.segment, SegmentState.COPY_FINISHED)
    next_offset: Offset | None = offset
    while next_offset is not None and next_offset < end_offset:
        first = reached = next_offset
        for part in remote.parts_from(first, epochs, end_offset=end_offset):
            reached = part.end_offset
        if reached > first:
            runs.append((first, reached))
        next_offset = remote.next_start(reached)
    return runs
