"""Locks the directory of a cluster, and lets other processes find and stop `raftlog up`.

At most one `raftlog up` uses a directory. It takes the lock, writes its process id into the lock
file, and waits for the nodes of a killed predecessor. Only then does it start its own nodes.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.system.file_identity import FileIdentity
from raftlog.base.system.locks import is_locked, take_lock
from raftlog.base.system.signals import ask_to_stop
from raftlog.base.text.shell import shell_command
from raftlog.clients.children.processes import STOP_TIMEOUT_S
from raftlog.clients.connection.default_address import DIRECTORY_DEFAULT as DIRECTORY_DEFAULT
from raftlog.clients.connection.errors import ClientError, file_errors, reason_of
from raftlog.clients.connection.files import replace_file
from raftlog.clients.connection.progress import Status
from raftlog.node.storage.disk.spare_space import why_no_room
from raftlog.ops.local.files.node_files import DATA_DIRECTORY, prepared_nodes

LOCK_FILE: Final = ".up.lock"  # It contains the process id of `raftlog up`.
# This file exists while `raftlog up` runs. After a kill, it stays until the nodes have ended.
# It is empty until the cluster is ready.
RUNNING_FILE: Final = ".up.running"
# This folder exists until `raftlog restore` has written everything.
RESTORE_FOLDER: Final = ".restore"
LOCKS_OF_NODES: Final = "node-*/*/.lock"
# The addresses of the console and the registry at the last start.
SERVICES_FILE: Final = ".services.json"
LOG_OF_UP: Final = "up.log"  # With --detach.
POLL_S: Final = 0.05
WAIT_S_MAX: Final = STOP_TIMEOUT_S + 10.0  # By then, `up` has killed the nodes that did not stop.


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[FileIdentity]:
    """Lock the directory, and wait for the nodes of an `up` that was killed.

    Yield the lock's file, which tells whether the directory is still in its place.

    Raises ClientError if another `raftlog up`, or a node, uses it.
    """
    with file_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
        # Append mode keeps the process id of the lock's owner. The `with` below closes the file.
        file = open(directory / LOCK_FILE, "a+", encoding="ascii")  # noqa: SIM115
    with file:
        if not take_lock(file.fileno()):
            down = shell_command("raftlog", "down", "--dir", directory)
            raise ClientError(
                f"{directory} is in use by another `raftlog up` (process "
                f"{_last_process(directory) or 'unknown'}). To change or restart that cluster, "
                f"stop it with `{down}`, and repeat this command"
            )
        lock = FileIdentity(directory / LOCK_FILE, file.fileno())
        file.truncate(0)
        file.write(str(os.getpid()))
        file.flush()
        _wait_for_nodes(directory, Status())
        if held := _data_in_use(directory):
            raise ClientError(
                f"a node that `raftlog up` has not started still uses {held}: stop its process, "
                "and repeat this command"
            )
        (directory / RUNNING_FILE).write_bytes(b"")
        try:
            yield lock
        finally:
            if lock.is_in_place():  # Otherwise the file may be that of another cluster.
                with contextlib.suppress(OSError):
                    (directory / RUNNING_FILE).unlink()


def mark_ready(directory: Path) -> None:
    """Tell `raftlog status` that the start is over."""
    with contextlib.suppress(OSError):
        (directory / RUNNING_FILE).write_bytes(b"ready\n")


def has_been_ready(directory: Path) -> bool:
    try:
        return bool((directory / RUNNING_FILE).read_bytes())
    except OSError:
        return False


def lack_of_room(directory: Path) -> str | None:
    """Return what to tell the user if the directory's disk is too full for a start."""
    problem = why_no_room(str(directory))
    if problem is None:
        return None
    doctor = shell_command("raftlog", "doctor", directory)
    return (
        f"a start needs free space and inodes in {directory} ({problem}): remove other files from "
        f"that disk, or run `{doctor}`"
    )


