"""PgBouncer in transaction mode, in front of a PostgreSQL server."""

from __future__ import annotations

import shutil
import subprocess
from typing import Final

import psycopg
from clusters.postgres_server import HOST, UNPRIVILEGED, PostgresServer

from tests.waiting import WAIT_S, eventually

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
default_pool_size = 2
server_login_retry = 1
"""


class Pooler:
    def __init__(self, server: PostgresServer, *, port: int) -> None:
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
                host=HOST, port=self._port, server_port=server.port, user=server.superuser
            )
        )
        self._process = subprocess.Popen([str(PROGRAM), "--quiet", config], **UNPRIVILEGED)
        eventually(self._answers, "PgBouncer", ignoring=psycopg.OperationalError)
        return self

    def _answers(self) -> bool:
        psycopg.connect(self.url("postgres")).close()
        return True

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait(WAIT_S)

    def restart(self) -> None:
        self.__exit__()
        self.__enter__()
