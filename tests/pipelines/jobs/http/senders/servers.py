"""Runs `raftlog http` as a process, and sends requests to it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Final, NamedTuple, Self

from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.ops.local.ports import free_ports
from tests.waiting import WAIT_S, eventually

HOST: Final = "127.0.0.1"


class Answer(NamedTuple):
    status: int
    body: bytes
    retry_after: str | None


def post(
    port: int, target: str, body: bytes | Iterable[bytes], headers: Mapping[str, str] | None = None
) -> Answer:
    """`target` is a topic with an optional query. Raises OSError, HTTPException."""
    with closing(HTTPConnection(HOST, port, timeout=WAIT_S)) as connection:
        connection.request("POST", f"/topics/{target}", body, dict(headers or {}))
        response = connection.getresponse()
        return Answer(response.status, response.read(), response.getheader("Retry-After"))


def is_healthy(port: int) -> bool:
    try:
        with closing(HTTPConnection(HOST, port, timeout=WAIT_S)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
    except ConnectionError:
        return False


class HttpServer:
    """Runs during a `with` block. Its log must have no traceback, and not the secret."""

    def __init__(
        self,
        servers: str,
        directory: Path,
        *arguments: str,
        secret: str = "",
        program: Sequence[str] = tuple(raftlog_command()),
    ) -> None:
        (self.port,) = free_ports(1)
        self._command = [*program, "http", *arguments, "--port", str(self.port), "-b", servers]
        self._log = directory / f"http-{self.port}.log"
        self._secret = secret

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        log = self._log.read_text()
        assert "Traceback" not in log, log
        assert not any(secret in log for secret in self._secret.split())

    def url_of(self, topic: str) -> str:
        return f"http://{HOST}:{self.port}/topics/{topic}"

    def start(self) -> None:
        def is_ready() -> bool:
            assert self.process.poll() is None, self._log.read_text()
            return is_healthy(self.port)

        variables = {"RAFTLOG_HTTP_SECRET": self._secret} if self._secret else {}
        self.process = start_process(self._command, self._log, variables=variables)
        eventually(is_ready, "raftlog http to start")

    def kill(self) -> None:
        kill_processes([self.process])
