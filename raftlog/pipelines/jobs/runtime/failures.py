"""Finds the cause of an error, so that the advice can follow it.

Our errors wrap those of libraries, so the whole chain is searched, from the outside in. Only the
texts of other programs are read, and only where those have neither types nor codes.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.clients.connection.errors import (
    BadClientFile,
    ClientError,
    InvalidArgument,
    Refused,
    SubjectForbidden,
    Unreachable,
)
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.problems import Cause, Problem

CHAIN_LENGTH_MAX: Final = 20
# A runner learns only the last line of a process that could not start. These words give the cause.
BAD_CLIENT_FILE: Final = "can't use the client properties"
ERRNOS: Final[Mapping[int | None, Cause]] = {
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), Cause.NOT_WRITABLE),
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), Cause.TARGET_FULL),
    **dict.fromkeys((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EFBIG), Cause.LIMIT_REACHED),
    **dict.fromkeys((errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EEXIST), Cause.FILE_MISSING),
}
# A whole SQLSTATE goes before its class, which is its first two characters.
SQL_STATES: Final = {
    **dict.fromkeys(("08", "57P01", "57P02", "57P03"), Cause.UNREACHABLE),
    **dict.fromkeys(("3F000", "42P01", "42P10", "42703", "42804", "42883"), Cause.TABLE_CHANGED),
    "25006": Cause.NOT_WRITABLE,
    "28": Cause.LOGIN_REFUSED,
    "42501": Cause.RIGHT_MISSING,
    "53": Cause.LIMIT_REACHED,
    "53100": Cause.TARGET_FULL,
    "55006": Cause.TABLE_LOCKED,  # Another process reads the slot.
    "55P03": Cause.TABLE_LOCKED,
}
RESOURCES: Final[Mapping[int, str]] = {
    Code.TOPIC_AUTHORIZATION_FAILED: "topic",
    Code.GROUP_AUTHORIZATION_FAILED: "group",
    Code.CLUSTER_AUTHORIZATION_FAILED: "cluster",
    Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED: "transactional-id",
}
KAFKA_CODES: Final[Mapping[int, Cause]] = {
    Code.UNKNOWN_TOPIC_OR_PARTITION: Cause.TOPIC_MISSING,
    Code.UNKNOWN_TOPIC_ID: Cause.TOPIC_MISSING,
    Code.MESSAGE_TOO_LARGE: Cause.TOO_LARGE,
    Code.INVALID_RECORD: Cause.TOPIC_REFUSES,
    Code.INVALID_TIMESTAMP: Cause.TOPIC_REFUSES,
    Code.POLICY_VIOLATION: Cause.TOPIC_REFUSES,
    Code.LEADER_NOT_AVAILABLE: Cause.UNAVAILABLE,
    Code.KAFKA_STORAGE_ERROR: Cause.UNAVAILABLE,
    19: Cause.UNAVAILABLE,  # NOT_ENOUGH_REPLICAS
    20: Cause.UNAVAILABLE,  # NOT_ENOUGH_REPLICAS_AFTER_APPEND
    58: Cause.LOGIN_REFUSED,  # SASL_AUTHENTICATION_FAILED
    -169: Cause.LOGIN_REFUSED,  # _AUTHENTICATION of librdkafka
    -181: Cause.LOGIN_REFUSED,  # _SSL of librdkafka
}
# libpq gives a failed login no SQLSTATE.
LIBPQ_TEXTS: Final = {
    Cause.LOGIN_REFUSED: "authentication failed|no password supplied|pg_hba.conf|"
    "not permitted to log in|role .* does not exist|certificate",
    Cause.RIGHT_MISSING: "permission denied (for|to)|must be superuser|"
    "is not currently accepting connections",
    Cause.LIMIT_REACHED: "too many (clients|connections)|slots are reserved|max_wal_senders",
    Cause.TABLE_CHANGED: "database .* does not exist",
}
# The reasons for which PostgreSQL refuses a connection. Each has its own fix.
REFUSAL_TEXTS: Final = {
    "hba": "pg_hba.conf",
    "login": "not permitted to log in",
    "role-limit": "too many connections for role",
    "database-limit": "too many connections for database",
    "connect": "permission denied for database",
    "replication": "to start wal ?sender",
    "expiry": "password authentication failed",
}
# The error texts of delta-rs, Arrow, DuckDB, SQLite and object stores.
STORE_TEXTS: Final = {
    Cause.LOGIN_REFUSED: "invalid_?access_?key|signature_?does_?not_?match|expired_?token|"
    "401 unauthorized|invalid peer certificate",
    Cause.TARGET_FULL: "no space left|disk is full|disk quota exceeded|storagefull",
    Cause.NOT_WRITABLE: "(permission|access)[ _]?(is )?denied|operation not permitted|"
    "read-only file system|readonly database|unable to open database file|403 forbidden",
    Cause.TABLE_LOCKED: "database is locked",
    Cause.LIMIT_REACHED: "too many open files|out of memory|file too large",
    Cause.FILE_MISSING: "no such file|not a directory|no_?such_?bucket|no files found|"
    "object at location .* not found",
    Cause.FILE_DAMAGED: "file is not a database|disk image is malformed|parquet magic bytes|"
    "corrupt footer|invalid parquet file|invalid json in log|json error: ",
    Cause.UNREACHABLE: "connection (refused|reset)|error sending request|network_connection|"
    "could not connect|503 service unavailable",
}


class UnusableClientFile(InvalidArgument):
    """A job can't start, because of its file of client properties."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{BAD_CLIENT_FILE}: {reason}")


