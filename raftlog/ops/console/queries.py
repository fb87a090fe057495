"""Runs each SQL query in a process of its own, and ends that process at the limits.

query_process.py has the child's side.

The job goes through the child's standard input, because it has the user's password. This module
needs no package of the extra `tables` until a query runs.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from raftlog.base.system.processes import Process, start_child
from raftlog.base.text.display import size_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument, reason_of
from raftlog.clients.connection.session import Session

from .accounts import UserSession
from .cluster import Busy

RUNNING_MAX: Final = 2  # For all users together. Each query computes in one thread.
QUERY_CHARS_MAX: Final = 10_000
REASON_CHARS_MAX: Final = 300
WATCH_S: Final = 0.02  # A process can't fill much memory in this time.
DISCONNECT_POLL_S: Final = 0.1
TURN_WAIT_S: Final = 2.0  # A user who replaces a running query waits for the end of its process.
# The pages that refresh themselves take turns as this user, so one slot stays for typed queries.
LIVE: Final = ""
ADVICE: Final = "narrow it with a condition on _timestamp, or run it with `raftlog sql`"
# The child gets only the environment variables needed by Python, the system, TLS, Kerberos and HTTP
# proxies.
INHERITED: Final = re.compile(
    r"(PYTHON|LD_|DYLD_|LC_|XDG_|SSL_|OPENSSL_|KRB5|GSS|PROCESSOR_).*|.*_PROXY"
    r"|PATH|HOME|LANG|TZDIR|TMPDIR|TE?MP|USER|USERNAME|USERPROFILE"
    r"|(LOCAL)?APPDATA|PROGRAMDATA|SYSTEMROOT|SYSTEMDRIVE|WINDIR",
    re.IGNORECASE,
)


class Limits(NamedTuple):
    """The limits of one query. Half of the memory is for DuckDB's joins, groups and sorting."""

    time_s: float = 30.0
    memory_bytes: int = 2**30
    rows: int = 1000
    csv_bytes: int = 32 * 2**20


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A query, and the session in which it runs.

    `login` has the name and password of a user who has signed in.
    """

    text: str
    limits: Limits
    servers: str
    timeout_s: float
    config: str | None
    inline_config: dict[str, str]
    login: tuple[str, str] | None
    registry: str | None
    local_registry_url: str  # The console's own registry, if `registry` is `local`.
    all_versions: bool = False
    latest_rows: tuple[str, ...] = ()
    as_csv: bool = False

    def session(self) -> Session:
        config = None if self.config is None else Path(self.config)
        if self.login is None:
            return Session(
                self.servers,
                timeout_s=self.timeout_s,
                config=config,
                inline_config=self.inline_config,
            )
        return UserSession(
            self.servers,
            *self.login,
            timeout_s=self.timeout_s,
            config=config,
            inline_config=self.inline_config,
        )


class ResultColumn(NamedTuple):
    name: str
    type: str
    is_number: bool


class Result(msgspec.Struct):
    """The first rows of a query as text, or the problem that has ended it.

    `is_cut` is True if there are more rows. A download has all its rows in `csv` instead.
    """

    columns: list[ResultColumn] = []
    rows: list[list[str | None]] = []
    is_cut: bool = False
    csv: bytes = b""
    guarded_count: int = 0  # The cells of `csv` that have got an apostrophe before a formula.
    warnings: list[str] = []
    problem: str | None = None
    status: int = 400  # The HTTP status of the problem.


def job_of(
    session: Session,
    text: str,
    limits: Limits,
    *,
    registry: str | None,
    local_registry_url: str = "",
    all_versions: bool = False,
    latest_rows: tuple[str, ...] = (),
    as_csv: bool = False,
) -> Job:
    """Return the job for a query in this session. Raises InvalidArgument if it is too long."""
    if len(text) > QUERY_CHARS_MAX:
        raise InvalidArgument(f"the query has more than {QUERY_CHARS_MAX:,} characters")
    return Job(
        text=text,
        limits=limits,
        servers=session.addresses_text,
        timeout_s=session.timeout_s,
        config=None if session.config is None else str(session.config),
        inline_config=dict(session.inline_config or {}),
        login=(session.user, session.password) if isinstance(session, UserSession) else None,
        registry=registry,
        local_registry_url=local_registry_url,
        all_versions=all_versions,
        latest_rows=latest_rows,
        as_csv=as_csv,
    )


class Queries:
    """The queries of all users.

    They have threads of their own, so other pages never wait for them.
    """

    def __init__(self) -> None:
        self.limits = Limits()
        # The user of each query. None stands for all who have no login of their own.
        self.running: list[str | None] = []

    async def run(
        self, job: Job, *, is_gone: Callable[[], Awaitable[bool]], is_live: bool = False
    ) -> Result:
        """Run a query until it ends, or until `is_gone` says that the browser has left.

        Raises Busy, ClientError.
        """
        name, _ = job.login or (None, None)
        user = LIVE if is_live else name
        deadline_s = time.monotonic() + (job.limits.time_s if is_live else TURN_WAIT_S)
        while (reason := self._why_busy(user)) is not None:
            if time.monotonic() >= deadline_s or await is_gone():
                raise Busy(reason)
            await asyncio.sleep(DISCONNECT_POLL_S)
        self.running.append(user)
        abandoned = threading.Event()

        def ended(work: asyncio.Future[Result]) -> None:
            self.running.remove(user)
            if not work.cancelled():
                work.exception()  # Otherwise asyncio would log the error of an abandoned query.

        work = asyncio.get_running_loop().run_in_executor(None, _run, job, abandoned)
        # A callback frees the slot, because this task may be cancelled while the child runs.
        work.add_done_callback(ended)
        try:
            while not work.done() and not await is_gone():
                await asyncio.wait([work], timeout=DISCONNECT_POLL_S)
        finally:
            abandoned.set()
        return await work

    def _why_busy(self, user: str | None) -> str | None:
        """Return why a query of this user can't start now."""
        if user == LIVE and user in self.running:
            return "the current rows of another page are being computed; this page tries again"
        if user is not None and user in self.running:
            return "another query of yours is running; wait for it, or close its page"
        if len(self.running) >= RUNNING_MAX:
            return f"{RUNNING_MAX} queries are running, which is the limit; try again in a moment"
        return None


