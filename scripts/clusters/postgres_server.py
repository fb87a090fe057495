"""A real PostgreSQL server on loopback, for tests and benchmarks.

The programs are found in the directories of the variable POSTGRES_PATH, in Debian's places, and on
the PATH.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg

from raftlog.ops.local.ports import free_ports

VERSIONS: Final = (15, 18)  # The oldest one that raftlog supports, and the newest one.
HOST: Final = "127.0.0.1"
START_S_MAX: Final = 120.0
NOBODY: Final = 65534
# PostgreSQL refuses to run as root.
UNPRIVILEGED: Final[Mapping[str, Any]] = (
    {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.getuid() == 0 else {}
)
SETTINGS: Final = {
    "wal_level": "logical",
    "fsync": "off",
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "max_replication_slots": "40",
    "max_wal_senders": "20",
}


@cache
def installations() -> dict[int, Path]:
    """Return the directory with the server's programs, for each major version that is installed."""
    directories = [Path(each) for each in os.environ.get("POSTGRES_PATH", "").split(":") if each]
    directories += Path("/usr/lib/postgresql").glob("*/bin")
    if program := shutil.which("postgres"):
        directories.append(Path(program).resolve().parent)
    found: dict[int, Path] = {}
    for directory in directories:
        with suppress(OSError, subprocess.CalledProcessError):
            command = [str(directory / "postgres"), "--version"]
            output = subprocess.check_output(command, text=True, **UNPRIVILEGED)
            found.setdefault(int(re.findall(r"\d+", output)[0]), directory)
    return found


class PostgresServer:
    """A server with a new data directory, which runs within a `with` block.

    No user needs a password.
    """

    def __init__(
        self,
        version: int,
        settings: Mapping[str, str] | None = None,
        *,
        superuser: str = "postgres",
    ) -> None:
        self.superuser = superuser
        self.version = version
        self.settings = {**SETTINGS, **(settings or {})}  # A change applies at the next start.
        (self.port,) = free_ports(1)
        self.directory = Path(tempfile.mkdtemp(prefix="raftlog-postgres-"))
        self.data = self.directory / "data"
        self.process: subprocess.Popen[bytes] | None = None
        if UNPRIVILEGED:
            os.chown(self.directory, NOBODY, NOBODY)

    def __enter__(self) -> PostgresServer:
        """Start the server. It gets an empty database cluster, unless `data` has one already."""
        try:
            if not self.data.exists():
                options = ["--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync"]
                self.run_program("initdb", f"--username={self.superuser}", *options, str(self.data))
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGQUIT)
        shutil.rmtree(self.directory, ignore_errors=True)

    def url(self, database: str = "postgres", user: str = "") -> str:
        return f"postgresql://{user or self.superuser}@{HOST}:{self.port}/{database}"

    def connect(self, database: str = "postgres") -> psycopg.Connection[Any]:
        """Return a connection of the superuser that commits each statement."""
        return psycopg.connect(self.url(database), autocommit=True)

    def create_database(self, name: str) -> None:
        with self.connect() as connection:
            # The default strategy would write each page of the template to the WAL.
            connection.execute(f'CREATE DATABASE "{name}" STRATEGY FILE_COPY')

    def clone(self) -> PostgresServer:
        """Return a server with the files of this stopped one, which is cheaper than initdb.

        Both have the same system identifier.
        """
        assert self.process is None
        clone = PostgresServer(self.version, self.settings, superuser=self.superuser)
        subprocess.run(["cp", "-a", self.data, clone.data], check=True)
        return clone

    def run_program(self, name: str, *arguments: str) -> None:
        """Run one of PostgreSQL's programs as the user of the server."""
        command = [str(installations()[self.version] / name), *arguments]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, **UNPRIVILEGED)
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        program = installations()[self.version] / "postgres"
        options = [f"--{name}={value}" for name, value in self.settings.items()]
        log = self.directory / "server.log"
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                [str(program), "-D", str(self.data), "-p", str(self.port), *options],
                cwd=self.directory,
                stdout=output,
                stderr=output,
                **UNPRIVILEGED,
            )
        deadline_s = time.monotonic() + START_S_MAX
        while True:
            with suppress(psycopg.OperationalError):
                self.connect().close()
                return
            assert self.process.poll() is None, log.read_text(errors="replace")
            assert time.monotonic() < deadline_s, "PostgreSQL has not started"
            time.sleep(0.02)

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        """Stop the server. The default is its fast shutdown, which writes a checkpoint."""
        if self.process is not None:
            self.process.send_signal(how)
            self.process.wait(START_S_MAX)
            self.process = None

    def kill(self) -> None:
        """Kill all processes of the server at once, as in a crash."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)  # It must not start new processes meanwhile.
        children = psutil.Process(self.process.pid).children()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        self.stop(signal.SIGKILL)
        # The next start fails while an old process still has the shared memory.
        while any(map(_is_alive, children)):
            time.sleep(0.01)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
