"""The errors of clients and tools.

`raftlog.base.errors` has those of nodes, and takes too long to import for a command.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.text.decoding import NotText
from raftlog.base.text.passwords import without_passwords

# How a command gets client properties, for advice. `--config` is a topic's config in some commands.
CONFIG_OPTION: Final = "--client-config"


class ClientError(Exception):
    """The base of all errors of `Admin` and the other tools.

    `str()` is one line that says what failed. The problems of a file for `apply` have a line each.
    """

    def __str__(self) -> str:
        """Hide passwords, and escape control characters, which could command a terminal."""
        from raftlog.base.text.display import printable

        return printable(without_passwords(super().__str__()))


class InvalidArgument(ClientError):
    """An argument is wrong, or contradicts another one."""


class Itemized(ClientError):
    """Several problems, with one on each line of the message."""


class Mistakes(Itemized, InvalidArgument):
    """A file has mistakes."""


class Interrupted(ClientError):
    """The user pressed Ctrl-C, and there is still something to report."""


class Transient(ClientError):
    """An error that may end by itself, so that long-running work tries again."""


class Unreachable(ClientError):
    """No server of the cluster answered in time."""


class NoAnswer(Unreachable):
    """A server did not answer in time, but neither refused nor closed the connection."""


class NoLocalCluster(Unreachable):
    """Nothing listens at the default address. `str()` adds advice to `problem`."""

    @property
    def problem(self) -> str:
        return super().__str__()

    def __str__(self) -> str:
        return (
            f"{self.problem}; `raftlog up` starts a cluster there, "
            "and `raftlog status` says where the one of this directory listens"
        )


class LeaderUnavailable(ClientError):
    """A partition has no leader that answers. Another one may be elected soon."""


class InvalidCertificate(ClientError):
    """The certificate of a server was refused. `reason` is the explanation of OpenSSL."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class LoginRefused(ClientError):
    """A server did not accept the login of the client properties."""


class BadClientFile(ClientError):
    """A file of client properties, or a certificate that it names, is unreadable or wrong."""


class SubjectForbidden(ClientError):
    """The schema registry refused a request, because no ACL allows it."""


class Refused(ClientError):
    """A server answered a request, or one item of it, with an error.

    `code` is Kafka's error code.
    """

    def __new__(cls, code: int, message: str) -> Refused:
        """Return the subclass for the code if there is one, as OSError does."""
        return super().__new__(KINDS.get(code, cls) if cls is Refused else cls)

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    def __reduce__(self) -> tuple[type[Refused], tuple[int, str]]:
        return type(self), (self.code, str(self))


class NotFound(Refused):
    """The topic, partition, group or other resource does not exist."""


class AlreadyExists(Refused):
    """The topic or other resource exists already."""


class NotAuthorized(Refused):
    """No ACL allows this."""


KINDS: Final[Mapping[int, type[Refused]]] = {
    **dict.fromkeys(
        (
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            Code.LOG_DIR_NOT_FOUND,
            Code.DELEGATION_TOKEN_NOT_FOUND,
            Code.GROUP_ID_NOT_FOUND,
            Code.RESOURCE_NOT_FOUND,
            Code.UNKNOWN_TOPIC_ID,
            Code.BROKER_ID_NOT_REGISTERED,
            Code.TRANSACTIONAL_ID_NOT_FOUND,
            Code.VOTER_NOT_FOUND,
        ),
        NotFound,
    ),
    **dict.fromkeys((Code.TOPIC_ALREADY_EXISTS, Code.DUPLICATE_VOTER), AlreadyExists),
    **dict.fromkeys(
        (
            Code.TOPIC_AUTHORIZATION_FAILED,
            Code.GROUP_AUTHORIZATION_FAILED,
            Code.CLUSTER_AUTHORIZATION_FAILED,
            Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            Code.DELEGATION_TOKEN_AUTHORIZATION_FAILED,
        ),
        NotAuthorized,
    ),
}


@contextlib.contextmanager
def errors_about(subject: str) -> Iterator[None]:
    """Prefix the message of a Refused with `subject`, unless it already has that prefix.

    The original error becomes the `__cause__`.
    """
    try:
        yield
    except Refused as error:
        if str(error).startswith(f"{subject}: "):
            raise
        raise Refused(error.code, f"{subject}: {error}") from error


def reason_of(error: Exception) -> str:
    """Return why a system call failed, such as `permission denied`."""
    return (getattr(error, "strerror", None) or str(error)).lower()


def file_error(path: Path | str, error: Exception) -> ClientError:
    """Return the error for a file or directory that can't be read or written.

    The path is not added to a NotText, whose message already has it.
    """
    return ClientError(str(error) if isinstance(error, NotText) else f"{path}: {reason_of(error)}")


@contextlib.contextmanager
def file_errors(path: Path | str, *others: type[Exception]) -> Iterator[None]:
    """Raise `file_error` in place of an OSError, or of an error of the other types."""
    kinds: tuple[type[Exception], ...] = (OSError, *others)
    try:
        yield
    except kinds as error:
        raise file_error(path, error) from None


@contextlib.contextmanager
def as_invalid_argument(prefix: str) -> Iterator[None]:
    """Raise InvalidArgument in place of a ValueError, with `prefix` before its message."""
    try:
        yield
    except ValueError as error:
        raise InvalidArgument(f"{prefix} {error}") from None


@contextlib.contextmanager
def as_client_errors() -> Iterator[None]:
    """Convert RaftlogError to ClientError.

    A missing package and an embedded registry that can't start raise the former.
    """
    from raftlog.base.errors import RaftlogError

    try:
        yield
    except RaftlogError as error:
        raise ClientError(str(error)) from None
