"""Runs a process for each job of a file, so that the crash of one harms no other."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.processes import Process, interrupt, terminate
from raftlog.clients.children.kept_process import HEALTHY_AFTER_S, KeptProcess
from raftlog.clients.children.mailbox import Mailbox
from raftlog.clients.children.processes import (
    STOP_TIMEOUT_S,
    is_running,
    stop_processes,
    tell_running,
)
from raftlog.clients.children.variables_file import VariablesFile, set_environment
from raftlog.clients.connection.errors import InvalidArgument

from .absences import Absences, Home
from .job_file import VARIABLE, Job, JobFile, Mistake
from .launcher import Launcher, Preparation
from .outcomes import Outcome, outcome_in
from .query_syntax import syntax_errors
from .redaction import Redaction, without_strings
from .reloading import OUTCOME_S_MAX, Reload

# A process gets its job in this variable, because other users can see a command line.
JOB_VARIABLE: Final = "JOB_OF_RAFTLOG"
TICK_S: Final = 0.1
LAST_OUTPUT_S_MAX: Final = 2.0
READ_INTERVAL_S: Final = 5.0  # How often a file with mistakes is read again.
RELOAD_WAIT_S_MAX: Final = 10.0  # A runner that was started for a reload waits this long for it.
# A first error often passes, as when another new job creates the source. A reload waits for that.
RECOVERY_S_MAX: Final = 10.0
START_S_MAX: Final = 10.0  # A process that has lived this long reports for itself.
# After this many crashes in a series, a process must outlast the one before it to be healthy.
SERIES_CRASHES_MIN: Final = 3
SERIES_PAUSE_S_MAX: Final = 600.0
WRONG_OPTIONS_STATUS: Final = 2  # Such a process can only print its reason, and not report it.


class Start(NamedTuple):
    """What a process learns from its runner, besides its job. See `run_job`."""

    crash: str | None
    probation_s: float
    has_home: bool
    parent_id: int

    def is_orphan(self) -> bool:
        return self.parent_id != os.getppid()


def run_processes(
    path: Path,
    read: Callable[[Collection[str]], JobFile],
    command_of: Callable[[Job], Sequence[str]],
    *,
    home: Home,
    is_stopped: Callable[[], bool],
    log: Callable[[str, str], None],
    awaits_reload: bool = False,
    preparation: Preparation | None = None,
    is_intended: Callable[[], bool] = lambda: False,
) -> None:
    """Keep a process running for each job that can start, until `is_stopped` returns True.

    `read` returns the checked file, without the jobs whose names it gets.
    `log` gets the name of a job and a line of its output, without secrets, from several threads.
    With `awaits_reload`, the first reload starts the jobs, so that it can tell the result.
    `is_intended` tells whether a person has stopped it. The jobs then get Ctrl-C, too.
    Raises InvalidArgument if no job can start.
    """

    def child_of(job: Job, file: JobFile) -> _Child:
        has_home = home.is_chosen or file.uses_home
        return _Child(job, command_of(job), path.parent, log, has_home, launcher)

    with (
        closing(Absences(home, path)) as absences,
        closing(Launcher(preparation, is_stopped)) as launcher,
        closing(_Runner(path, read, child_of, launcher, absences, log)) as runner,
    ):
        if not awaits_reload:
            runner.start()
        start_s = time.monotonic() + RELOAD_WAIT_S_MAX
        with closing(Mailbox("runner", path)) as mailbox:
            while not is_stopped():
                runner.tick()
                runner.answer_reloads(mailbox)
                if not runner.has_read and time.monotonic() >= start_s:
                    runner.start()  # The command that wanted to reload was interrupted.
                time.sleep(TICK_S)
        if is_intended():
            runner.stop_signal = interrupt


class _Runner:
    """The processes of one file. Only `close` waits for them, so a slow stop delays no others."""

    def __init__(
        self,
        path: Path,
        read: Callable[[Collection[str]], JobFile],
        child_of: Callable[[Job, JobFile], _Child],
        launcher: Launcher,
        absences: Absences,
        log: Callable[[str, str], None],
    ) -> None:
        self.has_read = False
        self.stop_signal = terminate
        self._path = path
        self._read = read
        self._child_of = child_of
        self._launcher = launcher
        self._absences = absences
        self._log = log
        self._variables = VariablesFile(path)
        self._file = JobFile()
        self._read_s = time.monotonic()
        self._children: dict[str, _Child] = {}
        self._fingerprints: dict[str, str | None] = {}  # None if it is unknown what a job runs.
        # These belong to the reload in progress.
        self._request: Path | None = None
        self._result = Reload()
        self._stopping: dict[str, _Child] = {}
        self._kill_s = 0.0
        self._answers: list[_Answer] = []

    def start(self) -> None:
        self.has_read = True
        os.environ.update(self._variables.read_if_possible(partial(self._log, self._path.name)))
        file = self._read(())
        if not file.jobs:
            self._file = file  # `close` reports its mistakes.
            file.refuse_mistakes()
        self._follow(file)

    def tick(self) -> None:
        if self._file.mistakes and time.monotonic() - self._read_s >= READ_INTERVAL_S:
            for name, value in self._variables.read_if_possible().items():
                os.environ.setdefault(name, value)  # Only a reload changes a value.
            self._follow(corrected(self._file, self._read(self._children)))
        self._watch_stops()
        self._launcher.expect(child.job for child in self._children.values())
        for name, child in self._children.items():
            if self._has_predecessor(name):
                continue
            was_down = child.is_between_processes
            child.tick()
            if was_down and not child.is_between_processes:
                self._check_fingerprint(name)
        self._absences.note(self._file, _recent_crashes(self._children))

    def answer_reloads(self, mailbox: Mailbox) -> None:
        """Begin a reload, or answer those whose jobs have started. They stop jobs in turn."""
        if self._request is None:
            self._request = mailbox.take()
            if self._request is not None:
                self._result = self._reload()
        elif not self._stopping:
            self._answers.append(_Answer(self._request, self._result))
            self._request = None
        for answer in list(self._answers):
            if answer.is_complete(self._children):
                mailbox.answer(answer.request, asdict(answer.result))
                self._answers.remove(answer)

    def close(self) -> None:
        self._absences.note(self._file, {})
        children = [*self._children.values(), *self._stopping.values()]
        stop_processes((child.kept.process for child in children), tell=self.stop_signal)
        for child in children:
            child.wait_for_output()

    def _follow(self, file: JobFile) -> None:
        """Add the jobs that have no child yet. The next tick starts their processes."""
        for mistake in (each for each in file.mistakes if each not in self._file.mistakes):
            self._log(mistake.name or self._path.name, f"can't start: {mistake.text}")
        for job in (each for each in file.jobs if each.name not in self._children):
            self._children[job.name] = self._child_of(job, file)
            self._fingerprints[job.name] = file.fingerprints[job.name]
        self._file = file
        self._read_s = time.monotonic()

    def _check_fingerprint(self, name: str) -> None:
        """Let the next reload restart a job whose new process may have read an edit.

        A process reads its file of SQL and its profile itself. If such an edit is undone later,
        the old fingerprint would match again, although the job runs something else.
        """
        found = None
        with suppress(Exception):  # Even an import that fails must end no job.
            found = self._read(self._children.keys() - {name}).fingerprints.get(name)
        if found != self._fingerprints[name]:
            self._fingerprints[name] = None

    def _reload(self) -> Reload:
        self.has_read = True
        before = dict(os.environ)
        try:
            variables = self._variables.read()
            set_environment(self._variables.inherited | variables)
            file = self._read(())
            if file.is_empty:  # The last job was removed.
                file = JobFile()
            file.mistakes += _query_mistakes(self._path, file)
            file.refuse_mistakes()
        except Exception as error:  # Even an import that fails must end no job.
            set_environment(before)
            self._log(self._path.name, f"not reloaded: {error}")
            return Reload(error=str(error))

        result = self._changes(file)
        if result.unchanged:
            changed = {name for name, _ in variables.items() - before.items()}
            result.warnings += _unapplied_variables(file, changed)
        for name in (*result.stopped, *result.restarted):
            if name in self._children:
                self._log(name, "stopping it for a reload")
                self._stopping[name] = self._children.pop(name)
        tell_running((child.kept.process for child in self._stopping.values()), terminate)
        self._kill_s = time.monotonic() + STOP_TIMEOUT_S
        self._follow(file)
        return result

    def _changes(self, file: JobFile) -> Reload:
        known = [*self._children, *(each.name for each in self._file.mistakes if each.name)]
        result = Reload(stopped=[name for name in known if name not in file.kinds])
        for name, fingerprint in file.fingerprints.items():
            if name not in self._children:
                result.started.append(name)
            elif fingerprint != self._fingerprints[name]:
                result.restarted.append(name)
            else:
                result.unchanged.append(name)
        return result

    def _watch_stops(self) -> None:
        for name, child in list(self._stopping.items()):
            if not is_running(child.kept.process):
                child.wait_for_output()
                del self._stopping[name]
            elif time.monotonic() >= self._kill_s:
                child.kept.process.kill()
                warning = f"job {name} was killed, because it did not stop in {STOP_TIMEOUT_S:g} s"
                if warning not in self._result.warnings:
                    self._result.warnings.append(warning)

    def _has_predecessor(self, name: str) -> bool:
        """True if an old process may still do this job's work. A new job may be a renamed one."""
        old_names = self._result.stopped if name in self._result.started else [name]
        return any(each in self._stopping for each in old_names)


