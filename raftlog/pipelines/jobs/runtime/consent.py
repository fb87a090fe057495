"""PURE: decides whether a person has accepted a loss or a change. All kinds of jobs ask here.

An id is `EVENT-SIZE`. The event is a hash of facts that stay the same while the job waits, and that
differ once it has continued, such as a topic's id and the stored position with its last records.
An id accepts its event up to its size. So it never accepts a later loss, or a larger one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raftlog.base.text.shell import shell_command
from raftlog.pipelines.job_state.positions import Loss, Reason
from raftlog.pipelines.job_state.questions import Question

from .work import Decisions, PossibleLoss, PossiblyTruncated

ID: Final = re.compile(r"([0-9a-f]{16})-([0-9]{1,24})")
NAMED_MAX: Final = 3  # A stop describes this many partitions, and counts the others.
# A busy topic loses more between each stop and its answer. So the stop for a loss that has outgrown
# its acceptance also asks for this multiple of the growth.
GROWTH_FACTOR: Final = 2


class Incident(NamedTuple):
    """A loss or a change that needs a person's consent."""

    event: str
    size: int = 0  # How much is lost, usually in offsets.
    question: Question = "loss"
    may_grow: bool = False  # True if retention enlarges it while the job waits.

    @property
    def id(self) -> str:
        return f"{self.event}-{self.size}"


def event_of(*facts: object) -> str:
    """Return a hash that is the same in each process. The order within mappings does not count."""
    plain = msgspec.to_builtins(facts, str_keys=True, enc_hook=int)  # NumPy has its own integers.
    return hashlib.sha256(msgspec.json.encode(plain, order="sorted")).hexdigest()[:16]


def incident_of[K](losses: Mapping[K, Loss], offsets: Mapping[K, int], *facts: object) -> Incident:
    """Return one incident for the losses of all partitions of a reader that is at `offsets`."""
    # The exact reason is left out, because new records turn a short log into a replaced one.
    replaced = {key for key, loss in losses.items() if loss.reason is not Reason.DELETED}
    size = 0
    for key, loss in losses.items():
        skipped = loss.resume_offset - offsets.get(key, 0)
        size += max(-skipped if key in replaced else skipped, 0)
    begun = {str(key): offset for key, offset in offsets.items() if offset}
    event = event_of(sorted(map(str, replaced)), begun, *facts)
    return Incident(event, size, may_grow=len(replaced) < len(losses))


def summary_of(problems: Sequence[str]) -> str:
    """Join the problems of partitions into a text that leaves room for advice in a status."""
    text = "; ".join(problems[:NAMED_MAX])
    if len(problems) > NAMED_MAX:
        text += f"; {len(problems):,} partitions in all have such a loss"
    return text


def stop_at(losses: Sequence[Loss], advice: str) -> PossibleLoss:
    """Return the error that stops a job. It is first retried if the broker may be stale."""
    kind = PossiblyTruncated if all(loss.may_be_stale for loss in losses) else PossibleLoss
    return kind(f"{summary_of([loss.problem for loss in losses])}. {advice}")


@dataclass(frozen=True, kw_only=True)
class Consent:
    """The base of each job's options. The first two fields accept every loss or change."""

    accepts_loss: bool = False
    accepts_change: bool = False
    decisions: Decisions = field(default_factory=Decisions)

    def accepts(self, incident: Incident) -> bool:
        if self.accepts_loss if incident.question == "loss" else self.accepts_change:
            return True
        size = self._accepted_size(incident)
        return size is not None and incident.size <= size

    def require(self, incident: Incident, error: PossibleLoss) -> None:
        """Raise the error unless the incident is accepted."""
        if not self.accepts(incident):
            raise self.with_id(incident, error)

    def with_id[E: PossibleLoss](self, incident: Incident, error: E) -> E:
        """Return the error, which now has the id that a request needs to get past it."""
        if self.decisions.job is None:
            return error
        size = self._accepted_size(incident)
        if incident.may_grow and size is not None and incident.size > size:
            size_max = incident.size + GROWTH_FACTOR * (incident.size - size)
            error.args = (
                f"{error}. This loss has grown to {incident.size:,} offsets since it was shown. "
                f"It may grow further, so accepting it now gives up at most {size_max:,}",
            )
            incident = incident._replace(size=size_max)
        error.figures = {**error.figures, incident.question: incident.id}
        return error

    def _accepted_size(self, incident: Incident) -> int | None:
        found = filter(None, map(ID.fullmatch, self.decisions.accepted_ids))
        return max((int(each[2]) for each in found if each[1] == incident.event), default=None)

    def command_for(self, action: str) -> str:
        """Return what the user types for an action such as "accept-loss"."""
        job = self.decisions.job
        option = f"--{action}"
        if job is None:
            return option
        return f"`{shell_command('raftlog', 'jobs', 'resume', job, option)}`"

    def restart_advice(self, of_plain_command: str) -> str:
        """Return the advice to restart a job, or the given advice if this is a plain command."""
        job = self.decisions.job
        if job is None:
            return of_plain_command
        return f"run `{shell_command('raftlog', 'jobs', 'restart', job)}`"
