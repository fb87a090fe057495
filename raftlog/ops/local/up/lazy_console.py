"""Starts the web console of `raftlog up` on demand.

Until a browser connects, the console is only a listening socket. Its process ends when it has been
idle for a while, and starts again at the next connection.

    console = open_lazily(servers, port=8080, config=None)  # None if a package is missing.
    print(console.address)
    while …:
        console.tick()  # Starts the process when a browser connects.
    console.close()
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

from raftlog.base.system import sockets
from raftlog.base.system.processes import Process, start_child
from raftlog.clients.children.processes import raftlog_command, stop_processes

# The extra `console` installs them.
PACKAGES: Final = ("starlette", "uvicorn", "jinja2", "confluent_kafka")
PORT_DEFAULT: Final = 8080
HOST: Final = "127.0.0.1"
KEY_PARAMETER: Final = "access"  # The query parameter that signs the owner in.
# The key is passed in a variable, because other users of the machine can see a command line.
KEY_VARIABLE: Final = "RAFTLOG_CONSOLE_KEY"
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
    """The socket and the process of the console. `address` is the URL for the browser."""

    def __init__(
        self, listener: socket.socket, servers: str, config: Path | None, *, registry: str | None
    ) -> None:
        self._listener = listener
        self._servers = servers
        self._options: list[str] = []
        if config is not None:
            self._options += ["--client-config", str(config)]
        if registry is not None:
            self._options += ["--registry", registry]
        self._key = "" if config is None else secrets.token_urlsafe(16)
        self._process: Process | None = None
        self._started_s = float("-inf")
        _, port = listener.getsockname()
        query = f"?{KEY_PARAMETER}={self._key}" if self._key else ""
        self.address = f"http://localhost:{port}/{query}"

    @property
    def process_id(self) -> int | None:
        """The process id of the console, or None if it is not running."""
        if self._process is None or self._process.poll() is not None:
            return None
        return self._process.pid

    def tick(self) -> None:
        """Start the console if a browser waits for it.

        To be called a few times a second. Never blocks.
        """
        if self.process_id is not None:
            return
        readable, _, _ = select.select([self._listener], [], [], 0)
        if not readable:
            return
        # A console that has ended so soon after its start would probably fail again.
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