class _Answer:
    """The result of a reload whose old processes have ended."""

    def __init__(self, request: Path, result: Reload) -> None:
        self.request = request
        self.result = result
        self._deadline_s = time.monotonic() + OUTCOME_S_MAX
        self._recovery_end_s: float | None = None

    def is_complete(self, children: Mapping[str, _Child]) -> bool:
        """Note the outcomes of the new jobs. Return False while it is worth waiting for more."""
        names = (*self.result.started, *self.result.restarted)
        # A later reload may have removed a job again.
        self.result.outcomes = {name: children[name].outcome for name in names if name in children}
        states = [each.state for each in self.result.outcomes.values()]
        now_s = time.monotonic()
        if now_s >= self._deadline_s:
            return True
        if "starting" in states:
            return False
        self._recovery_end_s = self._recovery_end_s or now_s + RECOVERY_S_MAX
        return "retrying" not in states or now_s >= self._recovery_end_s


def _query_mistakes(path: Path, file: JobFile) -> Iterator[Mistake]:
    jobs = {job.name: job for job in file.jobs}
    for name, error in syntax_errors(file.queries).items():
        reason = Redaction(jobs[name])(without_strings(error, query=file.queries[name]))
        place = file.with_line(name, "sql")
        yield Mistake(name, f"{path}: job {name}: {place}: {reason}")


