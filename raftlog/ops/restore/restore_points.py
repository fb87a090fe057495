"""Chooses the restore point of a restore, and the metadata that goes with it.

A restore uses the newest intact restore point that is not after `--at`. A newer restore point that
is missing or damaged counts as a loss. Without `--at`, the newest state replaces the metadata of
the restore point, so that later topics, configs and ACLs are restored, too, and a user that was
deleted later does not return.

Each coroutine raises StoreError.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.slices import in_slices
from raftlog.base.text.display import iso_time
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.core.archive.progress import Progress
from raftlog.node.core.archive.restore_points import (
    RestorePoint,
    RestorePointId,
    restore_points_up_to,
)
from raftlog.node.core.archive.state import ArchivedState, decode_state, state_stamp
from raftlog.node.storage.archive.archived_cluster import (
    read_last_whole_link,
    read_state,
    state_keys,
)
from raftlog.node.storage.archive.archived_restore_points import (
    list_restore_points,
    read_restore_point,
)

LATEST: Final = "latest"
NO_RESTORE_POINT: Final = (
    "the archive has no restore point: it is new, "
    "or a broker of an earlier release or of Apache Kafka "
    "was in its cluster. Groups may be ahead of "
    "their programs' output, and purged input may have no output. "
    "Reset the groups to before `complete until`"
)

type At = int | Literal["latest"] | None
"""Where all partitions are cut: at a time in milliseconds, or at the newest restore point.

