"""Lets a command ask a process on the same machine to read its file again.

A signal would bring no answer, and does not exist on Windows. So the process has a private
temporary directory. A request is an empty file in it, so it carries nothing. The directory is not
beside the file, which may be in a read-only place such as /etc.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from raftlog.base.system.files import open_file, patiently, temporary_directories
from raftlog.base.system.locks import try_lock
from raftlog.base.system.permissions import is_own, is_root
from raftlog.clients.connection.errors import ClientError, file_errors

PREFIX: Final = "raftlog-mailbox-"
OWNER_FILE: Final = "owner.json"  # It is locked for as long as its process lives.
REQUEST: Final = ".request"
ANSWER: Final = ".answer"
POLL_S: Final = 0.05
OPEN_INTERVAL_S: Final = 5.0

type Role = Literal["runner", "up"]


class Mailbox:
    """The side of the process. No method raises an error, because its other work must continue."""

    def __init__(self, role: Role, file: Path) -> None:
        self._owner = {"role": role, "file": str(file.absolute()), "process_id": os.getpid()}
        self._directory: Path | None = None
        self._opened = ExitStack()
        self._open_s = 0.0  # The time of the next attempt.
        for address in _addresses():  # A killed process leaves its directory behind.
            if is_own(address.directory) and not address.is_alive():
                shutil.rmtree(address.directory, ignore_errors=True)
        self._open()

    def take(self) -> Path | None:
        """Remove one request, and return it for `answer`. Call this often."""
        directory = self._directory
        # Systems delete old temporary files.
        if directory is None or not is_own(directory / OWNER_FILE):
            if time.monotonic() >= self._open_s:
                self._open()
            return None
        with suppress(OSError):
            for name in os.listdir(directory):
                if name.endswith(REQUEST):
                    (directory / name).unlink()
                    return directory / name
        return None

    def answer(self, request: Path, document: object) -> None:
        draft = request.with_suffix(".tmp")
        with suppress(OSError):
            draft.write_text(json.dumps(document), encoding="ascii")
            patiently(draft.replace, request.with_suffix(ANSWER))

    def close(self) -> None:
        self._opened.close()
        self._directory = None

    def _open(self) -> None:
        self.close()
        for place in temporary_directories():
            with suppress(OSError), ExitStack() as stack:
                directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=place))
                stack.callback(shutil.rmtree, directory, ignore_errors=True)
                fd = open_file(directory / OWNER_FILE, os.O_RDWR | os.O_CREAT)
                stack.callback(os.close, fd)
                try_lock(fd)  # Others try the lock only after the file has its content.
                os.write(fd, json.dumps(self._owner).encode())
                self._directory = directory
                self._opened = stack.pop_all()
                return
        self._open_s = time.monotonic() + OPEN_INTERVAL_S


class Address(NamedTuple):
    """The mailbox of another process."""

    directory: Path
    role: Role
    file: Path
    process_id: int

    def is_alive(self) -> bool:
        try:
            with open(self.directory / OWNER_FILE, "r+b", opener=open_file) as file:
                return not try_lock(file.fileno())
        except OSError:
            return False

    def ask(self, *, timeout_s: float) -> Any:
        """Send a request, and return the answer. Raises ClientError."""
        request = self.directory / f"{uuid.uuid4().hex}{REQUEST}"
        answer = request.with_suffix(ANSWER)
        subject = f"the runner of {self.file} (process {self.process_id})"
        deadline_s = time.monotonic() + timeout_s
        try:
            with file_errors(self.directory, ValueError):
                request.touch(exist_ok=False)
                while not answer.is_file():
                    if not self.is_alive():
                        raise ClientError(f"{subject} has ended before it could answer")
                    if time.monotonic() >= deadline_s:
                        raise ClientError(
                            f"{subject} has not answered in {timeout_s:g} s; see its log"
                        )
                    time.sleep(POLL_S)
                return json.loads(patiently(answer.read_bytes))
        finally:
            for path in (request, answer):  # A request that was given up must not apply later.
                with suppress(OSError):
                    path.unlink()


def find_mailboxes() -> list[Address]:
    """Return the mailboxes of this user's processes. Root finds those of all users."""
    return [address for address in _addresses() if address.is_alive()]


def _addresses() -> Iterator[Address]:
    for place in temporary_directories():
        try:
            directories = list(place.glob(f"{PREFIX}*"))
        except OSError:  # One unusable place must not keep a cluster from starting.
            continue
        for directory in directories:
            path = directory / OWNER_FILE
            with suppress(OSError, ValueError, KeyError, TypeError):
                if (is_own(directory) or is_root()) and path.is_file():
                    with open(path, "rb", opener=open_file) as file:
                        owner = json.load(file)
                    yield Address(
                        directory, owner["role"], Path(owner["file"]), owner["process_id"]
                    )
