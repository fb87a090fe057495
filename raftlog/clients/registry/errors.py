"""The errors of the registry's REST API, with Confluent's codes.

Their first three digits are the HTTP status.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.clients.registry.contexts import topic_of

MESSAGE_CHARS_MAX: Final = 4000
MAY_NOT: Final = "The user may not"  # The start of every message with the code FORBIDDEN.

BAD_REQUEST: Final = 400
UNAUTHORIZED: Final = 401
DENIED: Final = 403
NOT_FOUND: Final = 404
NOT_ALLOWED: Final = 405
INVALID_ENTITY: Final = 422
FAILED: Final = 500
FORBIDDEN: Final = 40301
SUBJECT_NOT_FOUND: Final = 40401
VERSION_NOT_FOUND: Final = 40402
SCHEMA_NOT_FOUND: Final = 40403
SUBJECT_SOFT_DELETED: Final = 40404
SUBJECT_NOT_SOFT_DELETED: Final = 40405
VERSION_SOFT_DELETED: Final = 40406
VERSION_NOT_SOFT_DELETED: Final = 40407
NO_SUBJECT_CONFIG: Final = 40408
NO_SUBJECT_MODE: Final = 40409
INCOMPATIBLE_SCHEMA: Final = 40901
INVALID_SCHEMA: Final = 42201
INVALID_VERSION: Final = 42202
INVALID_LEVEL: Final = 42203
INVALID_MODE: Final = 42204
NOT_PERMITTED: Final = 42205
REFERENCE_EXISTS: Final = 42206
INVALID_SUBJECT: Final = 42208
SCHEMA_TOO_LARGE: Final = 42209
INVALID_RULES: Final = 42210
CONTEXT_NOT_EMPTY: Final = 42211
STORE_FAILED: Final = 50001
TIMED_OUT: Final = 50002


class RegistryError(RaftlogError):
    """A request is refused. `str()` is the message for the client."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    @property
    def status(self) -> int:
        """The HTTP status."""
        return self.code if self.code < 1000 else self.code // 100


def subject_not_found(subject: str) -> RegistryError:
    return RegistryError(SUBJECT_NOT_FOUND, f"Subject '{subject}' not found.")


def version_not_found(version: int) -> RegistryError:
    return RegistryError(VERSION_NOT_FOUND, f"Version {version} not found.")


def schema_not_found(name: object = None) -> RegistryError:
    return RegistryError(
        SCHEMA_NOT_FOUND, "Schema not found" if name is None else f"Schema {name} not found"
    )


def invalid_subject(subject: str) -> RegistryError:
    return RegistryError(INVALID_SUBJECT, f"The specified subject '{subject}' is not valid.")


def forbidden(action: str, subject: str, operation: str) -> RegistryError:
    return RegistryError(
        FORBIDDEN,
        (
            f"{MAY_NOT} {action} the subject '{subject}': "
            f"that needs the ACL {operation} on the topic {topic_of(subject)}"
        ),
    )


def short(message: str) -> str:
    """Return a message that is safe to send, even if it quotes any part of a request.

    The middle of a long message is left out, and lone surrogates are escaped.
    """
    if len(message) > MESSAGE_CHARS_MAX:
        message = f"{message[: MESSAGE_CHARS_MAX - 500]} … {message[-500:]}"
    return message.encode(errors="backslashreplace").decode()
