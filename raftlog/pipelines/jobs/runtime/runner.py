"""Runs one job: retries its work while this instance is the active one, and reports.

The work has its own thread, so that the reports continue if it hangs. An instance whose work has
ended, or has stopped at a possible loss, stays the active one. So no standby begins it again.
A paused instance also stays the active one. A restart ends the process, and its parent starts it.
A job with a `Service` has no standby: each instance is active, and writes its own reports.
"""

from __future__ import annotations

import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.text.stored_errors import stored_error
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.bad_records import bad_tables_in
from raftlog.pipelines.job_state.dismissals import Dismissals, may_be_dismissed
from raftlog.pipelines.job_state.open_gaps import lacking_gaps, without_superseded
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import (
    JobState,
    JobStatus,
    Refill,
    Request,
    Run,
    with_problems,
)
from raftlog.pipelines.job_state.status import (
    REPORT_INTERVAL_S,
    StatusWriter,
    stored_status,
)
from raftlog.pipelines.job_state.waits import WaitWatch

from .consent import ID
from .failures import crash_of, failure_of, user_of
from .gap_memory import GapMemory
from .inbox import Inbox
from .job_file import Job, is_removed
from .observed import Observed, gist_of
from .outcomes import STANDBY, Outcome, outcome_of_report
from .paused import Paused
from .redaction import Redaction, without_strings
from .relay import Relay, Sight
from .renewal import Renewal
from .retries import Retries
from .standby import SESSION_S, Election, NoElection
from .throttles import throttle_of
from .work import Decisions, Obstacle, PossibleLoss, Stopped, Task, Work

POLL_S: Final = 0.2
HEALTHY_AFTER_S: Final = 60.0  # After an attempt of this length, the backoff begins again.
STOP_S_MAX: Final = 20.0  # Less than the time after which the parent kills the process.
CHANGE_INTERVAL_S: Final = 1.0  # A new state is reported early, but not more often than this.
DISMISSALS_S_MAX: Final = 1.0  # Reading them delays a report by at most this.
TEXT_CHARS_MAX: Final = 2000
WARNINGS_MAX: Final = 20
# A status must fit into a record, also if all tables of a large database differ.
PROBLEMS_MAX: Final = 500
PROBLEMS_CHARS_MAX: Final = 60_000
ORPHANED: Final = Problem(Cause.DEAD, detail="`raftlog jobs run` was killed")


class Abandoned(ClientError):
    """The work hangs, so only a new process can follow a request. This is not a crash."""


def run_job(
    job: Job,
    task: Task,
    *,
    is_stopped: Callable[[], bool],
    log: Callable[[str], None],
    crash: str | None = None,
    probation_s: float = 0,
    home: Session | None = None,
    is_orphan: Callable[[], bool] = lambda: False,
    is_intended: Callable[[], bool] = lambda: False,
    on_outcome: Callable[[Outcome], None] = lambda _outcome: None,
) -> None:
    """Run a job until `is_stopped` returns True, or a restart is requested.

    `crash` says how its last process has ended. It counts as failing for at least `probation_s`.
    `home` is the cluster of its runner, and `is_orphan` tells whether that runner was killed.
    `is_intended` tells whether a person has stopped it with Ctrl-C.
    `on_outcome` learns each new state, after the cluster has got its report.

    Raises ClientError if the work does not stop when it must. The process must then end.
    """
    if home is not None and _is_same_login(home, task.session):
        home = None
    with ExitStack() as stack:
        brokers = stack.enter_context(Brokers(task.session))
        election: Election | NoElection
        if task.service is None:
            election = stack.enter_context(closing(Election(brokers, job.name, log)))
        else:
            election = NoElection()
            stack.enter_context(task.service.answering())
        inbox = stack.enter_context(closing(Inbox(job, task, home)))
        instance = _Instance(job, task, brokers, election, inbox, log)
        instance.crash = crash
        instance.probation_end_s = time.monotonic() + probation_s
        if home is not None:
            address = Redaction(job)(task.session.bootstrap_servers)
            stack.enter_context(closing(Relay(home, task, address, instance.look)))

        told = Outcome()
        while not is_stopped():
            election.poll(POLL_S)
            if not instance.step():
                return
            if (outcome := instance.outcome()) != told:
                on_outcome(outcome)
                told = outcome
        instance.end(is_orphan=is_orphan(), is_intended=is_intended() or is_removed(job))


