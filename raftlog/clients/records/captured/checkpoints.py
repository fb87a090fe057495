"""PURE: how far a capture has come, as two records in the topic `PREFIX._definitions`.

Their keys have a slash, so no reader takes them for a table's. They are separate, so that an idle
capture does not repeat the offsets of all tables. The values are JSON. Later releases may add
fields, and raise the version only if this one would misunderstand them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from raftlog.base.ids import Offset
from raftlog.clients.connection.errors import ClientError

VERSION: Final = 1


class _Versioned(Struct, frozen=True, kw_only=True):
    version: int = VERSION


class Checkpoint(_Versioned, frozen=True):
    """Where all topics of a capture ended after one whole database transaction."""

    # By the key of the table's definition, and by partition. Exclusive. A missing offset is 0.
    offsets: dict[str, dict[int, Offset]]


class Heartbeat(_Versioned, frozen=True):
    """The last checkpoint has all that the database had committed at a time.

    The capture takes that time from its own clock, after it has committed the previous heartbeat.
    """

    time_ms: int
    is_continuous: bool  # False with --until-end. The next heartbeat may then be days away.


class TableProgress(NamedTuple):
    """What both records say about one table. None means that the record is missing."""

    offsets: dict[int, Offset] | None
    heartbeat: Heartbeat | None


def checkpoint_key(capture: str) -> bytes:
    return f"checkpoint/{capture}".encode()


def heartbeat_key(capture: str) -> bytes:
    return f"heartbeat/{capture}".encode()


def decode_progress[T: (Checkpoint, Heartbeat)](
    capture: str, value: bytes | None, kind: type[T]
) -> T | None:
    """Return None for a missing record. Raises ClientError."""
    if not value:
        return None
    subject = f"the {kind.__name__.lower()} of the capture {capture}"
    try:
        version = msgspec.json.decode(value, type=_Versioned).version
        if version != VERSION:
            raise ClientError(f"{subject} has version {version}, and needs a newer raftlog")
        return msgspec.json.decode(value, type=kind)
    except msgspec.DecodeError, RecursionError, UnicodeError:
        raise ClientError(f"{subject} can't be read; restart the capture to replace it") from None