def _unapplied_variables(file: JobFile, changed: set[str]) -> list[str]:
    """Warn of changed variables such as PGPASSWORD. Nothing shows which jobs use them."""
    texts = (text for job in file.jobs for text in job.texts())
    named = {name for text in texts for _, name in VARIABLE.findall(text)}
    return [
        f"no section names the changed variable {name}; "
        "if a running job needs it, use `raftlog jobs restart NAME`"
        for name in sorted(changed - named)
    ]


def corrected(before: JobFile, now: JobFile) -> JobFile:
    """Return the file after it was read again. A new section counts only as a correction."""
    if not now.kinds:  # An editor may be replacing the file.
        return before
    broken = {each.name for each in before.mistakes}
    may_be_renamed = any(name not in now.kinds for name in broken)
    return replace(
        now,
        jobs=[job for job in now.jobs if may_be_renamed or job.name in broken],
        mistakes=[each for each in now.mistakes if may_be_renamed or each.name in broken],
        uses_home=before.uses_home or now.uses_home,
    )


def _recent_crashes(children: Mapping[str, _Child]) -> dict[str, str]:
    return {name: crash for name, child in children.items() if (crash := child.recent_crash())}


def own_job() -> tuple[Job, Start]:
    """Return the job of this process, and what its runner says about this start."""
    if JOB_VARIABLE not in os.environ:
        raise InvalidArgument("only `raftlog jobs run` starts the process of a job")
    fields, *start = json.loads(os.environ.pop(JOB_VARIABLE))
    return Job(**fields), Start(*start)