def process_of(directory: Path) -> int | None:
    """Return the id of the process that runs the cluster in a directory, or None."""
    return _last_process(directory) if is_locked(directory / LOCK_FILE) else None


def stop_cluster(directory: Path, *, status: Status | None = None) -> int | None:
    """Stop the process that runs the cluster in a directory, and wait for its end.

    Return its id, or None if none runs. Raises ClientError.

    If that process was killed, its nodes stop by themselves, and this waits for them.
    """
    process = process_of(directory)
    status = status or Status()
    if process is not None:
        _stop(directory, process, status)
    if process_of(directory) is None and _wait_for_nodes(directory, status):
        process = _last_process(directory)
    status.clear()
    return process


def _stop(directory: Path, process: int, status: Status) -> None:
    try:
        ask_to_stop(process)
    except ProcessLookupError:  # It has just ended.
        pass
    except OSError as error:
        raise ClientError(f"can't stop process {process}: {reason_of(error)}") from None
    deadline_s = time.monotonic() + WAIT_S_MAX
    while process_of(directory) == process:
        if time.monotonic() > deadline_s:
            raise ClientError(f"process {process} has not ended after {WAIT_S_MAX:.0f} s")
        status.show("waiting for the nodes to stop …")
        time.sleep(POLL_S)


def _wait_for_nodes(directory: Path, status: Status) -> bool:
    """If `up` was killed, wait until its nodes have released their ports and data.

    Return False if none was running. Raises ClientError.
    """
    if not (directory / RUNNING_FILE).exists():
        return False
    deadline_s = time.monotonic() + WAIT_S_MAX
    has_waited = False
    while held := _data_in_use(directory):
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"`raftlog up` was killed, and a node still uses {held} after "
                f"{WAIT_S_MAX:.0f} s: stop its process"
            )
        has_waited = True
        status.show("waiting for the nodes to stop …")
        time.sleep(POLL_S)
    with contextlib.suppress(OSError):
        (directory / RUNNING_FILE).unlink()
    return has_waited


def not_running_text(directory: Path) -> str:
    """Say that `raftlog up` is not running here. That says nothing about other clusters."""
    text = f"`raftlog up` is not running in {directory}"
    # The directory of `quorum init` is that of a single node.
    if is_locked(directory / DATA_DIRECTORY / ".lock"):
        return f"{text}, but a node of `raftlog start` is"
    return text + (", but nodes that were started otherwise are" if _data_in_use(directory) else "")


def can_start(directory: Path) -> bool:
    """True if the directory has nodes of `raftlog up`, and nothing else runs them."""
    return bool(prepared_nodes(directory)) and _data_in_use(directory) is None


def _data_in_use(directory: Path) -> Path | None:
    """Return the data directory of a node that is running, or None."""
    return next((lock.parent for lock in directory.glob(LOCKS_OF_NODES) if is_locked(lock)), None)


def write_services(directory: Path, services: Mapping[str, str]) -> None:
    """Store the addresses of the side services for `raftlog status`.

    The console's address may contain an access key, so only the owner can read the file.
    """
    with contextlib.suppress(ClientError):  # They were printed, too.
        replace_file(directory / SERVICES_FILE, json.dumps(services))


def services_of(directory: Path) -> dict[str, str]:
    """Return the addresses of the side services of a running cluster, by name."""
    return last_services_of(directory) or {}


def last_services_of(directory: Path) -> dict[str, str] | None:
    """Return the side services of the last start that became ready. None if they are unknown."""
    try:
        found = json.loads((directory / SERVICES_FILE).read_text(encoding="utf-8"))
    except OSError, ValueError:
        return None
    return found if isinstance(found, dict) else None


def _last_process(directory: Path) -> int | None:
    """Return the id of the last process that has locked the directory."""
    try:
        return int((directory / LOCK_FILE).read_text(encoding="ascii"))
    except OSError, ValueError:
        return None
