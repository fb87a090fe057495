"""The headers of requests and responses. Source: KIP-482, KIP-511."""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.protocol.apis import FLEXIBLE_HEADER_FROM, NEVER_FLEXIBLE, ApiKey
from raftlog.base.protocol.frames import malformed
from raftlog.base.protocol.primitives import UNREADABLE, skip_tagged_fields

_HEADER: Final = Struct(">hhih")  # API key, API version, correlation id, length of the client id.
CORRELATION_ID: Final = Struct(">i")
_API_VERSIONS: Final = int(ApiKey.API_VERSIONS)


class RequestHeader(NamedTuple):
    """The header of a request. The body begins at `body_offset` of the frame."""

    api_key: int
    api_version: int
    correlation_id: int
    client_id: str | None
    body_offset: int


def parse_request_header(frame: Buffer) -> RequestHeader:
    """Parse the header of a request. Raises MalformedFrame.

    A flexible request has header version 2, with tagged fields. Others have header version 1.
    """
    try:
        api_key, api_version, correlation_id, size = _HEADER.unpack_from(frame, 0)
        client_id = None
        offset = _HEADER.size
        if size >= 0:
            end = offset + size
            if end > len(frame):
                raise IndexError
            client_id = str(frame[offset:end], "utf-8")
            offset = end
        if has_flexible_header(api_key, api_version):
            offset = skip_tagged_fields(frame, offset)
    except UNREADABLE as error:
        raise malformed("the header of a request", error) from None
    return tuple.__new__(RequestHeader, (api_key, api_version, correlation_id, client_id, offset))


def encode_request_header(
    api_key: int, api_version: int, correlation_id: int, client_id: str | None
) -> bytes:
    encoded = b"" if client_id is None else client_id.encode()
    size = -1 if client_id is None else len(encoded)
    header = _HEADER.pack(api_key, api_version, correlation_id, size) + encoded
    return header + b"\0" if has_flexible_header(api_key, api_version) else header


def has_flexible_header(api_key: int, api_version: int) -> bool:
    """True if this version has compact lengths and tagged fields (KIP-482).

    An API without a schema, such as raftlog's private Raft API, is never flexible.
    """
    return api_version >= FLEXIBLE_HEADER_FROM.get(api_key, NEVER_FLEXIBLE)


def encode_response_header(api_key: int, api_version: int, correlation_id: int) -> bytes:
    """Encode a response header.

    For ApiVersions it is always version 0, so that any client can read it (KIP-511).
    """
    header = CORRELATION_ID.pack(correlation_id)
    if api_key != _API_VERSIONS and has_flexible_header(api_key, api_version):
        return header + b"\0"
    return header


def response_body_offset(api_key: int, api_version: int, frame: Buffer) -> int:
    """Return where the body of a response frame begins. Raises MalformedFrame.

    The body follows the correlation id and, in a flexible header, the tagged fields.
    """
    if api_key == _API_VERSIONS or not has_flexible_header(api_key, api_version):
        return CORRELATION_ID.size
    try:
        return skip_tagged_fields(frame, CORRELATION_ID.size)
    except UNREADABLE as error:
        raise malformed("the header of a response", error) from None