def _is_same_login(one: Session, other: Session) -> bool:
    return (one.bootstrap_servers, one.config) == (other.bootstrap_servers, other.config)


class _Instance:
    """Takes turns at waiting, working and pausing, as the election and the requests say."""

    def __init__(
        self,
        job: Job,
        task: Task,
        brokers: Brokers,
        election: Election | NoElection,
        inbox: Inbox,
        log: Callable[[str], None],
    ) -> None:
        self.crash: str | None = None
        self.probation_end_s = 0.0
        self._task = task
        self._brokers = brokers
        self._election = election
        self._inbox = inbox
        self._log = log
        self._redact = Redaction(job)
        self._new_reporter = partial(Reporter, job, brokers, election, log, task, inbox)
        self._reporter = self._new_reporter()
        self._turn = Observed()
        self._is_active = False
        self._request_before_work: Request | None = None

    def step(self) -> bool:
        """Begin the next turn if that is due, and report. Return False for a restart."""
        if self._is_active != self._election.is_active:
            self._turn.stop()
            self._turn = Observed()
            self._reporter = self._new_reporter()
            self._is_active = self._election.is_active

        is_current = self._inbox.is_current  # First, because another thread may read a pause.
        request = self._inbox.newest
        if request is not None and self._ends_turn(request):
            is_for_turn = self._is_for_turn(request)
            self._stop_on(request)
            if is_for_turn and request.action == "restart":
                return False
            self._turn = self._turn_after(request, is_for_turn=is_for_turn)
        elif self._is_active and not isinstance(self._turn, _Worker | Paused):
            if is_current:
                self._turn = self._worker(Decisions())
            elif error := self._inbox.own.error:
                failure = failure_of(error)
                detail = f"can't read whether it is paused: {failure.detail}"
                self._turn.note_failure(replace(failure, detail=detail))
        if self._is_active:
            self._reporter.tick(self._turn)
            self._renew_if_stopped()
        return True

    def outcome(self) -> Outcome:
        if self._is_active:
            written = self._reporter.written
            return Outcome() if written is None else outcome_of_report(written)
        if (error := self._election.error) is not None:
            return Outcome("retrying", self._redact(str(error)), has_failed=True)
        return Outcome(STANDBY) if self._election.is_standby else Outcome()

    def _renew_if_stopped(self) -> None:
        """Take the links from the stored report, because work may stop before it reports any."""
        turn = self._turn
        stored = self._reporter.stored
        if not (isinstance(turn, _Worker) and stored):
            return
        if turn.has_finished and turn.look()[0] == "stopped":
            turn.renewal.keep(stored.links)
        elif stored.kind == "sink":  # A sink of a pattern stops each topic by itself.
            stopped = {each.subject for each in stored.problems if each.code is Cause.POSSIBLE_LOSS}
            turn.renewal.keep([link for link in stored.links if link.source in stopped])

    def _ends_turn(self, request: Request) -> bool:
        is_paused = isinstance(self._turn, Paused)
        if request.action == "pause":
            return not is_paused
        return is_paused or self._is_for_turn(request)

    def _is_for_turn(self, request: Request) -> bool:
        """A request names one turn, but a restart also applies to the other serving instances."""
        is_serving = self._task.service is not None and isinstance(self._turn, _Worker)
        if is_serving and request.action == "restart":
            return request != self._request_before_work
        return request.turn == self._turn.id

    def _stop_on(self, request: Request) -> None:
        turn = self._turn
        if not isinstance(turn, _Worker):
            turn.stop()
            return
        self._log(f"{request.action} was requested")
        if not self._reporter.is_failing:
            self._reporter.write(turn)  # Answer first, because the stop may take long.
        turn.is_pausing = request.action == "pause"
        try:
            turn.stop()
        except ClientError as error:
            raise Abandoned(str(error)) from None
        if request.action == "pause" and not self._reporter.is_failing:
            self._reporter.write(turn)  # The pause keeps the last positions and bad records.

    def _turn_after(self, request: Request, *, is_for_turn: bool) -> Observed:
        self.crash = None
        turn = self._turn
        if request.action == "pause":
            last = (
                self._reporter.status(turn)
                if isinstance(turn, _Worker)
                else self._inbox.inherited_report or self._inbox.home_report
            )
            return Paused(self._task, last)
        if not (self._is_active and is_for_turn):
            return Observed()
        # Work may show a second question before it has stored the answer to the first.
        ids = turn.decisions.accepted_ids.union(request.accepted_ids)
        return self._worker(Decisions(ids, request.repairs), request.refills)

    def _worker(self, decisions: Decisions, refills: Sequence[str] = ()) -> _Worker:
        self._request_before_work = self._inbox.newest
        worker = _Worker(self._task, self._log, self.crash, decisions, refills)
        worker.probation_end_s = self.probation_end_s
        self.crash = None
        return worker

    def end(self, *, is_orphan: bool, is_intended: bool) -> None:
        turn = self._turn
        has_finished = turn.has_finished if isinstance(turn, _Worker) else isinstance(turn, Paused)
        if is_orphan and not has_finished:
            turn.cause_of_death = ORPHANED
        turn.is_terminated = not (is_intended or has_finished)
        turn.id = None
        turn.stop()
        if self._is_active:
            self._reporter.write(turn)

    def look(self) -> Sight | None:
        """Tell the relay how this instance is doing, also before it could join its group."""
        turn = self._turn
        is_active = self._is_active
        if is_active:
            if not self._election.is_active or not (turn.has_begun or self._reporter.written):
                return None
        elif (error := self._election.error) is None:
            return None
        elif not isinstance(turn, Paused):
            turn.note_failure(failure_of(error))
        status = self._reporter.status(turn)
        status = replace(status, run=replace(status.run, checkpoint=self._inbox.home.checkpoint))
        is_cut_off = not is_active or self._reporter.is_failing
        return Sight(status, self._brokers.cluster_id, is_active, is_cut_off)