class _Clue(NamedTuple):
    code: Cause | None
    figures: Mapping[str, int | str]


def explained[E: BaseException](error: E, code: Cause | None = None, /, **figures: int | str) -> E:
    """Return the error, which now carries its cause, or figures for its fix, or both."""
    vars(error).setdefault("_clues", []).append(_Clue(code, figures))
    return error


def failure_of(error: BaseException) -> Problem:
    """Return an error of a job as a value."""
    chain = list(_chain(error))
    clues: list[_Clue] = [clue for each in chain for clue in vars(each).get("_clues", ())]
    for each in chain:
        clues.append(_clue_in(each))
        if clues[-1].code is not None:
            break
    # Jobs raise Unreachable for much that they retry, so any other cause goes first.
    is_outage = any(isinstance(each, Unreachable | ConnectionError) for each in chain)
    default = Cause.UNREACHABLE if is_outage else Cause.ERROR
    code = next((clue.code for clue in clues if clue.code is not None), default)
    figures = {name: value for clue in reversed(clues) for name, value in clue.figures.items()}
    return Problem(code, detail=str(error), figures=figures)


def crash_of(text: str) -> Problem:
    """Return why the last process of a job has ended, from the text that has its last line."""
    return Problem(Cause.CLIENT_FILE if BAD_CLIENT_FILE in text else Cause.CRASHED, detail=text)


def user_of(session: Session) -> str:
    """Return the name that ACLs have for the user of a session, or "" if it is not known."""
    with suppress(ClientError):
        return "" if session.login is None else session.login.user
    return ""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(CHAIN_LENGTH_MAX):
        if error is None:
            return
        yield error
        error = error.__cause__ or error.__context__


def _clue_in(error: BaseException) -> _Clue:
    """The libraries are optional, so their errors are recognized without importing them."""
    # These imports take time.
    import ssl

    from raftlog.node.network.security.sasl_client import LoginFailed

    if isinstance(error, Refused):
        return _kafka_clue(error.code)
    if isinstance(error, BadClientFile):
        return _Clue(Cause.CLIENT_FILE, {})
    if isinstance(error, SubjectForbidden):
        return _Clue(Cause.RIGHT_MISSING, {})
    if isinstance(error, ClientError | ConnectionError | ssl.SSLEOFError):
        return _Clue(None, {})
    if isinstance(error, LoginFailed | ssl.SSLError):
        return _Clue(Cause.LOGIN_REFUSED, {})
    if isinstance(error, MemoryError):
        return _Clue(Cause.LIMIT_REACHED, {})
    if hasattr(error, "sqlstate"):
        figures: dict[str, int | str] = {"system": "postgres"}
        if "PL/pgSQL function" in str(error):
            figures["in_function"] = 1
        if closed := re.search(r'database "([^"]+)" is not currently accepting', str(error)):
            figures["closed_database"] = closed[1]
        if error.sqlstate is None and (refusal := _found_in(str(error), REFUSAL_TEXTS)):
            figures["refusal"] = refusal
        if client := re.search(r'(?:for|from) host "([^"]+)"', str(error)):
            figures["client"] = client[1]
        return _Clue(_database_cause(error.sqlstate, str(error)), figures)
    if error.args and type(error.args[0]).__name__ == "KafkaError":
        return _kafka_clue(error.args[0].code())
    if isinstance(error, OSError) and error.errno in ERRNOS:
        path = {"path": error.filename} if isinstance(error.filename, str) else {}
        return _Clue(ERRNOS[error.errno], path)
    if "Delta table is append-only" in str(error):
        return _Clue(Cause.TABLE_CHANGED, {"property": "delta.appendOnly"})
    if violated := re.search(r"Failed checks:\s+- check constraint `(\w+)`", str(error)):
        return _Clue(Cause.TABLE_CHANGED, {"constraint": violated[1]})
    return _Clue(_found_in(str(error), STORE_TEXTS), {})


def _kafka_clue(code: int) -> _Clue:
    if code in RESOURCES:
        return _Clue(Cause.RIGHT_MISSING, {"resource": RESOURCES[code]})
    if code == Code.INVALID_TIMESTAMP:
        return _Clue(Cause.TOPIC_REFUSES, {"config": "message.timestamp"})
    return _Clue(KAFKA_CODES.get(code), {})


def _database_cause(state: str | None, text: str) -> Cause | None:
    if state is None:
        return _found_in(text, LIBPQ_TEXTS)
    return SQL_STATES.get(state) or SQL_STATES.get(state[:2], Cause.ERROR)


def _found_in[K](text: str, patterns: Mapping[K, str]) -> K | None:
    return next((code for code, each in patterns.items() if re.search(each, text.lower())), None)
