"""PURE: decides the health of a group that belongs to no job, from its members and its offsets."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from raftlog.base.protocol.work_report import GroupWork

from .kinds import properties_of
from .margins import NIGHTLY_PAUSE_MS_MAX
from .problems import Cause, Problem

# Offsets can't tell a consumer that hangs from one that commits rarely. So a pause is first only
# unknown, and a warning when it is longer than usual checkpoints and file rotations.
NO_COMMITS_S: Final = 60.0
STILL_S: Final = 20 * 60.0


class GroupVerdict(NamedTuple):
    state: str
    health: Literal["good", "idle", "unknown", "warning"]
    problem: Problem | None = None


def planned_pause_s(reports: Iterable[GroupWork]) -> float | None:
    """Return how long ago the last worker of a queue has ended, if it did so on purpose."""
    # A former leader still remembers an earlier end, so only the latest one counts.
    ends = [
        (each.left_ago_ms, each.is_planned_end) for each in reports if each.left_ago_ms is not None
    ]
    ago_ms, is_planned = min(ends, default=(0, False))
    return ago_ms / 1000 if is_planned else None


def group_verdict(
    kind: str,
    *,
    has_members: bool,
    lag: int | None,
    partition_count: int,
    still_s: float,
    waited_s: float | None = None,
    has_ended: bool = False,
    is_unknown: bool = False,
) -> GroupVerdict:
    """`still_s` is how long the group has lagged at one offset.

    `waited_s` is the age of the next record of a consumer group without members, if it is known.
    `has_ended` is True if its members have left on purpose. `is_unknown` is True if the doctor has
    lately found waiting records, and no sign of progress.
    """
    is_unknown = lag is None or (is_unknown and lag > 0)
    # The last offset of each partition may be a transaction's marker.
    is_behind = lag is not None and lag > partition_count
    if kind not in ("consumer", "queue"):  # The others have no members while they run.
        may_be_down = properties_of(kind).reads_topics and (is_behind or is_unknown)
        return GroupVerdict("no report", "unknown" if may_be_down else "idle")

    if not has_members:
        state = "no workers" if kind == "queue" else "no consumers"
        if lag is None:
            return GroupVerdict(state, "unknown")
        if not is_behind:
            return GroupVerdict(state, "idle")
        if has_ended:
            return GroupVerdict("ended", "idle")
        if waited_s is None:  # For a queue, the doctor's finding says when its jobs are late.
            return GroupVerdict(state, "unknown")
        # A consumer does not say why it leaves, so it may run on a schedule.
        if 1000 * waited_s <= NIGHTLY_PAUSE_MS_MAX:
            return GroupVerdict(state, "idle")
        return GroupVerdict(state, "warning", Problem(Cause.NO_CONSUMER, figures={"records": lag}))

    if kind == "consumer" and still_s > STILL_S:
        problem = Problem(Cause.NO_COMMITS, figures={"waited_s": round(still_s)})
        return GroupVerdict("no commits", "warning", problem)
    if kind == "consumer" and still_s > NO_COMMITS_S:
        return GroupVerdict("no commits", "unknown")
    return GroupVerdict("running", "unknown" if is_unknown else "good")
