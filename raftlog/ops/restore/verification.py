"""Checks for `--verify` that each restore point can be restored.

Each partition goes through the steps of a restore to that restore point, but its records are not
stored. Restore points share most objects, so an intact object is read only once. Each coroutine
raises StoreError.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.ids import TopicId, TopicName
from raftlog.base.slices import in_slices
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.node.core.archive.backups import Listing
from raftlog.node.core.archive.restore_points import Cut, RestorePointId
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.archive.state import ArchivedState, decode_state
from raftlog.node.core.archive.takes import Take
from raftlog.node.storage.archive.archived_restore_points import (
    list_restore_points,
    read_restore_point,
)
from raftlog.ops.restore.downloads import Downloads
from raftlog.ops.restore.partitions import Goal, Kind, choose
from raftlog.ops.restore.segments import SegmentReader
from raftlog.ops.restore.workers import MANIFESTS_AT_ONCE, PARTITIONS_AT_ONCE, for_each


@dataclass(frozen=True, slots=True, kw_only=True)
class DamagedRestorePoint:
    """A restore point that can't be restored, or only with `--accept-loss`."""

    moment_ms: int
    losses: list[str]


@dataclass(slots=True)
class Verdict:
    """`damaged` has the oldest restore point first.

    `notices` name the damage that costs no records.
    """

    damaged: list[DamagedRestorePoint] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


class _Checked(NamedTuple):
    cut: Cut
    losses: list[str]


@dataclass(slots=True, kw_only=True)
class _Pass:
    """One pass over all restore points.

    `last` has each partition's last checked cut and its result.
    """

    listings: Mapping[ArchiveName, Listing]
    takes: Mapping[TopicId, Take]
    last: dict[ArchiveName, _Checked] = field(default_factory=dict)


class RestorePointVerifier:
    """Verifies restore points.

    `kinds_at` returns the topics to check, given a restore point's metadata.
    """

    def __init__(
        self,
        store: ObjectStore,
        segments: SegmentReader,
        downloads: Downloads,
        kinds_at: Callable[[ArchivedState], Mapping[TopicName, Kind]],
        *,
        on_progress: OnProgress,
    ) -> None:
        self._store = store
        self._segments = segments
        self._downloads = downloads
        self._kinds_at = kinds_at
        self._on_progress = on_progress
        self._whole: set[RestorePointId] = set()
        self._notices: set[str] = set()

    async def verify(
        self,
        restore_points: Sequence[RestorePointId],
        listings: Mapping[ArchiveName, Listing],
        takes: Mapping[TopicId, Take],
    ) -> Verdict:
        """Check the restore points, except those that an earlier call has found intact.

        `restore_points` must have been listed before `listings`. Otherwise the objects of a new
        restore point would seem to be missing.
        """
        this_pass = _Pass(listings=listings, takes=takes)
        losses: dict[RestorePointId, list[str]] = {}
        for count, restore_point_id in enumerate(restore_points):
            self._on_progress(Progress("verifying restore points", count, len(restore_points)))
            if restore_point_id in self._whole:
                continue
            if found := await self._losses_of(restore_point_id, this_pass):
                losses[restore_point_id] = found
            else:
                self._whole.add(restore_point_id)
        # A running cluster may have deleted a restore point and its objects meanwhile. That is no
        # damage.
        kept = await list_restore_points(self._store) if losses else []
        damaged = [
            DamagedRestorePoint(moment_ms=each.time_ms, losses=losses[each])
            for each in kept
            if each in losses
        ]
        return Verdict(damaged, sorted(self._notices))

    async def _losses_of(self, restore_point_id: RestorePointId, this_pass: _Pass) -> list[str]:
        try:
            restore_point = await read_restore_point(self._store, restore_point_id)
            state = await in_slices(decode_state(restore_point_id.key, restore_point.state))
        except (ObjectMissing, ObjectDamaged) as error:
            return [str(error)]
        kinds = self._kinds_at(state)
        cuts: dict[ArchiveName, Cut] = {}
        for cut in restore_point.cuts:
            topic = state.image.topic_names.get(cut.topic_id)
            if topic is not None and topic in kinds and cut.is_archived:
                cuts[ArchiveName(topic, cut.topic_id, cut.partition)] = cut
        last = this_pass.last
        changed = [name for name, cut in cuts.items() if name not in last or last[name].cut != cut]

        async def check(name: ArchiveName) -> None:
            take = this_pass.takes.get(name.topic_id)
            goal = Goal(restore_point_id, cuts[name], keeps_later=False, take=take)
            kind = kinds[name.topic]._replace(
                is_excluded=False, is_kept=False, is_only_checked=True
            )
            segments = await self._segments.segments_of(name, take)
            listing = this_pass.listings.get(name, {})
            found = await choose(self._store, self._downloads, segments, listing, kind, goal)
            last[name] = _Checked(cuts[name], [f"{name}: {loss}" for loss in found.losses])
            if not found.losses:
                self._notices.update(f"{name}: {notice}" for notice in found.notices)

        unread = self._segments.unread(changed)
        await for_each(
            unread, lambda item: self._segments.read_manifest(*item), at_once=MANIFESTS_AT_ONCE
        )
        await for_each(changed, check, at_once=PARTITIONS_AT_ONCE)
        return [loss for name in sorted(cuts) for loss in last[name].losses]
