"""Parses a job's keys as the options of its command, so that each is declared once."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, chdir
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import typer
from typer.core import TyperOption

from raftlog.base.config.variables import HTTP_SECRET
from raftlog.base.errors import RaftlogError
from raftlog.base.text.names import quoted_with_hint
from raftlog.clients.connection.errors import BadClientFile, ClientError, InvalidArgument
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.runtime.credentials import following_credentials
from raftlog.pipelines.jobs.runtime.failures import UnusableClientFile
from raftlog.pipelines.jobs.runtime.job_file import (
    Job,
    JobFile,
    Mistake,
    Value,
    read_file,
    with_variables,
)
from raftlog.pipelines.jobs.runtime.redaction import Redaction
from raftlog.pipelines.jobs.runtime.work import Decisions, Task, Work, work_id_of

from ...command import command
from ...common_options import Given, add_common_options
from ...hints import hint_for_option

# The module of each kind. Its function of that name has the options, and returns a Task.
COMMAND_MODULES: Final = {
    "sink": "..records.sink",
    "mirror": "..mirror",
    "capture": "..capture",
    "sql": "..records.sql",
    "http": "..http",
}
# These options of the commands are not allowed as keys.
NO_KEYS: Final = ("json", "version", "traceback", "yes", "force", "name", "print-set-up")
TABLES_KEY: Final = "tables"  # A capture has these arguments after its database.
CLUSTER_KEYS: Final = frozenset(("bootstrap-server", "client-config", "profile"))


def checked_file(path: Path, given: Given, skipped: Collection[str] = ()) -> JobFile:
    """Read a file, and check the keys and variables of its jobs. This connects to nothing."""
    found = read_file(path)
    mistakes = [each for each in found.mistakes if each.name not in skipped]
    file = replace(found, jobs=[], mistakes=mistakes)
    path = path.absolute()
    for job in (each for each in found.jobs if each.name not in skipped):
        try:
            with _working_in(path.parent):
                task = task_of(job, given)
                refuse_taken_port(job, task, found.jobs, given)
        except (ClientError, RaftlogError, OSError) as error:
            reason = (
                str(error) if isinstance(error, InvalidArgument) else Redaction(job)(str(error))
            )
            reason = file.with_line(job.name, reason)
            is_client_file = isinstance(error, UnusableClientFile)
            code = Cause.CLIENT_FILE if is_client_file else Cause.CANNOT_START
            file.mistakes.append(Mistake(job.name, f"{path}: job {job.name}: {reason}", code))
        else:
            file.jobs.append(job)
            file.fingerprints[job.name] = _fingerprint(job, task)
            if task.query is not None:
                file.queries[job.name] = task.query
            file.uses_home |= task.session.bootstrap_servers == given.bootstrap_servers
    return file


def refuse_taken_port(job: Job, task: Task, jobs: Sequence[Job], given: Given) -> None:
    """Raise InvalidArgument if an earlier job has the address. Either could get the requests."""
    if task.service is None:
        return
    for earlier in (each for each in jobs[: jobs.index(job)] if each.kind == job.kind):
        try:
            other = task_of(earlier, given).service
        except ClientError, RaftlogError:  # That job can't start, and reports why.
            continue
        if other is not None and other.address == task.service.address:
            raise InvalidArgument(f"its port is also that of job {earlier.name}; give each its own")


def _working_in(directory: Path) -> AbstractContextManager[None]:
    """Like `chdir`, also after a deployment has deleted the directory where the runner started."""
    try:
        os.getcwd()
    except FileNotFoundError:
        os.chdir(directory)
    return chdir(directory)


def _fingerprint(job: Job, task: Task) -> str:
    """Include what a job reads only at its start: variables, a file of SQL, and profiles."""
    values = {
        key: value if isinstance(value, bool) else [*map(with_variables, value)]
        for key, value in job.values.items()
    }
    sessions = (task.session, (task.source or task).session)
    clusters = [(each.bootstrap_servers, str(each.config)) for each in sessions]
    uses_variable = job.kind == "http" and not (values.get("secret-file") or values.get("public"))
    secret = os.environ.get(HTTP_SECRET) if uses_variable else None
    return work_id_of(sorted(values.items()), task.query, clusters, secret)


def task_of(job: Job, given: Given) -> Task:
    """Return the work of a job, without connecting to anything. Raises InvalidArgument.

    `given` has the cluster for a job that names none.
    """
    app = typer.Typer(add_completion=False)
    module = import_module(COMMAND_MODULES[job.kind], __package__)
    command(app, job.kind)(getattr(module, job.kind))
    parser = typer.main.get_command(app)
    add_common_options(parser)
    if not CLUSTER_KEYS.isdisjoint(job.values):
        # The login for one cluster must not be sent to another.
        given = Given(timeout_s=given.timeout_s)
    try:
        arguments = _arguments_of(job, parser)
        with parser.make_context(job.kind, arguments, obj=given._replace(as_json=False)) as context:
            task = parser.invoke(context)
        if job.kind == "sql" and "into" not in job.values:
            raise InvalidArgument('a query needs a target, as in into = "totals"')
        if not isinstance(task, Task):
            raise InvalidArgument("a promotion can't be a job; run it as a command")
        _ = task.session.servers  # This checks the addresses and the client properties.
    except BadClientFile as error:
        raise UnusableClientFile(Redaction(job)(str(error))) from None
    except Exception as error:
        # The usage errors of typer have `format_message`, and no public base class.
        if not isinstance(error, ClientError) and not hasattr(error, "format_message"):
            raise
        reason = getattr(error, "format_message", error.__str__)().rstrip(".")
        raise InvalidArgument(Redaction(job)(reason)) from None
    return following_credentials(_as_job(task, job.name))


def _as_job(task: Task, name: str) -> Task:
    """Tell the work its job's name, so that its stops ask for a request, not for an option."""
    if task.check_with is not None:
        task = replace(task, check=partial(task.check_with, Decisions(job=name)))
    if task.open_with is None:
        return task

    def open_with(decisions: Decisions) -> AbstractContextManager[Work]:
        assert task.open_with is not None
        return task.open_with(replace(decisions, job=name))

    return replace(task, open=lambda: open_with(Decisions()), open_with=open_with)


