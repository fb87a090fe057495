"""The console of a cluster that runs on this machine, for `raftlog up`.

Until somebody opens it, it is only a socket that listens.

    console = open_lazily(servers, port=8080, config=None)     # None if the packages of the console are not installed.
    print(console.address)
    while …:
        console.tick()                                         # Starts the console when a browser connects. Costs a microsecond.
    console.close()

The console ends when nobody has used it for a while, and starts again when it is needed.
"""

from __future__ import annotations

import secrets
import select
import socket
import subprocess
import time
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftlog.local.processes import raftlog_command, stop_processes
from raftlog.system import sockets
from raftlog.system.processes import Process, start_child

# The extra `console` installs them.
PACKAGES: Final = ("starlette", "uvicorn", "jinja2", "confluent_kafka")
PORT_DEFAULT: Final = 8080
HOST: Final = "127.0.0.1"
KEY_PARAMETER: Final = "access"  # The query parameter that signs the owner in.
KEY_VARIABLE: Final = "RAFTLOG_CONSOLE_KEY"  # Not an option: other users of the machine see those.
IDLE_S_MAX: Final = 600
FAILED_PAUSE_S: Final = 5.0
WAITING_MAX: Final = 16
STOP_S_MAX: Final = 3.0


def open_lazily(
    servers: str,
    *,
    port: int = PORT_DEFAULT,
    config: Path | None = None,
    registry: str | None = None,
) -> LazyConsole | None:
    """Listen for the browser, on another port if this one is taken.

    Returns None if a package is missing.

    `config` has the client properties of a cluster that needs a login. The address then has a key,
    which stands for that login. With a `registry`, as in `raftlog console --registry`, the console
    decodes records.
    """
    if any(find_spec(name) is None for name in PACKAGES):
        return None
    for chosen in (port, 0):
        listener = socket.socket()
        with suppress(OSError):
            sockets.bind_unshared(listener, HOST, chosen)
            listener.listen(WAITING_MAX)
            return LazyConsole(listener, servers, config, registry=registry)
        listener.close()
    return None


class LazyConsole:
    """`address` is what to open in the browser."""

    def __init__(
        self, listener: socket.socket, servers: str, config: Path | None, *, registry: str | None
    ) -> None:
        self._listener = listener
        self._servers = servers
        self._options = (["--config", str(config)] if config is not None else []) + (
            ["--registry", registry] if registry is not None else []
        )
        self._key = "" if config is None else secrets.token_urlsafe(16)
        self._process: Process | None = None
        self._started_s = float("-inf")
        self.address = f"http://localhost:{listener.getsockname()[1]}/" + (
            f"?{KEY_PARAMETER}={self._key}" if self._key else ""
        )

    @property
    def process_id(self) -> int | None:
        """The process of the console, None if it does not run."""
        return (
            self._process.pid
            if self._process is not None and self._process.poll() is None
            else None
        )

    def tick(self) -> None:
        """Start the console if a browser waits for it.

        To be called a few times a second. Never blocks.
        """
        if self.process_id is not None or not select.select([self._listener], [], [], 0)[0]:
            return
        # It has just ended, and would again.
        if time.monotonic() - self._started_s < FAILED_PAUSE_S:
            return
        self._started_s = time.monotonic()
        options = [
            "--socket",
            str(self._listener.fileno()),
            "--idle",
            str(IDLE_S_MAX),
            "--no-open",
            "-b",
            self._servers,
        ]
        command = raftlog_command("console", *options, *self._options)
        start = partial(
            start_child,
            command,
            variables={KEY_VARIABLE: self._key},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self._process = sockets.start_with(self._listener, start)

    def close(self) -> None:
        """End the console."""
        self._listener.close()
        stop_processes([self._process], timeout_s=STOP_S_MAX)