class _Child:
    def __init__(
        self,
        job: Job,
        command: Sequence[str],
        directory: Path,
        log: Callable[[str, str], None],
        has_home: bool,
        launcher: Launcher,
    ) -> None:
        self.kept = KeptProcess(self._start)
        self.job = job
        self._outcome = Outcome()
        self._command = command
        self._directory = directory
        self._launcher = launcher
        self._log = log
        self._redact = Redaction(job)
        self._next = Start(crash=None, probation_s=0, has_home=has_home, parent_id=os.getpid())
        self._started_s = time.monotonic()
        self._crash_count = 0  # In this series.
        self._last_line = ""
        self._reader: threading.Thread | None = None

    @property
    def is_between_processes(self) -> bool:
        return self._reader is not None and self.kept.process is None

    @property
    def outcome(self) -> Outcome:
        if self._outcome == Outcome() and (crash := self.recent_crash()):
            return Outcome("dead", crash, has_failed=True)
        return self._outcome

    def tick(self) -> None:
        if (end := self.kept.tick()) is None:
            return
        lived_s = time.monotonic() - self._started_s
        if self.kept.exit_status == 0:  # Somebody has asked it to stop.
            self._crash_count = 0
            self._next = self._next._replace(crash=None, probation_s=0)
            self.kept.skip_pause()
            self.wait_for_output()
            return
        self._crash_count = 1 if lived_s > SERIES_PAUSE_S_MAX else self._crash_count + 1
        is_series = self._crash_count >= SERIES_CRASHES_MIN
        self.wait_for_output()
        crash = f"its process {end}"
        if self.kept.exit_status == WRONG_OPTIONS_STATUS and self._last_line:
            crash += f": {self._last_line}"
            is_series = False  # A process that starts has overcome this, and needs no probation.
        self._next = self._next._replace(
            crash=crash,
            probation_s=max(HEALTHY_AFTER_S, 2 * lived_s) if is_series else 0,
        )
        self._log(self.job.name, f"{self._next.crash}; starting it again")

    def recent_crash(self) -> str | None:
        """Return how the last process has ended, until the next one can say that itself."""
        is_down = self.kept.process is None or time.monotonic() - self._started_s < START_S_MAX
        return self._next.crash if self._crash_count and is_down else None

    def wait_for_output(self) -> None:
        if self._reader is not None:
            self._reader.join(LAST_OUTPUT_S_MAX)

    def _start(self) -> Process:
        self._started_s = time.monotonic()
        self._last_line = ""
        self._outcome = Outcome()
        variables = {JOB_VARIABLE: json.dumps([asdict(self.job), *self._next])}
        process = self._launcher.start(
            self._command, variables, self._directory, lambda text: self._log(self.job.name, text)
        )
        self._log(self.job.name, f"started as process {process.pid}")
        self._reader = threading.Thread(target=self._read, args=(process,), daemon=True)
        self._reader.start()
        return process

    def _read(self, process: Process) -> None:
        """Pass on all output, so that secrets are also removed from that of C libraries."""
        assert process.stdout is not None
        with process.stdout as output:
            for line in output:
                text = line.decode(errors="replace").rstrip().removeprefix("raftlog: ")
                if (outcome := outcome_in(text)) is not None:
                    self._outcome = outcome
                    continue
                self._last_line = self._redact(text)
                self._log(self.job.name, self._last_line)
