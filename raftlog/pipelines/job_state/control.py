"""Pauses, resumes, restarts and refills a job through its cluster, and waits for the result."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.acls import Operation
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused

from .assessment import list_jobs
from .kinds import properties_of
from .problems import CAUSES, Form, Problem
from .questions import Question, ids_in, is_only_change
from .reports import LIVE_STATES, WORKING_STATES, JobStatus, Request
from .requests import Requests
from .status import DEAD_AFTER_S, job_topic, read_status

POLL_S: Final = 0.25
RESULT_S_MAX: Final = 120.0  # The work may hang, and the job's own cluster may not answer.
SETTLE_S_MAX: Final = 15.0  # The time for new work to report its lag or its failure.
SUCCESSOR_S_MAX: Final = 15.0  # From the last report of a process to the first of the next one.
FAILED_STATES: Final = ("retrying", "stuck", "stopped", "dead")


class JobControl:
    """Sends one request to a job. The constructor and all methods raise ClientError.

    The runner must answer within the session's timeout. It then has `wait_s` to do the rest.
    """

    def __init__(self, brokers: Brokers, name: str, *, wait_s: float = RESULT_S_MAX) -> None:
        self._brokers = brokers
        self._name = name
        self._wait_s = wait_s
        topic = job_topic(name)
        if lacking := lacking_rights(brokers, [topic], [Operation.READ, Operation.WRITE]):
            problem = f"can't send a request to job {name}: {lacking[topic]}"
            raise Refused(Code.TOPIC_AUTHORIZATION_FAILED, problem)
        self.job = self._assessed()  # Its status before the request.
        if not self.job.reported_ms:
            raise ClientError(f"job {name}: {self.job.last_error}")
        self._wait_for_successor()
        self._requests = Requests(brokers, name)
        try:
            self._requests.catch_up()
        except RaftlogError as error:
            raise ClientError(f"the requests to job {name} can't be read: {error}") from None

    def wait_for_start(self) -> None:
        """Let `job` show what a start that is in progress finds, such as a change to accept."""
        if self.job.state == "starting":
            self._wait_for_checks()
            self.job = self._assessed()

    def pause(self) -> JobStatus:
        job = self.job
        if not _listens(job) and (job.state in LIVE_STATES or _is_plain(job)):
            raise self._deaf()
        request = self._next(Request(action="pause"))
        self._send(
            request,
            f"The pause stays, and holds when a runner reads it; {self._resume_command} ends it",
        )
        if not _listens(job) and job.run.heard_serial >= request.serial:
            return job  # Its runner has followed this pause, and has ended since.
        self._wait_for(lambda found: found.run.paused_ms is not None, "paused")
        return self._assessed()

    def restart(self) -> JobStatus:
        if self.job.state in WORKING_STATES and not _listens(self.job):
            raise self._deaf()  # Its runner also ignores a stored pause.
        if self._is_paused:
            raise InvalidArgument(f"job {self._name} is paused; {self._resume_command} starts it")
        return self._start(Request(action="restart"))

    def resume(self, accepted_ids: Collection[str] = (), *, repair: bool = False) -> JobStatus:
        self.wait_for_start()
        job = self.job
        if repair and not properties_of(job.kind).writes_tables:
            raise InvalidArgument(f"only a sink can repair bad records, but {job.name} is not one")
        if set(accepted_ids) - ids_in(job.problems, "loss") - ids_in(job.problems, "change"):
            raise InvalidArgument(
                f"nothing was accepted: job {job.name} no longer waits at what was shown; "
                "look at it again"
            )
        if job.state in WORKING_STATES and not (repair or self._is_paused):
            return job
        ids = tuple(sorted(accepted_ids))
        return self._start(Request(action="resume", accepted_ids=ids, repairs=repair))

    def topics_to_refill(self, named: Sequence[str]) -> tuple[str, ...]:
        """Return the topics for `refill`. Raises InvalidArgument if the job can't follow that."""
        job = self.job
        if not properties_of(job.kind).writes_tables:
            raise InvalidArgument(f"only a sink has tables to fill, but {job.name} is not one")
        if self._is_paused:
            raise InvalidArgument(f"job {self._name} is paused; run {self._resume_command} first")
        if not _listens(job):
            raise self._deaf()
        if named:
            return tuple(dict.fromkeys(named))
        if job.destination is None or is_pattern(job.destination.topics):
            raise InvalidArgument(f"job {job.name} may have several tables; name their topics")
        return (job.destination.topics,)

    def refill(self, topics: tuple[str, ...]) -> JobStatus:
        """Let a sink set the tables of these topics aside. `run.refill` has the result."""
        job = self._start(Request(action="resume", refills=topics))
        if job.run.refill is None:
            raise ClientError(
                f"job {self._name} has not confirmed the request, because its process was "
                "replaced. If its log names no table that is kept, repeat this command"
            )
        return job

    @property
    def _is_paused(self) -> bool:
        stored = self._requests.newest
        if stored is not None and stored.serial >= self.job.run.heard_serial:
            return stored.action == "pause"
        return self.job.run.paused_ms is not None

    @property
    def _resume_command(self) -> str:
        return f"`{shell_command('raftlog', 'jobs', 'resume', names=[self._name])}`"

    def _wait_for_successor(self) -> None:
        """Wait if the job has no process. Its runner may just be starting the next one."""
        job = self.job
        if job.run.file is None or _listens(job) or job.state in LIVE_STATES:
            return
        age_s = max(time.time() - job.reported_ms / 1000, 0)
        # An old report does not show whether a reload has just revived the job.
        revival_s = min(SUCCESSOR_S_MAX, self._brokers.session.timeout_s)
        if self._watch(_listens, max(SUCCESSOR_S_MAX - age_s, revival_s)):
            self.job = self._assessed()

    def _start(self, request: Request) -> JobStatus:
        if self._is_paused:
            effect = "The pause has ended, so the job works when a runner starts it"
            if request.accepted_ids or request.repairs:
                effect += ". Repeat your decision then"
        elif _listens(self.job):
            effect = "Its present process may still follow the request, but no later one will"
        else:
            raise self._deaf()
        answer = self._send(self._next(request), effect)
        if (skew_s := abs(time.time() - answer.reported_ms / 1000)) > DEAD_AFTER_S:
            raise ClientError(
                f"job {self._name} has received the request, but the result is unknown: "
                f"this machine's or a broker's clock is wrong by {skew_s:.0f} s"
            )

        def has_started(found: JobStatus) -> bool:
            return found.run.turn not in (None, self.job.run.turn) and found.run.paused_ms is None

        self._wait_for(has_started, "started again")
        self._wait_for_checks()
        self._watch(lambda found: _has_settled(found, request), min(SETTLE_S_MAX, self._wait_s))
        if request.repairs:
            self._wait_for_repair()
        return self._assessed_after_checks()

    def _assessed_after_checks(self) -> JobStatus:
        """Another instance of an HTTP input may begin its checks after the first has ended them."""
        deadline_s = time.monotonic() + self._wait_s
        while (job := self._assessed()).state == "starting" and time.monotonic() < deadline_s:
            self._wait_for_checks()
        return job

    def _wait_for_checks(self) -> None:
        if not self._watch(lambda found: found.state != "starting", self._wait_s):
            raise ClientError(
                f"job {self._name} is still checking its source and its target after "
                f"{self._wait_s:g} s; `raftlog jobs` shows the result"
            )

    def _wait_for_repair(self) -> None:
        found = self._watch(
            lambda each: not each.run.is_repairing or each.state in FAILED_STATES, self._wait_s
        )
        if found and not found.run.is_repairing and found.run.repaired_count is None:
            raise ClientError(f"the repair of job {self._name} was interrupted; request it again")

    def _next(self, request: Request) -> Request:
        """Address a request, and order it after all known ones, even if this clock is behind."""
        stored = self._requests.newest
        known = max(self.job.run.heard_serial, stored.serial if stored else 0)
        if stored and stored.serial == known and stored.action == request.action == "pause":
            return stored
        serial = known + 1
        # Only a request about a pause gets the time. So a restart or an acceptance can't end a
        # pause that its sender has not seen, as one in the job's other cluster.
        if request.action == "pause" or self._is_paused:
            serial = max(serial, int(time.time() * 1000))
        return replace(request, serial=serial, turn=self.job.run.turn or "")

    def _send(self, request: Request, effect: str) -> JobStatus:
        """Return the answer. `effect` says what becomes of the request if there is none."""
        if request != self._requests.newest:
            if self._requests.is_full():
                raise ClientError(
                    f"job {self._name} has too many unanswered requests, so this one was not "
                    "stored; start its runner first"
                )
            self._requests.add(request)
        timeout_s = self._brokers.session.timeout_s
        answer = self._watch(lambda found: found.run.heard_serial >= request.serial, timeout_s)
        if answer is None:
            raise ClientError(
                f"no runner of job {self._name} has answered in {timeout_s:g} s: "
                f"{_why_silent(self.job)}. {effect}"
            )
        return answer

    def _deaf(self) -> ClientError:
        return ClientError(
            f"no runner of job {self._name} answers: {_why_silent(self.job)}. "
            "The request was not stored"
        )

    def _wait_for(self, is_done: Callable[[JobStatus], bool], result: str) -> None:
        if not self._watch(is_done, self._wait_s):
            raise ClientError(
                f"job {self._name} has received the request, but has not {result} in "
                f"{self._wait_s:g} s; `raftlog jobs` shows when it does"
            )

    def _watch(self, is_done: Callable[[JobStatus], bool], duration_s: float) -> JobStatus | None:
        deadline_s = time.monotonic() + duration_s
        while True:
            found = read_status(self._brokers, self._name)
            if found.reported_ms and is_done(found):
                return found
            if time.monotonic() >= deadline_s:
                return None
            time.sleep(POLL_S)

    def _assessed(self) -> JobStatus:
        for job in list_jobs(self._brokers):
            if job.name == self._name:
                return job
        problem = f"there is no job {self._name}; `raftlog jobs` lists the jobs"
        raise Refused(Code.UNKNOWN_TOPIC_OR_PARTITION, problem)


