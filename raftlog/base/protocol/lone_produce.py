"""A client's Produce request with one batch and acks=all, encoded by hand for speed.

With the schemas, a call of `Admin.produce` with one record makes about 50 more function calls.
"""

from __future__ import annotations

from struct import Struct
from typing import Final
from uuid import UUID

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.headers import encode_request_header
from raftlog.base.protocol.messages import decode_response
from raftlog.base.protocol.primitives import INT32, write_uvarint

VERSION: Final = 13
_ONE_ITEM: Final = 2  # The length of a compact array.
_OPTIONS: Final = Struct(">xhi")  # No transactional id, the acks and the timeout.
_PLACE: Final = Struct(">B16sBi")  # One topic with one partition.
_NO_TAGS: Final = bytes(3)  # Of the partition, the topic and the request.
# The header's tags, the numbers of topics and partitions, the error code and the base offset.
_RESULT: Final = Struct(">4xBB16xB4xhq")


class LoneRequest:
    """A template. All its requests have one correlation id, so they must not be pipelined."""

    def __init__(self, client_id: str, *, timeout_ms: int) -> None:
        header = encode_request_header(ApiKey.PRODUCE, VERSION, 0, client_id)
        self._start = header + _OPTIONS.pack(-1, timeout_ms)

    def frame(self, topic_id: UUID, partition: int, batch: bytes) -> bytes:
        """Return a request with its length."""
        head = bytearray(self._start)
        head += _PLACE.pack(_ONE_ITEM, topic_id.bytes, _ONE_ITEM, partition)
        write_uvarint(head, len(batch) + 1)
        return b"".join((INT32.pack(len(head) + len(batch) + len(_NO_TAGS)), head, batch, _NO_TAGS))


def result_in(response: bytes) -> tuple[int, int]:
    """Return the error code and the base offset. Raises MalformedFrame."""
    if len(response) >= _RESULT.size:
        tag_count, topics, partitions, code, base_offset = _RESULT.unpack_from(response)
        if tag_count == 0 and topics == partitions == _ONE_ITEM:
            return code, base_offset
    _, fields = decode_response(ApiKey.PRODUCE, VERSION, response)
    for topic in fields.responses:
        for result in topic.partition_responses:
            return result.error_code, result.base_offset
    raise MalformedFrame("a response to Produce has no partition")
