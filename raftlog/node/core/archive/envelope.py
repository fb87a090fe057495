"""The frame around raftlog's own objects in an archive.

An object has `RLAR`, a version byte, the content, and a big-endian CRC-32C of all that. The frame
is the same in every version, so that a damaged object can be told from one of a newer release.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final

import msgspec

from raftlog.base.environment import Buffer
from raftlog.base.errors import ObjectDamaged, StoreError
from raftlog.base.protocol.checksum import crc32c

MAGIC: Final = b"RLAR"
_CHECKSUM: Final = struct.Struct(">I")

type StoredOffset = Annotated[int, msgspec.Meta(ge=-1, le=2**62)]
"""An offset in an object. The limit leaves a restored log room to grow."""


class NewerFormat(StoreError):
    """An object is intact, but has a version that this release does not know."""


def seal(content: Buffer, *, version: int) -> bytes:
    """Return the content in its frame."""
    framed = MAGIC + bytes((version,)) + content
    return framed + _CHECKSUM.pack(crc32c(framed))


def unseal(key: str, sealed: Buffer, *, version: int) -> bytes:
    """Return the content of the object with this key. Raises ObjectDamaged, NewerFormat."""
    view = memoryview(sealed)
    framed = bytes(view[: -_CHECKSUM.size])
    if (
        len(framed) <= len(MAGIC)
        or not framed.startswith(MAGIC)
        or view[len(framed) :] != _CHECKSUM.pack(crc32c(framed))
    ):
        raise ObjectDamaged(f"{key} in the archive is damaged: its checksum is wrong")
    if (found := framed[len(MAGIC)]) != version:
        raise NewerFormat(
            f"{key} in the archive has format version {found}, "
            f"but this release reads version {version}: upgrade raftlog"
        )
    return framed[len(MAGIC) + 1 :]


def pack(value: object, *, version: int) -> bytes:
    """Return an object whose content is `value` as MessagePack."""
    return seal(msgspec.msgpack.encode(value), version=version)


def unpack[Value](key: str, sealed: Buffer, cls: type[Value], *, version: int) -> Value:
    """The inverse of `pack`. Raises ObjectDamaged, NewerFormat."""
    try:
        return msgspec.msgpack.decode(unseal(key, sealed, version=version), type=cls)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ObjectDamaged(f"{key} in the archive is damaged: {error}") from None