def ids_to_accept(shown: JobStatus, *, loss: bool, change: bool) -> frozenset[str]:
    """Return the ids that a status shows. Raises InvalidArgument if it shows no such stop."""
    chosen: dict[Question, bool] = {"loss": loss, "change": change}
    questions = [each for each in chosen if chosen[each]]
    for question in questions:
        if ids_in(shown.problems, question):
            continue
        cluster = ("-b", shown.run.cluster) if shown.run.cluster else ()
        describe = shell_command("raftlog", "jobs", "describe", *cluster, names=[shown.name])
        advice = f"`{describe}` says what it needs"
        if shown.state == "paused":
            advice = "resume it without accepting anything first"
        elif not _listens(shown):
            advice = _why_silent(shown)
        raise InvalidArgument(f"job {shown.name} shows no {question} to accept; {advice}")
    return frozenset().union(*(ids_in(shown.problems, each) for each in questions))


def has_failed(job: JobStatus) -> bool:
    """True if the job, or one of its tables, neither works nor rests on purpose."""
    is_failing = job.state in FAILED_STATES or first_failure(job) is not None
    return is_failing and job.run.paused_ms is None


def first_failure(job: JobStatus) -> Problem | None:
    return next((each for each in job.problems if CAUSES[each.code].form is Form.FAILURE), None)


