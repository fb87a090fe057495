"""The in-memory state of a running mirror's topics and partitions.

Two threads share this state. The copier owns a partition while `is_copied` is True, and the
surveyor owns it otherwise. Only its owner changes its position. The caller's thread only reads.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.clients.connection.errors import ClientError, Transient
from raftlog.pipelines.job_state.positions import (
    Backlog,
    Continue,
    Loss,
    Position,
    Source,
    Timer,
    check,
)
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.retries import Retries

from .losses import Reason, Stop
from .source import Bounds, SourceTopic
from .target import LastRecord, Overtaken

CLOCK_SKEW_MS_MAX: Final = 60_000  # Between the machines that run a mirror in turn.
LONG_AGO_MS: Final = 1

# For each mirrored partition of the source: its partition on the target, and the end there.
type Ends = Mapping[TopicPartition, tuple[TopicPartition, Offset]]


def wall_ms() -> int:
    return int(time.time() * 1000)


def believed_ms(time_ms: int) -> int:
    """Return a time at which the mirror was complete. A time in the future proves nothing."""
    return time_ms if time_ms <= wall_ms() + CLOCK_SKEW_MS_MAX else LONG_AGO_MS


class State(Enum):
    """The states of a topic, in their order. To copy it again, the mirror makes a new topic."""

    COPYING = auto()
    STOPPING = auto()  # This mirror has found a loss, and must store it at once.
    STORING = auto()  # The target does not show the stop yet, so each survey stores it.
    STOPPED = auto()  # The target has the stop. This lasts until it is cleared there.
    DROPPED = auto()  # The topic is promoted, refused, replaced, or gone from the source.


@dataclass(eq=False)
class MirroredTopic:
    """One topic of the source. The state is replaced if either cluster recreates the topic."""

    # Only the surveyor writes these.
    source: SourceTopic
    target_name: TopicName
    target_identity: object
    # When the mirror began, or last had all records. The tombstones of the records that it has
    # copied were not cleaned before that.
    caught_up_ms: int
    stored_ms: int | None  # The target's copy of `caught_up_ms`. None until the mirror has begun.
    partitions: list[MirroredPartition] = field(default_factory=list)
    accepted: Stop | None = None  # The target has this stop, and this mirror copies past its loss.
    # By partition, the deleted offsets that the user has given up.
    given_up: Mapping[int, range] = field(default_factory=dict)
    # An accepted loss of tombstones is about all partitions, until its stop is cleared.
    accepted_tombstones: Stop | None = None
    warning: str | None = None
    follows_retention: bool = False  # The target has the retention of the source.

    # The surveyor writes these too. The copier writes them only through `stop_at`.
    state: State = State.COPYING
    stop: Stop | None = None

    @property
    def is_active(self) -> bool:
        return self.state is State.COPYING

    def stop_at(self, stop: Stop) -> None:
        """Stop copying. A diverged log replaces a lesser reason, which could be accepted."""
        has_diverged = self.stop is not None and self.stop.reason is Reason.DIVERGED
        if self.is_active or (stop.reason is Reason.DIVERGED and not has_diverged):
            self.stop = stop
            self.state = State.STOPPING

    def add_partitions(self) -> None:
        new = self.source.partitions[len(self.partitions) :]
        self.partitions = [*self.partitions, *(MirroredPartition(key, self) for key in new)]


@dataclass(eq=False)
class MirroredPartition:
    """One partition of the source."""

    key: TopicPartition
    topic: MirroredTopic

    # The surveyor sets this, and the copier clears it. Each does so after its other changes.
    is_copied: bool = False  # True while the copier is copying it.

    # Only the owner writes these.
    offset: Offset | None = None  # The target has all committed records below it.
    has_records: bool = False  # The target has at least one.
    # The copier reads this record again first, to prove that the source still has the same log.
    unconfirmed: LastRecord | None = None
    is_last_seen: bool = False  # True once the source has returned `unconfirmed`.
    last_timestamp_ms: int = -1  # The time of the last copied record.
    failure: Problem | None = None
    retry_s: float = 0.0  # The monotonic time of the next attempt.
    retries: Retries = field(default_factory=Retries)

    # Only the surveyor writes these, and only while it is the owner.
    # The source no longer has the offsets below this one, and the target is to skip them.
    skip_offset: Offset = 0
    first_offset: Offset = 0  # The start of the source when the mirror began.
    is_first_copy: bool = False  # True if the mirror began in this run.
    short_s: float | None = None  # Since when the source has ended before the target.

    # Only the surveyor writes these, also while the copier is the owner.
    is_target_short: bool = False  # The target has lost records, so `offset` must be read again.
    deleted_offset: Offset = 0  # The target has deleted the records below it.
    target_start: Offset = 0  # Where the target began at the last look, in its own offsets.
    bounds: Bounds | None = None  # On the source, if the last request for them has succeeded.
    goal_offset: Offset | None = None  # The end of the committed records, when first seen.
    # The source's last stable offset, and the time in ms at which it was read. That time becomes
    # `complete_ms` when the position reaches that offset.
    next_mark: tuple[Offset, int] | None = None
    complete_ms: int | None = None  # The target has all that was committed at this time.

    def check(self, *, now_ms: int = 0, **facts: Any) -> Continue | Loss:
        """Check a position that has unread records, with some further fields of `Source`."""
        offset = self.offset or 0
        caught_up_ms = max(self.topic.caught_up_ms, self.complete_ms or 0)
        position = Position(offset, last=self.unconfirmed, caught_up_ms=caught_up_ms)
        source = Source(self.key, range(offset + 1), retention=self.topic.source.retention, **facts)
        # A TRUNCATE that the mirror has not seen is later than the time when it had all records.
        cut = Timer(self.topic.source.cut_period_ms, caught_up_ms)
        return check(position, source._replace(timers=(cut,)), now_ms=now_ms)

    def divergence(self, last: LastRecord | None) -> Incident:
        """Identify the loss if the source lacks the last copied record, which may be unknown."""
        position = last or (self.offset, self.last_timestamp_ms)
        return Incident(event_of("diverged", self.topic.source.origin, self.key, position))

    def fail(self, error: ClientError, cluster: str | None) -> None:
        """Give the partition back to the surveyor, which reads its position after a backoff.

        `cluster` is "source" or "target", or None if the message already names the cluster.
        """
        if not isinstance(error, Overtaken):
            self.failure = self._failure_of(error, cluster)
        # The other partitions continue, so this one waits even for the end of a lasting error.
        self.retry_s = time.monotonic() + (self.retries.pause_after(Transient(str(error))) or 0)
        self.is_copied = False

    def _failure_of(self, error: ClientError, cluster: str | None) -> Problem:
        found = failure_of(error)
        if cluster is None:
            return found
        topic = self.key.topic if cluster == "source" else self.topic.target_name
        figures: dict[str, int | str] = {"side": cluster, "topic": topic, **found.figures}
        return Problem(found.code, detail=f"{cluster}: {self.key}: {error}", figures=figures)

    def backlog(self) -> Backlog | None:
        """Return what is not copied, including open transactions, or None if that is unknown."""
        bounds = self.bounds
        offset = self.offset
        if bounds is None or offset is None:
            return None
        offset = max(offset, bounds.start)
        held_at = bounds.stable_end if bounds.stable_end <= offset < bounds.end else None
        return Backlog(max(bounds.end - offset, 0), held_at=held_at)

    def note_last_timestamp(self, time_ms: int) -> None:
        """Take the time of the last copied record. One in the future would hide any lag."""
        self.last_timestamp_ms = time_ms if time_ms <= wall_ms() else -1

    def succeed(self) -> None:
        self.failure = None
        self.retries.note_progress()

    def observe(self, bounds: Bounds, *, time_ms: int) -> None:
        """Take the source's offsets. `time_ms` is from before they were requested."""
        self.bounds = bounds
        if self.goal_offset is None:
            self.goal_offset = bounds.stable_end
        self._reach_mark()
        self.next_mark = self.next_mark or (bounds.stable_end, time_ms)
        self._reach_mark()

    def _reach_mark(self) -> None:
        if self.next_mark is not None and self.has_reached(self.next_mark[0]):
            _, self.complete_ms = self.next_mark
            self.next_mark = None

    def has_reached(self, offset: Offset | None) -> bool:
        """True if the target is known to have the source's records below this offset."""
        if self.offset is None or offset is None or self.unconfirmed is not None:
            return False
        return self.offset >= offset and not self.is_target_short
