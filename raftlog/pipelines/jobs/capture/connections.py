"""Opens connections to PostgreSQL, and turns psycopg's errors into ours."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from raftlog.clients.connection.errors import ClientError, InvalidArgument, Unreachable
from raftlog.pipelines.jobs.runtime.failures import explained

type Connection = psycopg.Connection[Any]

# A URL may override these. Without keepalives, a vanished server is noticed only after hours.
DEFAULTS: Final = {
    "connect_timeout": "10",
    "keepalives_idle": "20",
    "keepalives_interval": "5",
    "keepalives_count": "4",
    "tcp_user_timeout": "60000",
}
# The defaults of a role or a database must not change the text of values, or how it is read.
SETTINGS: Final = {
    "DateStyle": "ISO, YMD",
    "TimeZone": "UTC",
    "IntervalStyle": "iso_8601",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
    "standard_conforming_strings": "on",
    "row_security": "off",  # A policy then raises an error, and does not hide rows.
    "statement_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
}
TRANSACTION_TIMEOUT_VERSION: Final = 170000
POOLER_PROBES: Final = 5  # A busy pooler can give two clients the same sessions again by chance.
USE_NO_POOLER: Final = "give the address of PostgreSQL itself, such as Supabase's direct connection"
# Matches a URL with an unescaped `@` or `/` in its password. libpq would take the rest of the
# password for the host or the database, and errors would show it.
STRAY_AT: Final = re.compile(r"postgres(ql)?://([^@/]*@|[^@/?]*/)[^?]*@")
# A line of psycopg's error if several hosts, or several addresses of one, have failed.
HOST_FAILURE: Final = re.compile(
    r"^- host: '?(.*?)'?, port: '?(.*?)'?, hostaddr: \S*: (.*)", re.MULTILINE
)
ADDRESS_PARTS: Final = ("service", "host", "hostaddr", "port", "dbname", "user")
# The classes of SQLSTATE for errors that go away by themselves: connections, conflicts between
# transactions, exhausted resources, objects in use, timeouts of transactions, shutdowns, and a
# server that is read-only, as during a failover.
TEMPORARY_STATES: Final = ("08", "25006", "25P03", "25P04", "40", "53", "55006", "55P03", "57")
# libpq gives a failed login no SQLSTATE, so only its text tells a refusal from an outage.
REFUSALS: Final = (
    "authentication failed",
    "no password supplied",
    "pg_hba.conf",
    "does not exist",
    "permission denied",
    "not permitted to log in",
    "must be superuser",
)


def parse_url(url: str) -> dict[str, str]:
    """Return the parameters of a URL, or of libpq's `host=… dbname=…`. Raises InvalidArgument."""
    if not STRAY_AT.match(url):
        # The reason that libpq gives can quote the password.
        with suppress(psycopg.Error, UnicodeError):
            return {name: str(value) for name, value in conninfo_to_dict(url).items()}
    raise InvalidArgument(
        "the database must be given as postgresql://USER@HOST:PORT/DATABASE, "
        "with special characters percent-encoded"
    )


def address_of(url: str) -> str:
    """Return where a URL points, without secrets. To connect there later, see addresses.py."""
    parameters = parse_url(url)
    return make_conninfo(**{name: parameters[name] for name in ADDRESS_PARTS if name in parameters})


def servers_of(url: str) -> list[dict[str, str]]:
    """Return the parameters that choose each server, or nothing unless a URL names several."""
    given = parse_url(url)
    lists = {name: given[name].split(",") for name in ("host", "hostaddr", "port") if name in given}
    count = max(map(len, lists.values()), default=1)
    several = {name: values for name, values in lists.items() if len(values) == count > 1}
    return [dict(zip(several, each, strict=True)) for each in zip(*several.values(), strict=True)]


def open_connection(url: str, *, application: str, **parameters: str) -> Connection:
    """Return a connection that commits each statement. Raises Unreachable, ClientError.

    `application` is its name in `pg_stat_activity`. It lacks SETTINGS: see `local_settings`.
    """
    fixed = {"application_name": application, "client_encoding": "UTF8"}
    conninfo = make_conninfo(**(DEFAULTS | parse_url(url) | fixed | parameters))
    try:
        return psycopg.connect(conninfo, autocommit=True, prepare_threshold=None)
    except psycopg.Error as error:
        reason = _reasons_of_hosts(error) or reason_of(error)
        kind = ClientError if any(text in reason for text in REFUSALS) else Unreachable
        given = parse_url(url)
        user = given.get("user") or os.environ.get("PGUSER", "")
        failure = kind(f"can't connect to PostgreSQL: {reason}")
        raise explained(failure, login=user, database=given.get("dbname", "")) from None


def connect(url: str, *, application: str, **parameters: str) -> Connection:
    """Return a connection like `open_connection`, whose session has SETTINGS.

    Raises ClientError if a pooler would pass that session on to other clients.
    """
    connection = open_connection(url, application=application, **parameters)
    try:
        with database_errors():
            if "replication" not in parameters and _is_shared(connection, url, application):
                raise ClientError(f"the URL leads to a pooler in transaction mode; {USE_NO_POOLER}")
            connection.execute(_set_all("SET", _settings_of(connection)))
    except BaseException:
        connection.close()
        raise
    return connection


def process_of(connection: Connection) -> int:
    """Return the id of the server's process. A proxy makes up the one in `connection.info`."""
    ((pid,),) = connection.execute("SELECT pg_catalog.pg_backend_pid()").fetchall()
    return int(pid)


def _is_shared(connection: Connection, url: str, application: str) -> bool:
    """True if the session behind a connection changes, or also serves a second connection."""
    pid = process_of(connection)
    if pid == connection.info.backend_pid:
        return False
    with open_connection(url, application=application) as other:
        return any(
            process_of(connection) != pid or process_of(other) == pid for _ in range(POOLER_PROBES)
        )


def local_settings(connection: Connection, more: Mapping[str, str]) -> str:
    """Return the statements that give SETTINGS and `more` to the open transaction only."""
    return _set_all("SET LOCAL", {**_settings_of(connection), **more})


def _settings_of(connection: Connection) -> dict[str, str]:
    has_timeout = connection.info.server_version >= TRANSACTION_TIMEOUT_VERSION
    return SETTINGS | ({"transaction_timeout": "0"} if has_timeout else {})


def _set_all(command: str, settings: Mapping[str, str]) -> str:
    return "; ".join(f"{command} {name} = '{value}'" for name, value in settings.items())


@contextmanager
def database_errors() -> Iterator[None]:
    """Raise an error of psycopg as Unreachable if a retry may help, and else as ClientError."""
    try:
        yield
    except psycopg.Error as error:
        kind = Unreachable if is_temporary(error) else ClientError
        raise kind(f"PostgreSQL: {reason_of(error)}") from None


def is_temporary(error: psycopg.Error) -> bool:
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(TEMPORARY_STATES)


def _reasons_of_hosts(error: psycopg.Error) -> str:
    """Return why each host has failed, if there are several. The first line has only the last."""
    reasons = []
    for host, port, text in HOST_FAILURE.findall(str(error)):
        reason = " ".join(text.removeprefix("connection failed: ").split())
        reasons.append(reason if "connection to server" in reason else f"{host}:{port}: {reason}")
    return "; ".join(reasons)


def reason_of(error: psycopg.Error) -> str:
    """Return the first line of an error. The others can quote the values of a row."""
    text = error.diag.message_primary or str(error).strip().partition("\n")[0]
    return " ".join(text.removeprefix("connection failed: ").split())
