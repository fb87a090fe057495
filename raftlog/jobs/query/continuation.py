"""PURE: decides whether a start may continue into the rows that its target has already."""

from __future__ import annotations

from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.text.shell import shell_command

from .options import Options, group_of
from .position import Position


def position_to_continue(
    options: Options, stored: Position | None, fingerprint: str, last_step: int | None
) -> Position | None:
    """Return the position, or None to begin at the start of the source. Raises PossibleLoss.

    `last_step` has written the target's newest row. It is None if the target is empty.
    """
    target = options.target
    assert target is not None
    is_same = stored is not None and stored.facts.fingerprint == fingerprint
    if last_step is None:
        # If the query has written rows, they were deleted with the topic.
        return stored if stored is not None and is_same and not stored.facts.step else None
    advice = new_target_advice(target)
    if stored is not None and not is_same:
        raise PossibleLoss(
            f"{target} has the rows of another query, or of other --window, --key or "
            f"--types. {advice}"
        )
    if stored is None and not options.accepts_loss:
        if not last_step:  # The name may be a slip, so do not advise to delete the topic.
            advice = "Choose another target"
        again = "" if options.window_ms else ", and skips the rows that it has"
        raise PossibleLoss(
            f"{target} has had records, but the group {group_of(target)} has no offsets of this "
            "query: they have expired or were reset, the source was deleted and created again, "
            f"or another program has written those records. {advice}. If this query has "
            f"written them, --accept-loss reads the source again from its start{again}. If a "
            "mirror is bringing the source back, restart the query after the promotion instead"
        )
    return stored


def new_target_advice(target: str) -> str:
    delete = shell_command("raftlog", "topics", "delete", target)
    return f"Choose another target, or give up its rows with `{delete}`"