def _arguments_of(job: Job, parser: Any) -> list[str]:
    options: Mapping[str, TyperOption] = {
        flag.removeprefix("--"): option
        for option in parser.params
        if isinstance(option, TyperOption)
        for flag in option.opts
        if flag.startswith("--") and flag.removeprefix("--") not in NO_KEYS
    }
    is_capture = job.kind == "capture"
    words = [f"--name={job.name}"] if is_capture else []
    for key, value in job.values.items():
        if key == job.kind or (is_capture and key == TABLES_KEY):
            continue
        if key not in options:
            raise InvalidArgument(f"unknown key {_with_hint(key, job.kind, options)}")
        words += _words_of(key, value, options[key])
    subjects = job.values[job.kind]
    if isinstance(subjects, bool):
        raise InvalidArgument(f'{job.kind} must say what to copy, as in {job.kind} = "orders"')
    if is_capture:
        tables = job.values.get(TABLES_KEY)
        if len(subjects) != 1 or not isinstance(tables, list) or not tables:
            raise InvalidArgument('a capture needs capture = "URL" and tables = ["public.orders"]')
        subjects = [*subjects, *tables]
    return [*words, "--", *map(with_variables, subjects)]


def _with_hint(key: str, kind: str, keys: Collection[str]) -> str:
    """Quote an unknown key, and name the one that its command would advise, or a similar one."""
    hint = hint_for_option(f"--{key}", [kind], {f"--{each}" for each in keys}) or ""
    meant = next((each for each in re.findall(r"--([\w-]+)", hint) if each in keys), None)
    return f"{key!r} (did you mean {meant!r}?)" if meant else quoted_with_hint(key, keys)


def _words_of(key: str, value: Value, option: TyperOption) -> list[str]:
    if option.is_flag:
        if not isinstance(value, bool):
            raise InvalidArgument(f"{key} must be true or false, without quotes")
        return [f"--{key}"] if value else option.secondary_opts[:1]
    if isinstance(value, bool):
        raise InvalidArgument(f"{key} needs a value, not true or false")
    if len(value) != 1 and not option.multiple:
        raise InvalidArgument(f"{key} takes one value")
    return [f"--{key}={with_variables(text)}" for text in value]
