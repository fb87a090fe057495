"""The reasons for which a mirror stops a topic, each with the way to continue.

The target stores a stop as the text `1 REASON PARTITION PROBLEM`, where 1 is the version.
"""

from __future__ import annotations

from enum import StrEnum

from raftlog.ids import TopicName, TopicPartition
from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.pipeline.owners import STORED_STOP
from raftlog.text.shell import shell_command, with_options


class Reason(StrEnum):
    DELETED = "deleted"  # The source has deleted records that were not copied.
    TOMBSTONES = "tombstones"  # Compaction may have removed tombstones that were not copied.
    DIVERGED = "diverged"  # The source has other records at offsets that were copied.
    RESTORED = "restored"  # The target was restored with records from after its positions.
    UNKNOWN = "unknown"  # A later release, or a person, has stored the stop.


class Stop(PossibleLoss):
    """Why a topic is not copied any further. `partition` is the one that has shown it."""

    def __init__(self, reason: Reason, partition: int, problem: str) -> None:
        super().__init__(problem)
        self.reason = reason
        self.partition = partition

    def encode(self) -> str:
        return f"1 {self.reason} {self.partition} {self}"

    @classmethod
    def parse(cls, text: str | None) -> Stop | None:
        """Return None for an empty text. Any other text is a stop."""
        if not text:
            return None
        if found := STORED_STOP.fullmatch(text):
            return cls(Reason(found[1]), int(found[2]), found[3])
        return cls(Reason.UNKNOWN, 0, f"the target has a stop of an unknown kind: {text}")

    def can_be_accepted(self, *, keeps_offsets: bool) -> bool:
        """A mirror topic can't repeat records, because it can't use an offset twice."""
        if self.reason is Reason.DIVERGED:
            return not keeps_offsets
        return self.reason is not Reason.UNKNOWN

    def explain(self, *, source: TopicName, target: TopicName, keeps_offsets: bool) -> str:
        """Return the problem and the advice. With new offsets, other sites may share `target`."""
        if self.reason is Reason.UNKNOWN:
            return f"{source}: {self}. Use the release of raftlog that has stored it"
        if not self.can_be_accepted(keeps_offsets=keeps_offsets):
            return f"{self}. {target} can't continue at the same offsets. {new_copy(target)}"
        if self.reason is Reason.DELETED:
            return f"{self}. To continue without them, {accepting(source)}"
        if self.reason is Reason.TOMBSTONES:
            other_way = f". {new_copy(target)}" if keeps_offsets else ""
            return f"{self}. To keep such keys, {accepting(source)}{other_way}"
        return f"{self}. To continue, and repeat records, {accepting(source)}"


def accepting(name: TopicName) -> str:
    """Return the advice that accepts the loss of one topic of the source, and of no other."""
    return f"run the mirror once for only {name}, with its options plus --accept-loss --until-end"


def new_copy(name: TopicName) -> str:
    """Return the advice for a topic of the target that can't be continued."""
    # Without a cluster, the command would go to the default one, which is often the source.
    words = with_options([name], "--profile", "TARGET")
    delete = shell_command("raftlog", "topics", "delete", *words)
    return (
        "For a new copy, choose another name with --as or --prefix, "
        f"or give up the target's records with `{delete}`"
    )


def diverged(key: TopicPartition, problem: str) -> Stop:
    text = f"{key}: the source {problem}, so it has lost records or was restored"
    return Stop(Reason.DIVERGED, key.partition, text)