class _Worker(Observed):
    """The thread that does the work, and starts it again after each failure."""

    def __init__(
        self,
        task: Task,
        log: Callable[[str], None],
        crash: str | None,
        decisions: Decisions | None = None,
        refills: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self._refills = refills
        self.decisions = decisions or Decisions()
        self.is_pausing = False  # Work that stops for a pause must not report that it has ended.
        self.has_recalled = False  # True once it knows for how long the job had failed before.
        if crash is not None:
            self.has_begun = True
            self.crash = crash_of(crash)
            self.health.note_failure(self.crash, now_s=time.monotonic())
        self._task = task
        self._log = log
        self._retries = Retries(is_persistent=True)
        self._must_stop = threading.Event()
        self.renewal = Renewal(task, self._must_stop)
        self._thread = threading.Thread(target=self._run, name="work", daemon=True)
        self._thread.start()

    @property
    def has_finished(self) -> bool:
        return not self._thread.is_alive()

    def stop(self) -> None:
        self._must_stop.set()
        self._thread.join(STOP_S_MAX)
        if self._thread.is_alive():
            raise ClientError(f"the work has not stopped in {STOP_S_MAX:g} s")

    def completed(self, status: JobStatus) -> JobStatus:
        return self.renewal.with_failure(super().completed(status))

    def _set_tables_aside(self) -> None:
        """Try this only once. A later attempt would surprise a user who has seen it fail."""
        notes: list[str] = []
        failure = None
        try:
            if self._task.set_aside is None:
                raise ClientError("only a sink has tables")
            for topic in self._refills:
                notes += self._task.set_aside(topic)
        except (ClientError, RaftlogError, OSError) as error:
            failure = str(error)
        for line in filter(None, (*notes, failure)):
            self._log(line)
        self.refill = Refill(tuple(notes), failure)

    def _run(self) -> None:
        if self._refills:
            self._set_tables_aside()
        with suppress(Stopped):
            self._retries.run(self._attempt, self._must_stop.is_set, on_retry=self._note_failure)
        if not self.is_pausing:
            self.ended_ms = int(time.time() * 1000)
            with self.lock:
                self.health.note_end()
        self.has_begun = True

    def _note_failure(self, error: ClientError) -> None:
        self.note_failure(failure_of(error))

    def _open(self) -> AbstractContextManager[Work]:
        if self._task.open_with is None or self.decisions == Decisions():
            return self._task.open()
        return self._task.open_with(self.decisions)

    def _attempt(self) -> bool:
        """Do the work once. It retries transient errors itself, so all others count as lasting."""
        started_s = time.monotonic()
        try:
            with self._open() as work:
                work(self._must_stop.is_set, self.note)
        except Obstacle as error:
            raise ClientError(str(error)) from error
        except PossibleLoss as error:
            with self.lock:
                self.health.note_loss(error)
        except (ClientError, RaftlogError, OSError) as error:
            raise ClientError(str(error)) from error
        except BaseException as error:  # A panic of a Rust library is not an Exception.
            self._log(traceback.format_exc())
            raise ClientError(f"unexpected {stored_error(error)}") from None
        finally:
            if time.monotonic() - started_s >= HEALTHY_AFTER_S:
                self._retries.note_progress()
        return True


class Reporter:
    """Writes the status into the cluster, and its changes into the log.

    A plain command has no election, and prints the changes itself.
    """

    def __init__(
        self,
        job: Job,
        brokers: Brokers,
        election: Election | NoElection | None,
        log: Callable[[str], None],
        task: Task,
        inbox: Inbox | None = None,
    ) -> None:
        self._inbox = inbox
        self._task = task
        self._job = job
        self._election = election
        self._log = log
        self._redact = Redaction(job)
        self._brokers = brokers
        self._dismissals = Dismissals(brokers, job.name)
        self._gaps = GapMemory()
        self._writer = StatusWriter(brokers)
        self._waits = WaitWatch(brokers)
        self._written_s = time.monotonic()
        self._ticked_s = self._quiet_until_s = self._written_s
        self._written: JobStatus | None = None
        self._logged: tuple[JobState, str | None] | None = None
        self.is_failing = False

    @property
    def written(self) -> JobStatus | None:
        """The last report, also if the cluster has not taken it."""
        return self._written

    @property
    def stored(self) -> JobStatus | None:
        return self._writer.last

    def tick(self, worker: Observed) -> None:
        now_s = time.monotonic()
        # A process that was frozen may have a successor, whose status it must not replace. The
        # group soon tells it. Each poll may be as slow in an outage, so a report comes in between.
        if now_s - self._ticked_s > SESSION_S and self._written_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + SESSION_S
        if now_s >= self._quiet_until_s:
            self._write_if_due(worker)
        self._ticked_s = time.monotonic()

    def _write_if_due(self, worker: Observed) -> None:
        waited_s = time.monotonic() - self._written_s
        has_news = worker.has_begun and (
            self._written is None or gist_of(self.status(worker)) != gist_of(self._written)
        )
        # A script looks for the job of a service as soon as that answers requests.
        is_new_service = has_news and self._written is None and self._task.service is not None
        if is_new_service or waited_s >= (CHANGE_INTERVAL_S if has_news else REPORT_INTERVAL_S):
            self.write(worker)

    def write(self, worker: Observed) -> None:
        if isinstance(worker, _Worker) and not worker.has_recalled:
            self._recall_failure(worker)
        status = self.status(worker)
        if may_be_dismissed(status) and not (self.is_failing or isinstance(worker, Paused)):
            self._read_dismissals(status)
            status = self.status(worker)
        self._written = status
        if self._election is not None:
            self._log_change(status)
        try:
            if isinstance(worker, Paused):
                self._waits.note_pause()
                worker.recall(self._brokers, status.name)
                self._writer.write(self.status(worker), keeps_links=True)
            else:
                self._store(self._recalled(status, worker))
            self.is_failing = False
        except (ClientError, RaftlogError) as error:
            if not self.is_failing:
                self._log(f"continuing without a report in the cluster: {error}")
            self.is_failing = True
        self._written_s = time.monotonic()

    def _recalled(self, status: JobStatus, worker: Observed) -> JobStatus:
        """Continue the stored report's gaps and delay. Raises ClientError, RaftlogError."""
        self._gaps.keep(status)
        if self._inbox is not None and self._inbox.own.is_denied:  # It may not read its reports.
            return status
        if self._gaps.is_due(status) and (name := self._stored_name(status)) is not None:
            last = self._gaps.recall(self._brokers, name, status)
            if last is not None and last.run.work_id == status.run.work_id:
                self._waits.continue_from(last.run.history)
            if self._gaps.gaps:
                self._read_dismissals(status)
                status = self._written = self.status(worker)
        return status

    def _recall_failure(self, worker: _Worker) -> None:
        worker.has_recalled = True
        may_read_reports = self._inbox is not None and not self._inbox.own.is_denied
        with suppress(ClientError, RaftlogError):
            if (last := self.stored) is None and may_read_reports:
                last = stored_status(self._brokers, self._job.name)
            if last is not None and last.run.work_id == self._task.work_id:
                with worker.lock:
                    worker.health.note_earlier_failure(last.run.failing_s)

    def _read_dismissals(self, status: JobStatus) -> None:
        with suppress(ClientError, RaftlogError):
            if (name := self._stored_name(status)) is None:
                return
            if name != self._dismissals.name:
                self._dismissals = Dismissals(self._brokers, name)
            self._dismissals.read(duration_s=DISMISSALS_S_MAX)

    def _stored_name(self, status: JobStatus) -> str | None:
        """Return the name under which `_store` writes this report, if it does."""
        return status.name

    def _store(self, status: JobStatus) -> None:
        self._writer.write(self._waits.observed(status))

    def _log_change(self, status: JobStatus) -> None:
        reason = None if status.state in ("starting", "running", "ended") else status.last_error
        if status.state == "differs":
            reason = ", ".join(_tables_of(status))
        # The reason for `stuck` has a duration, which changes all the time.
        news = (status.state, None if status.state == "stuck" else reason)
        if news != self._logged:
            self._logged = news
            self._log(status.state if reason is None else f"{status.state}: {reason}")

    def status(self, worker: Observed) -> JobStatus:
        """Return the report, without secrets. This sends no request."""
        state, error, report = worker.look()
        dismissals_end = self._dismissals.end  # First, because another thread may read on.
        present = without_superseded(report.problems, self._gaps.gaps)
        problems = self._dismissals.open_problems(present)
        refusal = None if self._election is None else self._election.refusal
        notes = [*filter(None, [refusal]), *report.notes][:WARNINGS_MAX]
        failures = [report.failure] if report.failure else []
        now_ms = int(time.time() * 1000)
        failed_s = worker.health.failed_s
        service = self._task.service
        status = JobStatus(
            name=self._job.name,
            kind=self._job.kind,
            state="running" if state == "differs" else state,  # `with_problems` decides that.
            host=socket.gethostname(),
            reported_ms=now_ms,
            lag_records=report.lag_records,
            lag_s=report.lag_s,
            moment_age_s=report.moment_age_s,
            retention_left_s=report.retention_left_s,
            last_error=None if error is None else self._public(error),
            warnings=tuple(map(self._public, notes)),
            retained_wal_bytes=worker.health.retained_wal_bytes,
            destination=self._task.destination,
            target=self._redact.target(self._task.destination) if self._task.destination else None,
            origin=self._task.origin and self._public(self._task.origin),
            query=self._task.query and self._redact.query(self._task.query),
            computes=report.computes and self._public(report.computes),
            links=worker.health.links,
            last_error_ms=None
            if failed_s is None
            else now_ms - int((time.monotonic() - failed_s) * 1000),
            run=Run(
                user=user_of(self._task.session),
                interval_s=self._task.interval_s,
                file=self._job.file,
                work_id=self._task.work_id,
                shares_target=self._task.shares_target,
                retentions_ms=worker.health.retentions_ms,
                exclusions=worker.health.exclusions,
                busy_sources=report.busy_sources,
                ended_sources=report.ended_sources,
                uncounted_sources=report.uncounted_sources,
                failing_s=worker.health.failing_s(now_s=time.monotonic()),
                bad_tables=bad_tables_in(problems[:PROBLEMS_MAX], self._public),
                dismissals_end=dismissals_end,
                instance=service and f"{socket.gethostname()} {service.address}",
                traffic=report.traffic,
                throttle=throttle_of(self._task, self._public),
                logged=tuple(map(self._public, report.logged)),
                refill=worker.refill and self._public_refill(worker.refill),
            ),
        )
        status = with_problems(status, self._public_problems([*failures, *problems], now_ms))
        if not isinstance(worker, Paused):  # A pause keeps the problems of the last report.
            gaps = lacking_gaps(status.problems, self._gaps.gaps, report.result_id)
            status = with_problems(status, self._dismissals.open_problems(gaps))
        return self._with_answer(self._with_public_place(worker.completed(status)), worker)

    def _with_public_place(self, status: JobStatus) -> JobStatus:
        if (real := self._task.destination) is None:
            return status
        links = tuple(
            replace(link, target=self._redact.in_place(link.target, real)) for link in status.links
        )
        return replace(status, destination=self._redact.destination(real), links=links)

    def _with_answer(self, status: JobStatus, turn: Observed) -> JobStatus:
        if self._inbox is None or self._inbox.is_deaf:
            return status
        request = self._inbox.newest
        run = replace(
            status.run,
            turn=turn.id,
            heard_serial=request.serial if request else 0,
            checkpoint=self._inbox.own.checkpoint,
        )
        return replace(status, run=run)

    def _public_problems(self, problems: Sequence[Problem], now_ms: int) -> Iterator[Problem]:
        """Yield the problems without secrets, each with the time of its first report."""
        earlier = () if self._written is None else self._written.problems
        times_ms = {(each.code, each.subject): each.since_ms for each in earlier}
        kept = problems[:PROBLEMS_MAX]
        for each in kept:
            subject = self._public(each.subject)
            yield Problem(
                each.code,
                subject,
                self._public(each.detail)[: PROBLEMS_CHARS_MAX // len(kept)],
                {
                    name: self._public_figure(value) if isinstance(value, str) else value
                    for name, value in each.figures.items()
                },
                each.since_ms or times_ms.get((each.code, subject), now_ms),
            )

    def _public_refill(self, refill: Refill) -> Refill:
        notes = tuple(map(self._public, refill.notes[:WARNINGS_MAX]))
        return Refill(notes, refill.error and self._public(refill.error))

    def _public_figure(self, text: str) -> str:
        """An id must come back unchanged in a request, even if a variable has its digits."""
        return text if ID.fullmatch(text) else self._public(text)

    def _public(self, text: str) -> str:
        return self._redact(without_strings(text, query=self._task.query or ""))[:TEXT_CHARS_MAX]


def _tables_of(status: JobStatus) -> list[str]:
    return list(dict.fromkeys(each.table for each in status.differences))