def outcome_of(job: JobStatus, *, repair: bool = False) -> str:
    """Say what a job did after a request. The text quotes no report, so it names no topic."""
    if job.run.paused_ms is not None:
        return f"job {job.name} is paused"
    texts = {
        "stopped": "has stopped at a possible loss",
        "ended": "has run to its end",
        "differs": "is running, but a target differs from its source",
    }
    if first_failure(job) is not None:
        texts["differs"] = "can't write a table"
    if is_only_change(job.problems):
        texts["stopped"] = "waits until you accept a change"
    text = f"job {job.name} {texts.get(job.state, f'is {job.state}')}"
    if not repair:
        return text
    if job.run.repaired_count is None:
        return f"{text}; its repair has not ended yet"
    return f"{text}; it has repaired {counted(job.run.repaired_count, 'bad record')}"


def _has_settled(job: JobStatus, request: Request) -> bool:
    """True once new work has reported its lag, or a failure that the request does not accept."""
    if job.state in WORKING_STATES:
        return job.lag_records is not None or job.lag_s is not None
    # Work may report a stored stop once more before it accepts that.
    shown = ids_in(job.problems, "loss") | ids_in(job.problems, "change")
    return shown.isdisjoint(request.accepted_ids)


def _listens(job: JobStatus) -> bool:
    return job.run.turn is not None and job.state != "dead"


def _is_plain(job: JobStatus) -> bool:
    return job.run.file is None and job.run.work_id is not None


def _why_silent(job: JobStatus) -> str:
    if _listens(job):
        return f"its process on {job.host} is down, or can't reach this cluster"
    if _is_plain(job):
        return f"it is a plain command, which you stop and start yourself on {job.host}"
    if job.state in LIVE_STATES:
        return (
            f"its user lacks READ on the topic {job_topic(job.name)} (it notices a new right "
            f"within a minute), or a plain command runs it on {job.host}"
        )
    if abs(time.time() - job.reported_ms / 1000) > DEAD_AFTER_S:
        return f"it does not run on {job.host}, or can't start there, or a clock is wrong"
    return f"it does not run on {job.host}, or can't start there"
