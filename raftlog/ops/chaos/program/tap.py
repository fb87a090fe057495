"""The proxy between a program and the brokers. It reads the requests, and can make them fail.

Only the program knows the addresses of this proxy, because the nodes have a listener for it alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum, auto
from typing import Any, Final

from raftlog.base.background import cancel_and_wait
from raftlog.base.codes import ApiKey
from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.frames import FRAME_LENGTH
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import decode_request, decode_response

from ..links import HOST
from .traffic import COMMITS, WATCHED, Traffic, errors_of

FRAME_BYTES_MAX: Final = 2**27  # The first bytes of TLS or HTTP would be a larger size.
HOLD_POLL_S: Final = 0.02

type Asked = tuple[int, int, Any]  # The API key, the version and the fields of a request.


class Held(StrEnum):
    """The messages that the tap can hold back. All later ones of their connection wait, too."""

    WRITES = auto()
    COMMITS = auto()
    ANSWERS_TO_COMMITS = auto()


class Tap:
    """`serve` runs in the thread of the links. Another thread may set the attributes."""

    def __init__(self, traffic: Traffic, now_s: Callable[[], float]) -> None:
        self.traffic = traffic
        self._now_s = now_s
        self.holding: Held | None = None
        self.held_count = 0
        self.drops_answer = False
        self._crash_count = 0
        self._members: dict[asyncio.StreamReader, str] = {}  # Member ids by open connection.

    @property
    def connected_members(self) -> set[str]:
        """The ids of the group members whose processes still have a connection."""
        return set(self._members.copy().values())

    def discard_held(self) -> None:
        """Stop holding, and close the connections that wait. Their program has crashed."""
        self._crash_count += 1
        self.holding = None

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, port: int
    ) -> None:
        """Forward one connection to a port of a broker, until one side closes it."""
        self.traffic.has_connected = True
        broker_reader, broker_writer = await asyncio.open_connection(HOST, port)
        asked: dict[int, Asked] = {}  # By correlation id.
        pipes = [
            asyncio.create_task(self._forward_requests(reader, broker_writer, asked)),
            asyncio.create_task(self._forward_responses(broker_reader, writer, asked)),
        ]
        try:
            await asyncio.wait(pipes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._members.pop(reader, None)
            await cancel_and_wait(pipes)
            broker_writer.close()

    async def _forward_requests(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, asked: dict[int, Asked]
    ) -> None:
        while (frame := await self._read(reader)) is not None:
            with suppress(RaftlogError):  # The broker answers a request that it can't read.
                header = parse_request_header(frame)
                api_key = header.api_key
                if api_key in WATCHED:
                    request = decode_request(
                        api_key, header.api_version, frame[header.body_offset :]
                    )
                    self.traffic.note_request(api_key, request)
                    if member_id := getattr(request, "member_id", None):
                        self._members[reader] = member_id
                    if getattr(request, "acks", None) != 0:
                        asked[header.correlation_id] = api_key, header.api_version, request
                if api_key == ApiKey.PRODUCE and not await self._may_pass(Held.WRITES):
                    return
                if api_key in COMMITS and not await self._may_pass(Held.COMMITS):
                    return
            if not await _write(writer, frame):
                return

    async def _forward_responses(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, asked: dict[int, Asked]
    ) -> None:
        while (frame := await self._read(reader)) is not None:
            if question := asked.pop(int.from_bytes(frame[:4], signed=True), None):
                api_key, version, request = question
                _, response = decode_response(api_key, version, frame)
                self.traffic.note_response(api_key, request, response)
                is_stored = api_key in (ApiKey.PRODUCE, *COMMITS) and not any(errors_of(response))
                is_result = api_key == ApiKey.PRODUCE and self.traffic.results_in(request)
                if is_stored and is_result and self.drops_answer:
                    self.drops_answer = False
                    self.traffic.drop_times_s.append(self._now_s())
                    return
                is_commit = is_stored and api_key in COMMITS
                if is_commit and not await self._may_pass(Held.ANSWERS_TO_COMMITS):
                    return
            if not await _write(writer, frame):
                return

    async def _may_pass(self, kind: Held) -> bool:
        """Wait while such messages are held. Return False if this one is discarded."""
        crash_count = self._crash_count
        self.held_count += self.holding == kind
        while self.holding == kind:  # noqa: ASYNC110  # Another thread sets it.
            await asyncio.sleep(HOLD_POLL_S)
        return crash_count == self._crash_count

    async def _read(self, reader: asyncio.StreamReader) -> bytes | None:
        """Return the next frame without its length, or None at the end of the connection."""
        with suppress(OSError, asyncio.IncompleteReadError):
            (size,) = FRAME_LENGTH.unpack(await reader.readexactly(FRAME_LENGTH.size))
            if 0 <= size <= FRAME_BYTES_MAX:
                return await reader.readexactly(size)
            self.traffic.has_other_protocol = True
        return None


async def _write(writer: asyncio.StreamWriter, frame: bytes) -> bool:
    with suppress(OSError):
        writer.write(FRAME_LENGTH.pack(len(frame)) + frame)
        await writer.drain()
        return True
    return False
