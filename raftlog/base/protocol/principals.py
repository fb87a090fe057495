"""The principal of a request, and its binary form for forwarding to the controller."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.protocol.primitives import UNREADABLE
from raftlog.base.protocol.schemas import MessageSchema, data_message


class Principal(NamedTuple):
    """A user as Kafka names it: `User:alice`."""

    kind: str
    name: str
    is_token: bool = False  # Authenticated by a delegation token.

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}"


ANONYMOUS: Final = Principal("User", "ANONYMOUS")
_VERSION: Final = b"\0\0"  # The version of DefaultPrincipalData.


def _schema() -> MessageSchema:
    return data_message("default_principal_data").version(0)


def encode_principal(principal: Principal) -> bytes:
    """Return the principal as a version and DefaultPrincipalData. Source: KIP-590."""
    out = bytearray(_VERSION)
    _schema().write(
        out,
        {
            "type_": principal.kind,
            "name": principal.name,
            "token_authenticated": principal.is_token,
        },
    )
    return bytes(out)


def decode_principal(data: Buffer) -> Principal | None:
    """Return the principal, or None if the bytes are not one."""
    if data[:2] != _VERSION:
        return None
    try:
        fields, _ = _schema().read(memoryview(data), 2)
    except UNREADABLE:
        return None
    return Principal(fields.type_, fields.name, fields.token_authenticated)
