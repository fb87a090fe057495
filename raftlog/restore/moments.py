"""Chooses the moment of a restore, and the metadata that goes with it.

A restore uses the newest intact moment that is not after `--at`. A newer moment that is missing or
damaged counts as a loss. Without `--at`, the newest state replaces the metadata of the moment, so
that later topics, configs and ACLs are restored, too.

Each coroutine raises StoreError.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from raftlog.client.errors import InvalidArgument
from raftlog.core.archive.moments import Moment, MomentId, moments_up_to
from raftlog.core.archive.progress import Progress
from raftlog.core.archive.state import State, decode_state, state_stamp
from raftlog.environment import ObjectStore
from raftlog.errors import ObjectDamaged, ObjectMissing
from raftlog.slices import in_slices
from raftlog.storage.archive.archived_cluster import read_last_whole_link, read_state, state_keys
from raftlog.storage.archive.archived_moments import list_moments, read_moment
from raftlog.text.display import iso_time

LATEST: Final = "latest"
NO_MOMENT: Final = (
    "the archive has no restore point: it is new, "
    "or a broker of an earlier release or of Apache Kafka "
    "was in its cluster. Groups may be ahead of "
    "their programs' output, and purged input may have no output. "
    "Reset the groups to before `complete until`"
)

At: TypeAlias = int | Literal["latest"] | None
"""Where all partitions are cut: at a time in milliseconds, or at the newest moment.

None means that they are not cut: the restore has the newest moment and all later records.
"""


@dataclass(slots=True, kw_only=True)
class Basis:
    """The moment and the metadata on which a restore is based.

    `state` is the metadata for the new cluster, and `earlier` is the metadata of the moment.
    `losses` describe the objects that could not be used.
    """

    state: State
    moment: Moment | None = None
    earlier: State | None = None
    losses: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


async def restorable_moments(store: ObjectStore) -> list[MomentId]:
    """Return the moments, the oldest first.

    Moments from before `archive.claim=take` are left out, because a clone may have written them.
    """
    owner = await read_last_whole_link(store, notice=lambda _: None)
    taken_generation = 0 if owner is None else owner.taken_generation
    return [each for each in await list_moments(store) if each.generation >= taken_generation]


async def listed_moments(store: ObjectStore, at: At) -> list[MomentId]:
    """Return the moments up to `at`, the oldest first. Raises InvalidArgument if all are later."""
    moments = await restorable_moments(store)
    wanted = _up_to(moments, at)
    if moments and not wanted:
        raise InvalidArgument(_no_such_moment(moments, at))
    return wanted


def _up_to(moments: Sequence[MomentId], at: At) -> list[MomentId]:
    return moments_up_to(moments, at) if isinstance(at, int) else list(moments)


def _passed_over(moments: Sequence[MomentId], at: At) -> list[str]:
    """Return a notice if the last moment before `at` is skipped because a clock was wrong."""
    if not isinstance(at, int):
        return []
    by_clock = [each for each in moments if each.time_ms <= at]
    if not by_clock or by_clock[-1] in moments_up_to(moments, at):
        return []
    time = iso_time(by_clock[-1].time_ms)
    return [
        (
            f"the restore point {time} was passed over: an earlier restore point has a later time, "
            f"so a clock was wrong. To restore it anyway, give --at {time}"
        )
    ]


async def choose_basis(store: ObjectStore, at: At, reports: Sequence[Progress] = ()) -> Basis:
    """Choose the moment and the metadata.

    `reports` must have been read before this call. Then each moment that they name was written
    before the moments are listed here, so one that is not listed is really missing.

    Raises InvalidArgument if the archive has no such moment.
    """
    moments = await restorable_moments(store)
    wanted = _up_to(moments, at)
    losses = [] if isinstance(at, int) else _missing(moments, reports)
    found = await _newest_whole(store, wanted, losses)
    if at is None:
        basis = await _with_later_metadata(store, found)
    elif found is not None:
        basis = found
    elif losses:
        raise ObjectDamaged(f"{losses[0]}, and no older one is whole. Restore without --at")
    else:
        raise InvalidArgument(_no_such_moment(moments, at))
    if basis.moment is not None or basis.state.head.has_moments:
        basis.losses += (
            f"{loss}. The groups and deletions of that restore point are lost" for loss in losses
        )
    basis.notices += _passed_over(moments, at)
    return basis


def _missing(moments: Sequence[MomentId], reports: Sequence[Progress]) -> list[str]:
    """Return a loss if the newest moment that a broker has reported is not in the archive."""
    generation = max((report.generation for report in reports), default=0)
    reported = [
        report.moment
        for report in reports
        if report.moment is not None and report.moment.generation == generation
    ]
    newest = max(reported, default=None)
    if newest is None or (moments and moments[-1] >= newest):
        return []
    return [f"{newest.key} is missing"]


async def _newest_whole(
    store: ObjectStore, moments: Sequence[MomentId], losses: list[str]
) -> Basis | None:
    """Return the newest intact moment. Add a line to `losses` for each newer one."""
    for moment_id in reversed(moments):
        try:
            moment = await read_moment(store, moment_id)
            state = await in_slices(decode_state(moment_id.key, moment.state))
        except (ObjectMissing, ObjectDamaged) as error:
            losses.append(str(error))
        else:
            return Basis(state=state, moment=moment, earlier=state)
    return None


async def _with_later_metadata(store: ObjectStore, found: Basis | None) -> Basis:
    """Replace the metadata of the moment with the newest state, if that is newer."""
    losses: list[str] = []
    if found is None:
        state = await read_state(store, notice=losses.append)
        return Basis(state=state, losses=losses, notices=[NO_MOMENT])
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
    # A release without moments has run since, and has deleted objects that the moment needs.
    if not state.head.has_moments:
        return Basis(state=state, losses=found.losses, notices=[NO_MOMENT])
    found.state = state
    return found


def _no_such_moment(moments: Sequence[MomentId], at: At) -> str:
    if not moments or not isinstance(at, int):
        return (
            "the archive has no restore point: it is new, "
            "or not all brokers of its cluster were upgraded. Restore without --at"
        )
    oldest = f"The oldest is {iso_time(moments[0].time_ms)}; see --list"
    text = f"the archive has no restore point before {iso_time(at)}. {oldest}"
    return ". Note that ".join([text, *_passed_over(moments, at)])


def holder_notices(basis: Basis, reports: Sequence[Progress]) -> list[str]:
    """Say what has kept the cluster from recording a later moment."""
    moment_id = None if basis.moment is None else basis.moment.id
    generation = basis.state.head.stamp.generation
    held = [
        report
        for report in reports
        if report.moment_holder and report.moment == moment_id and report.generation == generation
    ]
    if not held:
        return []
    newest = max(held, key=lambda report: report.written_ms)
    return [f"the next restore point was held back, because {newest.moment_holder}"]
