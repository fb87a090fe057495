"""PgBouncer in transaction mode, in front of a PostgreSQL server."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from typing import Final

import psycopg

from .local_cluster import READY_TIMEOUT_S, wait_until
from .postgres_server import HOST, UNPRIVILEGED, PostgresServer

PROGRAM: Final = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
CONFIG: Final = """
[databases]
* = host={host} port={server_port} user={user}
[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {session_count}
server_login_retry = 1
"""


class Pooler:
    """It runs within a `with` block. The clients of a database share `session_count` sessions."""

    def __init__(self, server: PostgresServer, *, port: int, session_count: int = 2) -> None:
        self._session_count = session_count
        self._server = server
        self._port = port

    @staticmethod
    def is_installed() -> bool:
        return PROGRAM is not None

    def url(self, database: str) -> str:
        return f"postgresql://{self._server.superuser}@{HOST}:{self._port}/{database}"

    def __enter__(self) -> Pooler:
        server = self._server
        config = server.directory / "pgbouncer.ini"
        config.write_text(
            CONFIG.format(
                host=HOST,
                port=self._port,
                server_port=server.port,
                user=server.superuser,
                session_count=self._session_count,
            )
        )
        self._process = subprocess.Popen([str(PROGRAM), "--quiet", config], **UNPRIVILEGED)
        wait_until(self._answers, what="PgBouncer", timeout_s=READY_TIMEOUT_S)
        return self

    def _answers(self) -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(self.url("postgres")):
            return True
        return False

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def restart(self) -> None:
        self.__exit__()
        self.__enter__()
