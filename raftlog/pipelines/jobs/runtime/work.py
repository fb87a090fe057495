"""The interface between the job runtime and a long-running tool, such as a mirror or a sink."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftlog.clients.connection.errors import ClientError, Transient
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.links import Destination as Destination
from raftlog.pipelines.job_state.links import Difference as Difference
from raftlog.pipelines.job_state.links import Link as Link
from raftlog.pipelines.job_state.problems import Cause, Form, Problem, details_in, differences_in
from raftlog.pipelines.job_state.traffic import Traffic


class PossibleLoss(ClientError):
    """Continuing could lose or repeat records. The message has the reason, and what to do."""

    figures: Mapping[str, int | str] = {}  # Such as the ids that accept it. See consent.py.

    def as_problem(self, subject: str = "") -> Problem:
        return Problem(Cause.POSSIBLE_LOSS, subject, str(self), self.figures)


class Obstacle(PossibleLoss):
    """The work can't pass this point without a loss, but trying again is safe.

    It ends a plain command. There is nothing to decide, so a runner retries it as a lasting error.
    """


class PossiblyStale(Transient):
    """An error that a broker with stale metadata may have caused. If it lasts, it is real."""


class PossiblyTruncated(PossiblyStale, PossibleLoss):
    """The source seems to be behind a position. That is a loss unless the broker is stale."""


class Fenced(ClientError):
    """Another instance has taken over the work, so this one ends."""


class MissingSource(ClientError):
    """A check can't continue without these topics or patterns. Another job may create them."""

    def __init__(self, message: str, topics: Sequence[str]) -> None:
        super().__init__(message)
        self.topics = topics


class Stopped(Exception):
    """The caller has asked the work to stop."""


@dataclass(frozen=True, kw_only=True)
class WorkReport:
    """How the work is doing. A value that is None is not known, which is not the same as zero."""

    copied_count: int = 0  # The records that this attempt has delivered.
    lag_records: int | None = None
    lag_s: float | None = None  # All that the source had this long ago is delivered.
    moment_age_s: float | None = None  # A mirror has copied the groups as they were this long ago.
    # How long it takes until the source's retention may delete records that are not delivered.
    retention_left_s: float | None = None
    # The retention.ms of the few topics that the source of a mirror keeps for the shortest time.
    retentions_ms: tuple[tuple[str, int], ...] = ()
    # The WAL that the slot of a capture keeps on the database's disk.
    retained_wal_bytes: int | None = None
    is_idle: bool = False  # True if it holds back the lagging records on purpose, to commit later.
    is_checking: bool = False  # True if a part is not checked yet, although another one advances.
    failure: Problem | None = None  # What is failing at the moment. It is retried.
    # Each report has all that hold now. The work finds them again after a restart. The subject of
    # a POSSIBLE_LOSS is the source that has stopped, if the others continue.
    problems: tuple[Problem, ...] = ()
    notes: tuple[str, ...] = ()  # What is worth knowing, but needs no action.
    logged: tuple[str, ...] = ()  # The warnings of its log. See logged.py.
    computes: str | None = None  # What a view computes after a change.
    links: tuple[Link, ...] = ()  # Also those of parts that have stopped.
    staged_count: int = 0  # It grows with the work for one large commit, such as staged records.
    staging_sources: tuple[str, ...] | None = None  # The sources of that commit. None means all.
    # These explain why a position does not move. A busy source waits for its turn, or for a large
    # commit, so the job's health is unknown. An ended one has only records that nobody needs.
    busy_sources: tuple[str, ...] = ()
    ended_sources: tuple[str, ...] = ()
    # It has not counted the bad records from these yet, so those of the last status stay open.
    uncounted_sources: tuple[str, ...] = ()
    repaired_count: int | None = None  # Set from the end of a requested repair on.
    traffic: Traffic | None = None
    exclusions: tuple[str, ...] | None = (
        None  # The `--exclude` options of a mirror that has started.
    )
    result_id: str | None = None  # It changes when the result is built again, which repairs gaps.

    @property
    def error(self) -> str | None:
        return None if self.failure is None else self.failure.detail

    @property
    def losses(self) -> tuple[str, ...]:
        return tuple(each.detail for each in self.problems if each.code is Cause.POSSIBLE_LOSS)

    @property
    def warnings(self) -> tuple[str, ...]:
        return self.notes + details_in(self.problems, Form.ALERT, Form.WARNING)

    @property
    def differences(self) -> tuple[Difference, ...]:
        return differences_in(self.problems)


type OnReport = Callable[[WorkReport], object]


class Work(Protocol):
    """Work that keeps its position in its destination, so that it can start again at any time."""

    def __call__(self, is_stopped: Callable[[], bool], report: OnReport) -> object:
        """Work until it is done or `is_stopped` returns True, and report every few seconds.

        Raises PossibleLoss, and ClientError for any failure that should be retried.
        """


class OtherSource(NamedTuple):
    """The cluster that a job reads, if that is not the one to which it reports."""

    session: Session
    is_read: Callable[[str], bool]  # Takes the name of a topic.


class Service(NamedTuple):
    """What a job has if all its instances work at once, because they answer requests."""

    address: str  # It differs between the instances on one machine.
    # Lasts as long as the process, so that senders also get an answer while no work runs.
    answering: Callable[[], AbstractContextManager[object]]


def work_id_of(*parts: object) -> str:
    """Return the `work_id` for the options that say what is copied where. They must fit JSON."""
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Decisions:
    """What a person has decided for a job, by a request through the cluster."""

    accepted_ids: frozenset[str] = frozenset()  # The losses and changes that were shown.
    repairs: bool = False  # A sink tries its bad records again, once, and then continues.
    job: str | None = None  # The name for advice. A plain command has none, and gets no requests.


@dataclass(frozen=True)
class Task:
    """The work that a command's options describe. Creating a Task opens no connection."""

    session: Session  # The cluster to which it reports as a job.
    open: Callable[[], AbstractContextManager[Work]]  # Prepares one attempt.
    check: Callable[[], Sequence[str]]  # Returns what would keep it from working.
    # A plain command reports under `name`. Without one, the runtime makes a free name from
    # `default_name`. Work that stores nothing has neither.
    name: str | None = None
    default_name: str | None = None
    work_id: str | None = None  # See `Run` for these two.
    shares_target: bool = False
    source: OtherSource | None = None
    targets: tuple[str, ...] = ()  # The topics that it may create, as names or patterns.
    destination: Destination | None = None  # A sink has one, for its status.
    origin: str | None = None  # The address of the source of a capture or a mirror, without login.
    query: str | None = None
    interval_s: float = 0  # For how long it may hold records back before it commits them.
    # Measures a source outside the cluster during a pause. It takes the `complete_ms` of `Run`.
    measure: Callable[[int], WorkReport] | None = None
    # Keeps its groups from expiring in a pause or a stop. It takes the links of the last report.
    renew_position: Callable[[Sequence[Link]], None] | None = None
    # False for a capture. It has delivered all changes, and the sinks after it must still run.
    fails_if_different: bool = True
    # Like `open`, for an attempt after a decision. Work that needs no decisions lacks it.
    open_with: Callable[[Decisions], AbstractContextManager[Work]] | None = None
    check_with: Callable[[Decisions], Sequence[str]] | None = None  # The same for `check`.
    service: Service | None = None
    # Renames the tables of a topic, so that a sink fills new ones. It returns where they are now.
    set_aside: Callable[[str], Sequence[str]] | None = None

    @property
    def sessions(self) -> list[Session]:
        return [self.session] if self.source is None else [self.session, self.source.session]