None also means the newest restore point, but with the newest metadata. Its later records can be
kept, and an archive without a restore point can be restored.
"""


@dataclass(slots=True, kw_only=True)
class Basis:
    """The restore point and the metadata on which a restore is based.

    `state` is the metadata for the new cluster, and `earlier` is the metadata of the restore point.
    `losses` describe the objects that could not be used.
    """

    state: ArchivedState
    restore_point: RestorePoint | None = None
    earlier: ArchivedState | None = None
    losses: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


async def restorable_restore_points(store: ObjectStore) -> list[RestorePointId]:
    """Return the restore points, the oldest first.

    Restore points from before `archive.claim=take` are left out, because a clone may have written
    them.
    """
    owner = await read_last_whole_link(store, notice=lambda _: None)
    taken_generation = 0 if owner is None else owner.taken_generation
    return [
        each for each in await list_restore_points(store) if each.generation >= taken_generation
    ]


async def listed_restore_points(store: ObjectStore, at: At) -> list[RestorePointId]:
    """Return the restore points up to `at`, the oldest first.

    Raises InvalidArgument if all are later.
    """
    restore_points = await restorable_restore_points(store)
    wanted = _up_to(restore_points, at)
    if restore_points and not wanted:
        raise InvalidArgument(_no_such_restore_point(restore_points, at))
    return wanted


def _up_to(restore_points: Sequence[RestorePointId], at: At) -> list[RestorePointId]:
    return restore_points_up_to(restore_points, at) if isinstance(at, int) else list(restore_points)


def _passed_over(restore_points: Sequence[RestorePointId], at: At) -> list[str]:
    """Return a notice if the last restore point before `at` is skipped for a wrong clock."""
    if not isinstance(at, int):
        return []
    by_clock = [each for each in restore_points if each.time_ms <= at]
    if not by_clock or by_clock[-1] in restore_points_up_to(restore_points, at):
        return []
    time = iso_time(by_clock[-1].time_ms)
    return [
        (
            f"the restore point {time} was passed over: an earlier restore point has a later time, "
            f"so a clock was wrong. To restore it anyway, give --at {time}"
        )
    ]


async def choose_basis(store: ObjectStore, at: At, reports: Sequence[Progress] = ()) -> Basis:
    """Choose the restore point and the metadata.

    `reports` must have been read before this call. Then each restore point that they name was
    written before the restore points are listed here, so one that is not listed is really missing.

    Raises InvalidArgument if the archive has no such restore point.
    """
    restore_points = await restorable_restore_points(store)
    wanted = _up_to(restore_points, at)
    losses = [] if isinstance(at, int) else _missing(restore_points, reports)
    found = await _newest_whole(store, wanted, losses)
    if at is None:
        basis = await _with_later_metadata(store, found)
    elif found is not None:
        basis = found
    elif losses:
        raise ObjectDamaged(f"{losses[0]}, and no older one is whole. Restore without --at")
    else:
        raise InvalidArgument(_no_such_restore_point(restore_points, at))
    if basis.restore_point is not None or basis.state.head.has_moments:
        basis.losses += (
            f"{loss}. The groups and deletions of that restore point are lost" for loss in losses
        )
    basis.notices += _passed_over(restore_points, at)
    return basis


def _missing(restore_points: Sequence[RestorePointId], reports: Sequence[Progress]) -> list[str]:
    """Return a loss if the newest restore point that a broker has reported is missing."""
    generation = max((report.generation for report in reports), default=0)
    reported = [
        report.moment
        for report in reports
        if report.moment is not None and report.moment.generation == generation
    ]
    newest = max(reported, default=None)
    if newest is None or (restore_points and restore_points[-1] >= newest):
        return []
    return [f"{newest.key} is missing"]


async def _newest_whole(
    store: ObjectStore, restore_points: Sequence[RestorePointId], losses: list[str]
) -> Basis | None:
    """Return the newest intact restore point. Add a line to `losses` for each newer one."""
    for restore_point_id in reversed(restore_points):
        try:
            restore_point = await read_restore_point(store, restore_point_id)
            state = await in_slices(decode_state(restore_point_id.key, restore_point.state))
        except (ObjectMissing, ObjectDamaged) as error:
            losses.append(str(error))
        else:
            return Basis(state=state, restore_point=restore_point, earlier=state)
    return None


async def _with_later_metadata(store: ObjectStore, found: Basis | None) -> Basis:
    """Replace the metadata of the restore point with the newest state, if that is newer."""
    losses: list[str] = []
    if found is None:
        state = await read_state(store, notice=losses.append)
        return Basis(state=state, losses=losses, notices=[NO_RESTORE_POINT])
    keys = await state_keys(store)
    newest = state_stamp(keys[0]) if keys else None
    own = found.state.head.stamp
    if newest is None or (newest.generation, newest.offset) <= (own.generation, own.offset):
        return found
    try:
        state = await read_state(store, notice=found.losses.append)
    except ObjectDamaged as error:
        found.losses.append(f"{error}. The metadata of the restore point is used")
        return found
    # Compare again: if the newest state is damaged, `read_state` has returned an older one.
    if (state.head.stamp.generation, state.head.stamp.offset) <= (own.generation, own.offset):
        return found
    # A release without restore points has run since, and has deleted objects that the restore point
    # needs.
    if not state.head.has_moments:
        return Basis(state=state, losses=found.losses, notices=[NO_RESTORE_POINT])
    found.state = state
    return found


def _no_such_restore_point(restore_points: Sequence[RestorePointId], at: At) -> str:
    if not restore_points or not isinstance(at, int):
        return (
            "the archive has no restore point: it is new, "
            "or not all brokers of its cluster were upgraded. Restore without --at"
        )
    oldest = f"The oldest is {iso_time(restore_points[0].time_ms)}; see --list"
    text = f"the archive has no restore point before {iso_time(at)}. {oldest}"
    return ". Note that ".join([text, *_passed_over(restore_points, at)])


def holder_notices(basis: Basis, reports: Sequence[Progress]) -> list[str]:
    """Say what has kept the cluster from recording a later restore point."""
    restore_point_id = None if basis.restore_point is None else basis.restore_point.id
    generation = basis.state.head.stamp.generation
    held = [
        report
        for report in reports
        if report.moment_holder
        and report.moment == restore_point_id
        and report.generation == generation
    ]
    if not held:
        return []
    newest = max(held, key=lambda report: report.written_ms)
    return [f"the next restore point was held back, because {newest.moment_holder}"]
