"""Throttles clients that exceed their quotas.

Each quota is a token bucket, and a request is charged after it was handled. If the bucket is then
overdrawn, the connection reads no requests until it has refilled. The response reports that time as
`throttle_time_ms` (KIP-219). Nothing is measured for clients without a quota.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence
from functools import partial
from struct import Struct
from types import coroutine
from typing import Any, Final, cast

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock, Records, in_memory, joined
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import parse_fetch_request
from raftlog.base.protocol.headers import response_body_offset
from raftlog.base.protocol.messages import Fields, decode_response, encode_response
from raftlog.base.protocol.schemas import api_message
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.security.quotas import ClientLimits, ClientQuotas
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import Handler, handled, item_errors
from raftlog.node.server.dispatch.api import Api, Charge, Mutations
from raftlog.node.server.dispatch.router import Router

UNLIMITED_BYTES: Final = 2**31 - 1
# Shorter than clients' timeouts. The rest of the delay is charged to the next request.
PAUSE_MS_MAX: Final = 30_000

_THROTTLE_TIME: Final = Struct(">i")

type Handle = Callable[[RequestContext, memoryview], Response | Awaitable[Response]]

# The arrays of topics in requests that create or delete partitions.
TOPIC_ARRAYS: Final = ("topics", "topic_names")


class QuotaMeter:
    """Measures the requests of a node's clients.

    `follow` must get each new image of the metadata.
    """

    def __init__(self, settings: Settings, clock: Clock) -> None:
        self.is_active = False  # True if any client has a quota.
        window_s = settings.quota_window_size_seconds
        self._quotas = ClientQuotas(
            burst_s=settings.quota_window_num * window_s, request_pause_s=window_s
        )
        self._settings = settings
        self._clock = clock
        self._image = MetadataImage()
        self._charges: Mapping[int, Charge] = {}

    def follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if image.quotas is not self._image.quotas:
            self._quotas.follow(image.quotas)
            self.is_active = self._quotas.limits_clients
        self._image = image

    def attach(self, router: Router, apis: Iterable[Api], metadata: MetadataFollower) -> None:
        """Measure the requests to a router while there are quotas."""
        self._charges = {api.key: api.charge for api in apis}

        def follow(image: MetadataImage, delta: MetadataDelta) -> None:
            router.measure = self.handle if self.is_active else None

        metadata.subscribe(follow)

    def limits_of(self, context: RequestContext) -> ClientLimits:
        return self._quotas.of_client(
            context.principal.name, context.client_id or "", now_ms=self._clock.monotonic_ms()
        )

    def new_connection_pause_ms(self, address: str) -> int:
        """Count a new connection.

        Return how long its client must wait, 0 if it is within its quota.
        """
        now_ms = self._clock.monotonic_ms()
        bucket = (
            self._quotas.of_address(address, now_ms=now_ms)
            if self._quotas.limits_connections
            else None
        )
        if bucket is None:
            return 0
        bucket.take(1, now_ms=now_ms)
        pause_ms = min(bucket.wait_ms(now_ms=now_ms), PAUSE_MS_MAX)
        if pause_ms:
            # As in Kafka, a refused connection does not count. Otherwise, clients that retry would
            # never be accepted.
            bucket.take(-1, now_ms=now_ms)
        return pause_ms

    def handle(
        self, context: RequestContext, body: memoryview, handle: Handle
    ) -> Response | Awaitable[Response]:
        """Handle a request, and charge the client for it."""
        limits = self.limits_of(context)
        charge = self._charges.get(context.api_key, Charge.TIME)
        if (
            not any(limits)
            or charge is Charge.NOTHING
            or (charge is Charge.FETCHED_BYTES and _is_from_follower(context, body))
        ):
            return handle(context, body)
        size_bytes = len(body) if charge is Charge.PRODUCED_BYTES else 0
        began_s = time.perf_counter()
        response = handle(context, body)
        spent_s = time.perf_counter() - began_s
        if response is None or isinstance(response, list | tuple):
            return self._charged(context, limits, cast(Response, response), size_bytes, spent_s)
        return self._charge_later(
            context, limits, cast("Awaitable[Response]", response), size_bytes, spent_s
        )

    async def _charge_later(
        self,
        context: RequestContext,
        limits: ClientLimits,
        pending: Awaitable[Response],
        size_bytes: int,
        spent_s: float,
    ) -> Response:
        response, more_s = await _timed(pending)
        return self._charged(context, limits, response, size_bytes, spent_s + more_s)

    def _charged(
        self,
        context: RequestContext,
        limits: ClientLimits,
        response: Response,
        size_bytes: int,
        spent_s: float,
    ) -> Response:
        """Charge each of the client's quotas, and pause the connection if one is exceeded."""
        now_ms = self._clock.monotonic_ms()
        fetched_bytes = (
            sum(map(len, response or ()))
            if self._charges.get(context.api_key) is Charge.FETCHED_BYTES
            else 0
        )
        pause_ms = 0
        for bucket, amount in (
            (limits.produce, size_bytes),
            (limits.fetch, fetched_bytes),
            (limits.request, spent_s * 1000),
        ):
            if bucket is not None and amount:
                bucket.take(amount, now_ms=now_ms)
                pause_ms = max(pause_ms, bucket.wait_ms(now_ms=now_ms))
        if not pause_ms:
            return response
        pause_ms = min(pause_ms, PAUSE_MS_MAX)
        context.connection.pause(pause_ms)
        return None if response is None else with_throttle_time(context, response, pause_ms)

    def charge_produced(
        self, context: RequestContext, response: Response, size_bytes: int
    ) -> Response:
        """Charge the bytes of a produce request, and return the response with its throttle time.

        This is for the fast path, which does not serve clients that have a request time quota.
        """
        return self._charged(context, self.limits_of(context), response, size_bytes, 0.0)

    def fetch_bytes_max(self, context: RequestContext) -> int:
        """Return the largest size of a fetch response for this consumer.

        A larger response would throttle the consumer for too long.
        """
        bucket = self.limits_of(context).fetch
        return UNLIMITED_BYTES if bucket is None else max(int(bucket.burst), 1)

    def limited(self, api: Api, handler: Handler) -> Handler:
        """Return the handler with a limit on the partitions that a client creates and deletes.

        Source: KIP-599.
        """
        return (
            handler
            if api.mutations is None
            else partial(self._change_partitions, api.mutations, handler)
        )

    async def _change_partitions(
        self, mutations: Mutations, handler: Handler, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Handle the topics that are within the quota, and add an error for each of the others."""
        bucket = (
            self.limits_of(context).mutation
            if self.is_active and not getattr(request, "validate_only", False)
            else None
        )
        if bucket is None:
            return await handled(handler, context, request)
        now_ms = self._clock.monotonic_ms()
        refused = []
        for array in TOPIC_ARRAYS:
            given = getattr(request, array, None) or ()
            allowed = []
            for topic in given:
                if bucket.wait_ms(now_ms=now_ms) and context.api_version >= mutations.strict_from:
                    refused.append(topic)
                else:
                    bucket.take(
                        mutations.partitions(topic, self._image, self._settings), now_ms=now_ms
                    )
                    allowed.append(topic)
            if len(allowed) < len(given):
                setattr(request, array, tuple(allowed))
        code = ErrorCode.throttling_quota_exceeded
        message = "The throttling quota has been exceeded."
        errors = item_errors(
            context.api_key,
            context.api_version,
            mutations.results,
            refused,
            code=code,
            message=message,
        )
        reply = await handled(handler, context, request)
        pause_ms = min(bucket.wait_ms(now_ms=now_ms), PAUSE_MS_MAX)
        return {
            **reply,
            mutations.results: [*reply[mutations.results], *errors],
            "throttle_time": pause_ms,
        }


def _is_from_follower(context: RequestContext, body: memoryview) -> bool:
    """True for a fetch of another broker. Replication has quotas of its own."""
    return (
        context.api_key == ApiKey.FETCH
        and parse_fetch_request(body, context.api_version).replica_id != NO_NODE
    )


@coroutine
def _timed(pending: Awaitable[Response]) -> Generator[Any, Any, tuple[Response, float]]:
    """Wait for a response.

    Return it with the time in seconds that the event loop has worked on it.
    """
    steps = pending.__await__()
    spent_s = 0.0
    resume: Callable[[], Any] = partial(next, steps)
    while True:
        began_s = time.perf_counter()
        try:
            awaited = resume()
        except StopIteration as end:
            return end.value, spent_s + time.perf_counter() - began_s
        spent_s += time.perf_counter() - began_s
        try:
            yield awaited
            resume = partial(next, steps)
        except BaseException as error:  # Such as a cancellation, which the handler must see.
            resume = partial(steps.throw, error)


def with_throttle_time(
    context: RequestContext, response: Sequence[Records], pause_ms: int
) -> Response:
    """Return the response with `throttle_time_ms`, if it has this field.

    In most responses it is the first field, which can be overwritten without decoding the rest.
    """
    api_key = context.api_key
    api_version = context.api_version
    specs = api_message(api_key, False).version(api_version).specs
    if "throttle_time" not in specs:
        return response
    if next(iter(specs)) == "throttle_time":
        first = bytearray(in_memory(response[0]))
        _THROTTLE_TIME.pack_into(first, response_body_offset(api_key, api_version, first), pause_ms)
        return [first, *response[1:]]
    correlation_id, fields = decode_response(api_key, api_version, joined(response))
    fields.throttle_time = pause_ms
    return [encode_response(api_key, api_version, correlation_id, fields)]
