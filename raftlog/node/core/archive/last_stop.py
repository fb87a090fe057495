"""The file in which a broker notes at a clean stop whether the archive has all its records.

It is JSON with a version. Only `raftlog up` and `raftlog down` read it, and it may be deleted.
"""

from __future__ import annotations

from typing import Final

import msgspec

LAST_STOP_FILE: Final = "raftlog-archive-stop"  # In the first log directory that is online.
VERSION: Final = 1
REFUSED: Final = "all new records: it refuses this cluster"  # A value of `lacks`.


class LastStop(msgspec.Struct, frozen=True, kw_only=True):
    """`lacks` says what the archive may lack, and is empty if it has everything."""

    version: int = VERSION
    stopped_ms: int
    lacks: str

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, content: bytes) -> LastStop:
        """Raises ValueError."""
        try:
            found = msgspec.json.decode(content, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        if found.version != VERSION:
            raise ValueError(f"its version is {found.version}")
        return found