def _run(job: Job, abandoned: threading.Event) -> Result:
    """Run the job in a child process, and wait for its end. Raises ClientError."""
    # With -P, it imports nothing from the working directory.
    command = [sys.executable, "-P", "-m", f"{__package__}.query_process"]
    environment = {name: value for name, value in os.environ.items() if INHERITED.fullmatch(name)}
    environment["TZ"] = "UTC"  # As on the other pages. Users can't know the zone of the server.
    try:
        process = start_child(
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
    except OSError as error:
        raise Busy(f"the process for the query could not be started: {reason_of(error)}") from None
    with process:
        try:
            assert process.stdin is not None
            with suppress(OSError), process.stdin:  # A child that has ended is reported below.
                process.stdin.write(msgspec.json.encode(job))
            # `communicate` would otherwise flush the closed pipe.
            process.stdin = None
            output, errors = _watch(process, job.limits, abandoned)
        finally:
            process.kill()
    try:
        return msgspec.json.decode(output, type=Result)
    except msgspec.DecodeError:
        _, _, last_line = errors.decode(errors="replace").strip().rpartition("\n")
        reason = last_line[:REASON_CHARS_MAX] or f"status {process.returncode}"
        raise ClientError(f"the process of the query ended without a result: {reason}") from None


def _watch(process: Process, limits: Limits, abandoned: threading.Event) -> tuple[bytes, bytes]:
    """Return the output and the standard error of the child.

    Raises ClientError as soon as it passes a limit.
    """
    import psutil

    deadline_s = time.monotonic() + limits.time_s
    while not abandoned.is_set():
        with suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=WATCH_S)
        if time.monotonic() > deadline_s:
            raise ClientError(f"the query took more than {limits.time_s:g} s; {ADVICE}")
        with suppress(psutil.Error):  # It is just ending.
            if psutil.Process(process.pid).memory_info().rss > limits.memory_bytes:
                raise too_large(limits)
    raise ClientError("the query was stopped")


def too_large(limits: Limits) -> ClientError:
    return ClientError(
        f"the query needs more memory than its limit of {size_text(limits.memory_bytes)} allows; "
        f"{ADVICE}"
    )
