"""The reasons for which a mirror stops a topic, each with the way to continue."""

from __future__ import annotations

from typing import Final

from raftlog.ids import Offset, TopicName
from raftlog.jobs.work import PossibleLoss
from raftlog.text.display import duration_text, offsets_text
from raftlog.text.shell import shell_command, with_options

from .topics import LONG_AGO_MS, MirroredPartition

ACCEPT: Final = "run the same mirror once, with all its options plus --accept-loss --until-end"


class MissedTombstones(PossibleLoss):
    """The one loss whose evidence can vanish, if the source's configs change afterwards."""


def new_copy(name: TopicName) -> str:
    """Return the advice for a topic of the target that can't be continued."""
    # Without a cluster, the command would go to the default one, which is often the source.
    words = with_options([name], "--profile", "TARGET")
    delete = shell_command("raftlog", "topics", "delete", *words)
    return (
        "For a new copy, choose another name with --as or --prefix, "
        f"or give up the target's records with `{delete}`"
    )


def deleted_records(partition: MirroredPartition, *, offset: Offset, start: Offset) -> PossibleLoss:
    return PossibleLoss(
        f"{partition.key}: the source has deleted the offsets {offsets_text(offset, start)} before "
        f"they were copied. To continue without them, {ACCEPT}"
    )


def other_log(partition: MirroredPartition, problem: str) -> PossibleLoss:
    """Return the error for a source whose log has diverged from the target's.

    Accepting this loss skips records, because the target can't use an offset a second time.
    """
    return PossibleLoss(
        f"{partition.key}: the source {problem}, so it has lost records or was restored. "
        f"{new_copy(partition.topic.target_name)}. To keep them, and skip the source's new records "
        f"up to the target's position, wait until the source has passed it, and {ACCEPT}"
    )


def missed_tombstones(partition: MirroredPartition, *, behind_ms: int) -> PossibleLoss:
    if partition.topic.caught_up_ms == LONG_AGO_MS:
        lag = "the mirror has been behind, or a clock has been wrong, by"
    else:
        lag = f"the mirror is {duration_text(behind_ms / 1000)} behind, which is"
    return MissedTombstones(
        f"{partition.key}: {lag} more "
        "than the source's delete.retention.ms, and compaction has removed records meanwhile. Keys "
        f"that were deleted could stay on the target. {new_copy(partition.topic.target_name)}. "
        f"To keep such keys, {ACCEPT}"
    )
