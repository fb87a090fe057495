"""Finds the runners of a file on this machine, and asks them to read it again."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from raftlog.base.text.shell import shell_command
from raftlog.clients.children.mailbox import Address, Role, find_mailboxes
from raftlog.clients.children.processes import STOP_TIMEOUT_S
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.local.up.local_jobs import JOBS_FILE, JOBS_LOG
from raftlog.ops.local.up.running import process_of
from raftlog.pipelines.jobs.runtime.job_file import read_file
from raftlog.pipelines.jobs.runtime.reloading import OUTCOME_S_MAX, Reload

# Enough for a slow stop in an earlier reload and in this one.
WAIT_S_MAX: Final = 2 * STOP_TIMEOUT_S + OUTCOME_S_MAX + 20
POLL_S: Final = 0.1
OTHER_USER: Final = (
    "If it runs as another user or as a service, repeat this command as that user, or use "
    "`systemctl reload`"
)


def file_running_in(*directories: Path) -> Path:
    """Return the only file in these directories that has a runner. Raises ClientError."""
    running = {each.file for each in find_mailboxes() if each.role == "runner"}
    places = set(map(_real, directories))
    of_up = [each.absolute() / JOBS_FILE for each in directories if process_of(each) is not None]
    near = [file for file in running if _real(file.parent) in places]
    near += filter(os.path.exists, of_up)
    files = list({_real(file): file for file in near or of_up}.values())
    if len(files) == 1:
        return files[0]
    commands = " or ".join(
        f"`{shell_command('raftlog', 'jobs', 'reload', file)}`" for file in sorted(files or running)
    )
    if files:
        raise InvalidArgument(f"several files of jobs run here; choose one: {commands}")
    advice = f"For another file: {commands}" if running else "Name its file, or give --dir"
    where = " or ".join(str(each.absolute()) for each in directories)
    raise ClientError(f"no runner answers for a file in {where}. {advice}. {OTHER_USER}")


def reload_runners(file: Path) -> Iterator[tuple[int, Reload]]:
    """Reload each runner of a file, and yield its process id and answer. Raises ClientError."""
    for runner in _mailboxes(file, "runner") or _start_runner(file):
        answer = runner.ask(timeout_s=WAIT_S_MAX)
        try:
            reload = msgspec.convert(answer, Reload)
        except ValueError as error:
            raise ClientError(f"process {runner.process_id} gave a wrong answer: {error}") from None
        if reload.error is not None:
            raise InvalidArgument(
                f"{reload.error}. The runner (process {runner.process_id}) has changed nothing"
            )
        yield runner.process_id, reload


def _start_runner(file: Path) -> list[Address]:
    """Let `raftlog up` start its runner. It has none while none of its jobs can start."""
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not (runners := _mailboxes(file, "runner")):
        ups = _mailboxes(file, "up")
        if not ups:
            raise _no_runner(file)
        if not os.path.exists(file):
            read_file(file).refuse_mistakes()
        if time.monotonic() >= deadline_s:
            status = shell_command("raftlog", "status", "--dir", file.parent)
            raise ClientError(
                f"`raftlog up` has not started its jobs in {WAIT_S_MAX:g} s; "
                f"see `{status}` and {file.with_name(JOBS_LOG)}"
            )
        ups[0].ask(timeout_s=WAIT_S_MAX)
        time.sleep(POLL_S)
    return runners


def _no_runner(file: Path) -> ClientError:
    if file.name == JOBS_FILE and (process := process_of(file.parent)) is not None:
        return ClientError(
            f"`raftlog up` runs in {file.parent} (process {process}), but does not answer. "
            f"{OTHER_USER}"
        )
    return ClientError(f"no runner answers for {file} on this machine. {OTHER_USER}")


def _mailboxes(file: Path, role: Role) -> list[Address]:
    return [
        each for each in find_mailboxes() if each.role == role and _real(each.file) == _real(file)
    ]


def _real(path: Path) -> str:
    return os.path.normcase(os.path.realpath(path))
