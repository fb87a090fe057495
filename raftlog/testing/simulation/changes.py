"""Observes what the program changes in the cluster: records, committed offsets, transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftlog.base.environment import joined
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields, decode_request, decode_response
from raftlog.node.network.connection import RequestContext, Response, ServerConnection
from raftlog.testing.faults.tapping import tap

CHANGES: Final = frozenset(
    {ApiKey.PRODUCE, ApiKey.OFFSET_COMMIT, ApiKey.TXN_OFFSET_COMMIT, ApiKey.END_TXN}
)


@dataclass(frozen=True, slots=True)
class Change:
    """A request that changes something, and its error if the cluster has refused it."""

    api_key: int
    request: Fields
    error: str | None

    @property
    def commits(self) -> dict[str, int]:
        """The committed offset of each partition."""
        is_commit = self.api_key in (ApiKey.OFFSET_COMMIT, ApiKey.TXN_OFFSET_COMMIT)
        if self.error is not None or not is_commit:
            return {}
        return {
            f"{topic.name}-{partition.partition_index}": partition.committed_offset
            for topic in self.request.topics
            for partition in topic.partitions
        }

    def describe(self) -> str:
        if self.api_key == ApiKey.END_TXN:
            what = f"{'commits' if self.request.committed else 'aborts'} its transaction"
        elif self.api_key == ApiKey.PRODUCE:
            what = f"writes to {', '.join(topic.name for topic in self.request.topic_data)}"
        else:
            what = "commits offsets"
        return what if self.error is None else f"{what}, but this is refused: {self.error}"


def follow(connection: asyncio.BaseProtocol, on_change: Callable[[Change], None]) -> None:
    """Call `on_change` after the cluster has handled a request in CHANGES on this connection."""
    if not isinstance(connection, ServerConnection):
        return
    handle = connection.dispatcher

    def dispatch(context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        if context.api_key not in CHANGES:
            return handle(context, body)
        request = decode_request(context.api_key, context.api_version, bytes(body))
        response = handle(context, body)
        if response is None or isinstance(response, Sequence):
            return report(context, request, response)
        return later(context, request, response)

    async def later(
        context: RequestContext, request: Fields, pending: Awaitable[Response]
    ) -> Response:
        return report(context, request, await pending)

    def report(context: RequestContext, request: Fields, response: Response) -> Response:
        codes: Iterator[int] = iter(())
        if response is not None:
            _, fields = decode_response(context.api_key, context.api_version, joined(response))
            codes = _error_codes(fields)
        first_error = next((ErrorCode(code).name.upper() for code in codes if code), None)
        on_change(Change(context.api_key, request, first_error))
        return response

    def report_fast_path(
        context: RequestContext, body: memoryview
    ) -> Callable[[Response], Response] | None:
        if context.api_key not in CHANGES:
            return None
        return partial(
            report, context, decode_request(context.api_key, context.api_version, bytes(body))
        )

    tap(connection, dispatch, on_taken=report_fast_path)


def _error_codes(part: Any) -> Iterator[int]:
    """Yield all error codes in a response, those of its topics and partitions included."""
    if isinstance(part, list | tuple):
        for item in part:
            yield from _error_codes(item)
    elif isinstance(part, Fields):
        for name, value in vars(part).items():
            if name.endswith("error_code"):
                yield value
            else:
                yield from _error_codes(value)
