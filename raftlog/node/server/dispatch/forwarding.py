"""Forwards clients' requests to the active controller, unchanged in an envelope (KIP-590)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, RequestTimedOut
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields, decode_response_in_steps
from raftlog.base.slices import run_paced
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import awaited, error_fields, response_of, with_decoded
from raftlog.node.server.dispatch.api import NO_VERSION, Api, Shown
from raftlog.node.server.dispatch.router import Router

FORWARD_TIMEOUT_MS: Final = 30_000  # Kafka's request.timeout.ms of brokers.
# The longest wait until this broker's metadata has a committed change. After this time, the client
# gets its response anyway.
FOLLOW_TIMEOUT_MS: Final = 5_000


class Forwarding:
    """Forwards requests, and delays each response until this broker's metadata has the change.

    This gives clients read-your-writes: a client that creates a topic and then produces to it does
    not get an error. It applies to the APIs that declare `visible`.
    """

    def __init__(
        self,
        settings: Settings,
        apis: Mapping[int, Api],
        *,
        channel: ControllerChannel,
        metadata: MetadataFollower,
        before_creating_topics: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`apis` has the APIs that brokers forward, by their keys."""
        self._settings = settings
        self._apis = apis
        self._channel = channel
        self._metadata = metadata
        self._before_creating_topics = before_creating_topics
        self.own_controller: Router | None = None  # None if this node runs no controller.

    def limits(self, versions: Mapping[int, tuple[int, int]]) -> Mapping[int, tuple[int, int]]:
        """Return the version range of each forwarded API, given the controller's `versions`.

        During an upgrade, the controller may run another release than this broker.
        """
        return {key: versions.get(key, NO_VERSION) for key in self._apis} if versions else {}

    def handle(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Forward a request, unless this node's own controller may answer it."""
        if self.own_controller is not None and self._apis[context.api_key].any_controller:
            return self.own_controller.dispatch(context, body, is_measured=True)
        return self.forward(context, body)

    def forward(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Return the active controller's response, or REQUEST_TIMED_OUT if there is none.

        Raises MalformedFrame before it forwards anything: a bad request must not close the
        connection to the controller.
        """
        # A copy, because the receive buffer is reused as soon as this returns.
        return with_decoded(context, body, partial(self.forward_decoded, body=bytes(body)))

    async def forward_decoded(
        self, context: RequestContext, request: Fields, *, body: bytes
    ) -> Response:
        """As `forward`, for a request whose `body` is decoded already."""
        if context.api_key == ApiKey.CREATE_TOPICS and self._before_creating_topics is not None:
            await self._before_creating_topics()
        before = self._metadata.image
        try:
            frame, is_repeat = await self._channel.forward(
                context, body, timeout_ms=FORWARD_TIMEOUT_MS
            )
        except ApiError as error:
            refusal = error_fields(
                context.api_key, context.api_version, request, code=error.code, message=str(error)
            )
            return await awaited(response_of(context, refusal))
        response: Response = [frame]
        api = self._apis[context.api_key]
        if api.visible is not None and not getattr(request, "validate_only", False):
            answer = await run_paced(
                decode_response_in_steps(context.api_key, context.api_version, frame)
            )
            if answer.throttle_time:  # The controller has found that the client exceeds its quota.
                context.connection.pause(answer.throttle_time)
            if is_repeat and api.repeated is not None:
                names = api.repeated.suspects(before, request, answer)
                if names:
                    # The first attempt may have succeeded. This broker can only tell once its own
                    # metadata has the state that caused the errors.
                    await self._wait_for_metadata(api.repeated.shows(request, names))
                    api.repeated.correct(
                        names, before, self._metadata.image, request, answer, self._settings
                    )
                    response = await awaited(response_of(context, answer))
            await self._wait_for_metadata(api.visible(before, request, answer))
        return response

    async def _wait_for_metadata(self, shown: Shown) -> None:
        """Wait until `shown` is true for this broker's image. A timeout is not an error."""
        try:
            await self._metadata.wait_for(shown, timeout_ms=FOLLOW_TIMEOUT_MS)
        except RequestTimedOut:
            return
