"""The reasons for which a mirror stops a topic, each with the way to continue.

The target stores a stop as the text `1 REASON PARTITION PROBLEM`, where 1 is the version.
A mirror appends ` (partitions 0 3)` if several have diverged, and then ` (loss ID)`. Earlier
releases read both as a part of the problem.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import Final

from raftlog.base.ids import TopicName, TopicPartition
from raftlog.base.text.shell import shell_command, with_options
from raftlog.pipelines.job_state.owners import STORED_STOP
from raftlog.pipelines.jobs.runtime.consent import ID, Consent, Incident, event_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

LISTED_MAX: Final = 50  # A longer list of partitions would leave no room for advice in a status.
WITH_PARTITIONS: Final = re.compile(r"(.*) \(partitions((?: [0-9]{1,10})+)\)", re.DOTALL)
WITH_ID: Final = re.compile(rf"(.*) \(loss {ID.pattern}\)", re.DOTALL)


class Reason(StrEnum):
    DELETED = "deleted"  # The source has deleted records that were not copied.
    TOMBSTONES = "tombstones"  # Compaction may have removed tombstones that were not copied.
    DIVERGED = "diverged"  # The source has other records at offsets that were copied.
    RESTORED = "restored"  # The target was restored with records from after its positions.
    UNKNOWN = "unknown"  # A later release, or a person, has stored the stop.


class Stop(PossibleLoss):
    """Why a topic is not copied any further. `partition` is the one that has shown it."""

    def __init__(
        self, reason: Reason, partition: int, problem: str, found: Incident | None = None
    ) -> None:
        super().__init__(problem)
        self.reason = reason
        self.partition = partition
        self.partitions = [partition]  # All that are known to have diverged.
        self.found = found  # How the mirror that has found the loss has identified it.

    def doubt(self, source: TopicName) -> Incident:
        incident = self.found or Incident(event_of(source, self.encode()))
        return incident._replace(may_grow=self.reason is Reason.DELETED)

    def with_partitions(self, source: TopicName, others: Sequence[int]) -> Stop:
        """Return a stop that is also about other partitions. It needs its own acceptance."""
        partitions = sorted({*self.partitions, *others})
        if partitions == self.partitions:
            return self
        incident = Incident(event_of(self.doubt(source).event, partitions))
        stop = Stop(self.reason, self.partition, str(self), incident)
        stop.partitions = partitions
        return stop

    def encode(self) -> str:
        suffix = f" (loss {self.found.id})" if self.found else ""
        if len(self.partitions) > 1:
            suffix = f" (partitions {' '.join(map(str, self.partitions))}){suffix}"
        return f"1 {self.reason} {self.partition} {self}{suffix}"

    @classmethod
    def parse(cls, text: str | None) -> Stop | None:
        """Return None for an empty text. Any other text is a stop."""
        if not text:
            return None
        if found := STORED_STOP.fullmatch(text):
            parts = WITH_ID.fullmatch(found[3])
            incident = Incident(parts[2], int(parts[3])) if parts else None
            problem = parts[1] if parts else found[3]
            listed = WITH_PARTITIONS.fullmatch(problem)
            stop = cls(Reason(found[1]), int(found[2]), listed[1] if listed else problem, incident)
            if listed:
                stop.partitions = list(map(int, listed[2].split()))
            return stop
        return cls(Reason.UNKNOWN, 0, f"the target has a stop of an unknown kind: {text}")

    def can_be_accepted(self, *, keeps_offsets: bool) -> bool:
        """A mirror topic can't repeat records, because it can't use an offset twice."""
        if self.reason is Reason.DIVERGED:
            return not keeps_offsets
        return self.reason is not Reason.UNKNOWN

    def explain(
        self,
        consent: Consent,
        *,
        source: TopicName,
        target: TopicName,
        keeps_offsets: bool,
        repeated: Sequence[int] = (),
    ) -> str:
        """Return the problem and the advice. With new offsets, other sites may share `target`."""
        if self.reason is Reason.UNKNOWN:
            return f"{source}: {self}. Use the release of raftlog that has stored it"
        if not self.can_be_accepted(keeps_offsets=keeps_offsets):
            return f"{self}. {target} can't continue at the same offsets. {new_copy(target)}"
        if self.reason is Reason.DELETED:
            return f"{self}. To continue without them, {accepting(consent, source)}"
        if self.reason is Reason.TOMBSTONES:
            other_way = f". {new_copy(target)}" if keeps_offsets else ""
            return f"{self}. To keep such keys, {accepting(consent, source)}{other_way}"
        text = str(self)
        if self.reason is Reason.DIVERGED and len(repeated) > 1:
            numbers = ", ".join(map(str, repeated[:LISTED_MAX]))
            if len(repeated) > LISTED_MAX:
                numbers += f" and {len(repeated) - LISTED_MAX:,} more"
            text += f". The partitions {numbers} must be copied again"
        return f"{text}. To continue, and repeat records, {accepting(consent, source)}"


def accepting(consent: Consent, name: TopicName) -> str:
    """Return the advice that accepts the loss of a topic, and none that was not shown."""
    if consent.decisions.job:
        return f"run {consent.command_for('accept-loss')}"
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
