"""Finds the remote segments of tiered partitions, and sorts them into whole and damaged ones.

A segment has three objects: the records, the indexes and the manifest. It counts as whole if the
manifest is valid, and the other two have the sizes that it states. A segment becomes damaged later
if a read of its indexes or records fails. The records are read here only for --verify.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.environment import ObjectStore, StoredObject
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.base.slices import at_once
from raftlog.node.core.archive.objects import (
    INDEXES,
    LOG,
    MANIFEST,
    Indexes,
    Manifest,
    key_of,
    topic_of,
)
from raftlog.node.core.archive.segments import (
    ArchiveName,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)
from raftlog.node.core.archive.takes import Take
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited
from raftlog.ops.restore.histories import History
from raftlog.ops.restore.sources import Source, read_whole

_KEY: Final = re.compile(
    r"[^/]+/(0|[1-9][0-9]{0,8})/([0-9]{20})-([A-Za-z0-9_-]{22})(\.log|\.indexes|\.rsm-manifest)"
)


@dataclass(slots=True)
class Listed:
    """The objects that a listing shows of one segment. A size is None if the object is missing."""

    key: str
    start_offset: Offset
    log_bytes: int | None = None
    indexes_bytes: int | None = None
    has_manifest: bool = False


class Described(NamedTuple):
    """What a manifest says. Segments of Apache Kafka have no generation."""

    segment: RemoteSegment
    indexes_bytes: int
    has_aborted: bool
    generation: int | None

    def is_since(self, generation: int) -> bool:
        """Return True unless an earlier owner of the archive has uploaded it."""
        return self.generation is None or self.generation >= generation


class Damage(NamedTuple):
    """A segment that no broker can serve.

    Its `.log` may still have records. `described` is None if its manifest can't be read.
    """

    key: str
    start_offset: Offset
    described: Described | None
    has_log: bool
    problem: str  # Empty if it only lacks its manifest, as after an interrupted upload or deletion.


class Lineage(NamedTuple):
    """Remote segments that form one log without a gap, up to `last`.

    `epochs` and `snapshot` are the leader epochs and the producer state at the end of `last`. The
    local log continues there.
    """

    last: RemoteSegment
    epochs: EpochCache
    snapshot: bytes

    def producers(self) -> ProducerStates:
        """Raises ValueError if the snapshot is damaged."""
        return at_once(
            ProducerStates.from_snapshot(self.snapshot, end_offset=self.last.end_offset, now_ms=0)
        )


class Segments:
    """All segments of one partition.

    `whole` is ordered by rank. Each coroutine raises StoreError, and may find more damage.

    If `verified` is not None, the contents of segments are checked, too. That set collects the keys
    of the segments that have passed the check.
    """

    def __init__(self, store: ObjectStore, name: ArchiveName, verified: set[str] | None) -> None:
        self.name = name
        self.keys: set[str] = set()
        self.whole: list[Described] = []
        self.damaged: list[Damage] = []
        # Where the log began when the segment of `newest_history` was uploaded.
        self.known_start: Offset = 0
        self._store = store
        self._verified = verified

    def described(self, *, generation: int = 0) -> list[RemoteSegment]:
        """Return the segments that have a valid manifest, from `generation` on."""
        found = (
            *self.whole,
            *(damage.described for damage in self.damaged if damage.described is not None),
        )
        return [each.segment for each in found if each.is_since(generation)]

    def damaged_ranges(self, *, generation: int) -> list[History]:
        found = (damage.described for damage in self.damaged if damage.described is not None)
        return [
            History(each.segment.epochs, each.segment.end_offset)
            for each in found
            if each.is_since(generation)
        ]

    @property
    def epoch_max(self) -> LeaderEpoch:
        return max(map(_last_epoch, self.described()), default=NO_LEADER_EPOCH)

    @property
    def end_offset(self) -> Offset:
        return max((segment.end_offset for segment in self.described()), default=0)

    def problems_from(self, offset: Offset) -> list[str]:
        """Return the damage of the segments that may reach beyond an offset."""
        relevant = (
            each
            for each in self.damaged
            if each.described is None or each.described.segment.end_offset > offset
        )
        return [damage.problem for damage in relevant if damage.problem]

    def unknown_ends(self, end_offset: Offset) -> list[str]:
        """Name the unreadable manifests after the end of a log.

        Without a manifest, it is unknown to which history the records of a segment belong.
        """
        later = (
            each
            for each in self.damaged
            if each.described is None and each.problem and each.start_offset >= end_offset
        )
        return [
            (
                f"{each.key} may have later records. "
                "If an earlier restore has accepted their loss, delete its manifest"
            )
            for each in later
        ]

    def disagreeing(self, epochs: EpochCache, start_offset: Offset) -> range:
        """Return the offsets at which segments have other records than a log."""
        ranges = [
            range(
                each.segment.agreed_end(epochs, max(each.segment.start_offset, start_offset)),
                each.segment.end_offset,
            )
            for each in self.whole
        ]
        ranges = [each for each in ranges if each]
        if not ranges:
            return range(0)
        return range(min(each.start for each in ranges), max(each.stop for each in ranges))

    def sources(self, epochs: EpochCache, *, end_offset: Offset) -> list[Source]:
        """Return the segments as far as they agree with a log. The whole ones come first."""
        found = [self._source(each.segment, epochs) for each in reversed(self.whole)]
        for damage in self.damaged:
            if damage.has_log and damage.described is not None:
                found.append(self._source(damage.described.segment, epochs))
            elif damage.has_log:
                # Without a manifest, the end is unknown. The next whole segment limits it.
                later = (
                    each.segment.start_offset
                    for each in self.whole
                    if each.segment.start_offset > damage.start_offset
                )
                limit = min(later, default=end_offset)
                found.append(
                    Source(damage.key, damage.start_offset, limit, size_bytes=None, is_piece=False)
                )
        return [
            source for source in found if source.start_offset < min(source.end_offset, end_offset)
        ]

    def _source(self, segment: RemoteSegment, epochs: EpochCache) -> Source:
        end_offset = segment.agreed_end(epochs, segment.start_offset)
        key = key_of(self.name, segment)
        return Source(key, segment.start_offset, end_offset, segment.size_bytes, is_piece=False)

    async def newest_history(self, *, generation: int, base: History) -> History | None:
        """Return the history of the best segment from `generation` on that continues `base`."""
        # Iterate over a copy, because `_ending_with` removes a damaged segment from `whole`.
        for described in reversed(list(self.whole)):
            if described.is_since(generation) and described.segment.end_offset > base.end_offset:
                lineage = await self._ending_with(described)
                if lineage is None:
                    continue
                history = History(lineage.epochs.entries(), lineage.last.end_offset)
                if history.continues(base):
                    self.known_start = history.start_offset
                    return history
        return None

    async def lineage(
        self, epochs: EpochCache, *, start_offset: Offset, end_offset: Offset
    ) -> Lineage | None:
        """Return the whole segments of a log that follow each other from its start on, or None.

        If the indexes of the last one are damaged, it leaves `whole`, and the search begins again.
        """
        while True:
            remote = RemotePartition(self.name)
            for described in sorted(self.whole, key=lambda each: each.segment.start_offset):
                remote.add(described.segment, SegmentState.COPY_FINISHED)
            parts = remote.parts_from(start_offset, epochs, end_offset=end_offset)
            ending = [part.segment for part in parts if part.end_offset == part.segment.end_offset]
            if not ending:
                return None
            last = next(each for each in self.whole if each.segment is ending[-1])
            lineage = await self._ending_with(last)
            if lineage is None:
                continue

            # Prefer the epochs of the log. The segment's own epochs lack those of the records that
            # were deleted before its upload.
            remote_end = lineage.last.end_offset
            known = [(epoch, offset) for epoch, offset in epochs.entries() if offset < remote_end]
            if not known:
                return lineage
            return lineage._replace(epochs=History(known, remote_end).epochs())

    async def verify(self, *, start_offset: Offset, end_offset: Offset) -> None:
        """Read all objects of the segments in a range, if that was asked for."""
        for described in list(self.whole):
            segment = described.segment
            key = key_of(self.name, described.segment)
            is_outside = segment.end_offset <= start_offset or segment.start_offset >= end_offset
            if self._verified is None or key in self._verified or is_outside:
                continue
            if await self._ending_with(described) is None:
                continue
            try:
                async for _ in read_whole(self._store, key, segment.size_bytes):
                    pass
            except (ObjectMissing, ObjectDamaged) as error:
                self._found_damaged(described, str(error))
            else:
                self._verified.add(key)

    async def _ending_with(self, described: Described) -> Lineage | None:
        """Return what the indexes of a segment say about its log, or None if they are damaged."""
        last = described.segment
        key = key_of(self.name, described.segment)
        try:
            manifest = Manifest.parse(
                await get_limited(self._store, key + MANIFEST, MANIFEST_BYTES_MAX)
            )
            indexes = Indexes.parse(
                manifest, await get_limited(self._store, key + INDEXES, manifest.indexes_bytes)
            )
            epochs = EpochCache.from_text(bytes(indexes.epochs).decode())
            epochs.truncate_from_end(last.end_offset)
            if not epochs or epochs.latest_epoch != _last_epoch(last):
                raise ValueError("its leader epochs do not match the manifest")
            lineage = Lineage(last, epochs, bytes(indexes.producers))
            lineage.producers()  # Raises ValueError if the producer snapshot is damaged.
        except (ValueError, ObjectMissing, ObjectDamaged) as error:
            self._found_damaged(described, f"{key}{INDEXES} can't be used: {error}")
            return None
        return lineage

    def _found_damaged(self, described: Described, problem: str) -> None:
        self.whole.remove(described)
        key = key_of(self.name, described.segment)
        start_offset = described.segment.start_offset
        self.damaged.append(Damage(key, start_offset, described, has_log=True, problem=problem))


def _last_epoch(segment: RemoteSegment) -> LeaderEpoch:
    epoch, _ = segment.epochs[-1]
    return epoch


class SegmentReader:
    """Reads each whole manifest once, however often the archive is listed.

    Each coroutine raises StoreError.
    """

    def __init__(self, store: ObjectStore, *, verifies: bool = False) -> None:
        self.listed: dict[ArchiveName, dict[str, Listed]] = {}
        # When Apache Kafka began to upload the newest of its segments that were read.
        self.kafka_ms = 0
        self._store = store
        self._manifests: dict[str, Described | str] = {}  # A string says why one can't be read.
        self._verified: set[str] | None = set() if verifies else None

    def note(self, stored: StoredObject) -> None:
        """Add an object to `listed`, if it belongs to a segment."""
        match = _KEY.fullmatch(stored.key)
        topic = topic_of(stored.key)
        if match is None or topic is None:
            return
        partition, start_offset, _, suffix = match.groups()
        key = stored.key.removesuffix(suffix)
        segments = self.listed.setdefault(ArchiveName(*topic, int(partition)), {})
        listed = segments.get(key)
        if listed is None:
            listed = segments[key] = Listed(key, int(start_offset))
        if suffix == LOG:
            listed.log_bytes = stored.size_bytes
        elif suffix == INDEXES:
            listed.indexes_bytes = stored.size_bytes
        else:
            listed.has_manifest = True

    def unread(self, names: Iterable[ArchiveName]) -> list[tuple[ArchiveName, Listed]]:
        """Return the segments of these partitions that need `read_manifest`."""
        found = ((name, listed) for name in names for listed in self.listed.get(name, {}).values())
        return [
            (name, listed)
            for name, listed in found
            if listed.has_manifest and not isinstance(self._manifests.get(listed.key), Described)
        ]

    async def read_manifest(self, name: ArchiveName, listed: Listed) -> None:
        try:
            manifest = Manifest.parse(
                await get_limited(self._store, listed.key + MANIFEST, MANIFEST_BYTES_MAX)
            )
            own_name, segment = manifest.described()
            if (
                own_name != name
                or key_of(name, segment) != listed.key
                or segment.end_offset <= segment.start_offset
                or not segment.epochs
            ):
                raise ValueError("it describes another segment")
        except ObjectMissing:  # A running cluster has just deleted it.
            listed.has_manifest = False
        except ObjectDamaged as error:
            self._manifests[listed.key] = str(error)
        except ValueError as error:
            self._manifests[listed.key] = f"{listed.key}{MANIFEST} can't be used: {error}"
        else:
            has_aborted = manifest.segment_indexes.transaction is not None
            generation = manifest.remote_log_segment_metadata.raftlog_generation
            self._manifests[listed.key] = Described(
                segment, manifest.indexes_bytes, has_aborted, generation
            )
            if manifest.checksums is None:
                self.kafka_ms = max(self.kafka_ms, segment.started_ms)

    async def segments_of(self, name: ArchiveName, take: Take | None = None) -> Segments:
        """Sort the segments of a partition into whole and damaged. Read their manifests first."""
        found = Segments(self._store, name, self._verified)
        for key, listed in sorted(self.listed.get(name, {}).items()):
            found.keys.add(key)
            has_log = listed.log_bytes is not None
            described = self._manifests[key] if listed.has_manifest else ""
            if isinstance(described, str):
                # After a take, a segment without a manifest may be the clone's. Do not use it.
                if described or take is None:
                    found.damaged.append(
                        Damage(key, listed.start_offset, None, has_log and take is None, described)
                    )
            elif take is not None and take.disowns(
                name.topic_id, described.segment.id, described.generation
            ):
                continue
            elif problem := await self._incomplete(listed, described):
                found.damaged.append(Damage(key, listed.start_offset, described, has_log, problem))
            else:
                found.whole.append(described)
        found.whole.sort(
            key=lambda each: (
                History(each.segment.epochs, each.segment.end_offset).rank,
                each.segment.started_ms,
            )
        )
        return found

    async def _incomplete(self, listed: Listed, described: Described) -> str | None:
        """Return which object of a segment is missing or has the wrong size, or None."""
        for suffix, listed_bytes, expected in (
            (LOG, listed.log_bytes, described.segment.size_bytes),
            (INDEXES, listed.indexes_bytes, described.indexes_bytes),
        ):
            if listed_bytes == expected:
                continue
            # A listing may miss an object that is written at the same time, so ask the store again.
            try:
                size_bytes = await self._store.size(listed.key + suffix)
                if size_bytes != expected:
                    return f"{listed.key}{suffix} has {size_bytes} bytes, not {expected}"
            except ObjectMissing:
                return f"{listed.key}{suffix} is missing"
            except ObjectDamaged as error:
                return str(error)
        return None
