"""Passes each request to its handler, and turns the handler's reply or error into a response.

The router itself answers ApiVersions v0-v5. It advertises the APIs that have a handler. A request
for another API or version closes the connection, as in Kafka, because the client could not read any
response. Only ApiVersions of an unknown version is answered, in version 0 (KIP-511).

Large requests are decoded in slices, and all replies are encoded in slices: see `answers.py`.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from typing import Any, Final, cast

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.ids import NodeId
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.messages import Encoded, Fields, encode_item, encode_response
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import (
    Handler,
    RawHandler,
    awaited,
    error_fields,
    response_of,
    with_decoded,
)
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import ANY_VERSION, NO_VERSION, Api, Listeners
from raftlog.node.server.dispatch.burst_limiter import BURST_LIMITED_APIS, BurstLimiter
from raftlog.node.server.dispatch.isolation import StaleLookups, send_away

# Called before every handler. Raises ApiError to refuse the request. The handler checks the access
# to single resources.
type Check = Callable[[RequestContext], None]
# Handles a request with the function in its last argument, and measures what it costs.
type Measure = Callable[
    [RequestContext, memoryview, "RawHandler"], "Response | Awaitable[Response]"
]
# Returns the fields of the ApiVersions response about features.
type FeaturesSource = Callable[[], Mapping[str, Any]]

# Lowest versions that ApiVersions returns instead of the real ones, as Kafka does. Older librdkafka
# (such as 2.6) only compresses if the cluster has Produce v0 (KAFKA-18659).
ADVERTISED_FROM: Final[Mapping[int, int]] = {ApiKey.PRODUCE: 0}

NO_ROUTE: Final = (*NO_VERSION, None)

# The requests that store the node's time, or check timestamps against it.
TIMESTAMPED_APIS: Final[frozenset[int]] = frozenset(
    {
        ApiKey.PRODUCE,
        ApiKey.OFFSET_COMMIT,
        ApiKey.TXN_OFFSET_COMMIT,
        ApiKey.INIT_PRODUCER_ID,
        ApiKey.ADD_PARTITIONS_TO_TXN,
        ApiKey.ADD_OFFSETS_TO_TXN,
        ApiKey.END_TXN,
        ApiKey.WRITE_TXN_MARKERS,
    }
)
DOUBT_POLL_S: Final = 0.05

_SOFTWARE = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?")
# Older versions of ApiVersions must leave out features whose lowest level is 0 (KAFKA-17011).
_FEATURE_MINIMUM_ZERO_FROM: Final = 4
_IDENTITY_FROM: Final = 5  # ApiVersions can name the expected cluster and node (KIP-1242).

# The router itself answers it.
API_VERSIONS: Final = Api(
    ApiKey.API_VERSIONS, (0, 5), needs=OPEN, on=Listeners.BOTH, is_optional=True
)

_log = logging.getLogger(__name__)


@cache
def _version_range(version: int, api_key: int, low: int, high: int) -> Encoded:
    """Return one entry of an ApiVersions response in `version`.

    The entries are cached, because each new connection asks for all of them.
    """
    fields = {"api_key": api_key, "min_version": low, "max_version": high}
    return Encoded(encode_item(ApiKey.API_VERSIONS, version, "api_keys", fields), **fields)


def allow(context: RequestContext) -> None:
    """Allow every request, because there is no authorizer."""


class Router:
    """The APIs of one kind of listener.

    Connections call `dispatch`, and nothing else calls a handler.
    """

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        raw: Mapping[int, RawHandler],
        versions: Mapping[int, tuple[int, int]],
        *,
        features: FeaturesSource | None = None,
        check: Check = allow,
        is_open: bool = True,
        limits: Callable[[], Mapping[int, tuple[int, int]]] = dict,
        identity: tuple[str, NodeId] | None = None,
    ) -> None:
        """Serve the APIs of `versions` that have a handler.

        Args:
            handlers: By API key, the handlers that get a decoded request.
            raw: By API key, the handlers that decode and encode for themselves. One whose API is
                not in `versions` is private: it is served, but not advertised.
            versions: The lowest and the highest version of each advertised API.
            features: Returns the fields about features for ApiVersions.
            check: Called before every handler. It raises ApiError to refuse the request.
            is_open: If False, requests wait until `open` is called.
            limits: Returns the current limits on the versions that ApiVersions lists. A client
                that has learned other versions earlier can still use them.
            identity: The id of the cluster and the id of this node.
        """
        self._handlers = {**handlers, ApiKey.API_VERSIONS: self._api_versions}
        self._features = features
        self._limits = limits
        self._identity = identity
        self.check = check
        self.is_open = is_open
        self.measure: Measure | None = None  # Set while clients have quotas.
        # The TIMESTAMPED_APIS wait while this returns True. The clock limits that time.
        self.is_clock_in_doubt: Callable[[], bool] = lambda: False
        self.stale_lookups: StaleLookups | None = None  # Set while the broker is isolated.
        self._opened = asyncio.Event()
        self._burst_limiter = BurstLimiter(self.dispatch)
        self.advertised: Mapping[int, tuple[int, int]] = {
            key: versions[key] for key in sorted(versions) if key in self._handlers or key in raw
        }
        unknown = self._handlers.keys() - versions.keys()
        assert not unknown, f"handlers without a version: {sorted(unknown)}"
        # The lowest and highest version of each API, and its raw handler if it has one.
        self._routes: Mapping[int, tuple[int, int, RawHandler | None]] = {
            key: (*self.advertised.get(key, ANY_VERSION), raw.get(key))
            for key in self._handlers.keys() | raw.keys()
        }

    def open(self) -> None:
        """Handle the requests that wait, and all later ones."""
        self.is_open = True
        self._opened.set()

    def dispatch(
        self, context: RequestContext, body: memoryview, *, is_measured: bool = False
    ) -> Response | Awaitable[Response]:
        """Handle one request if `check` allows it.

        `is_measured` is True when the quota meter calls back. The request has then passed the burst
        limit already, and must not be counted twice.

        Raises MalformedFrame for a request that can't be decoded, and for an API or version that is
        not advertised.
        """
        if not self.is_open:
            # The request may have to wait again later. The next one must not overtake it.
            context.holds_connection = context.api_key in BURST_LIMITED_APIS | TIMESTAMPED_APIS
            return self._dispatch_when_open(context, bytes(body))
        if context.api_key in TIMESTAMPED_APIS and not is_measured and self.is_clock_in_doubt():
            context.holds_connection = True
            return self._dispatch_after_doubt(context, bytes(body))
        if (
            context.api_key in BURST_LIMITED_APIS
            and not is_measured
            and not self._burst_limiter.admit(context.api_key, len(body))
        ):
            return self._burst_limiter.wait(context, body)
        if self.measure is not None and not is_measured:
            return self.measure(context, body, partial(self.dispatch, is_measured=True))
        api_key = context.api_key
        api_version = context.api_version
        low, high, raw = self._routes.get(api_key, NO_ROUTE)
        if not low <= api_version <= high:
            if api_key == ApiKey.API_VERSIONS:
                return [self._unsupported_api_versions(context)]
            raise MalformedFrame(f"{api_name(api_key)} v{api_version} is not supported")
        try:
            self.check(context)
        except ApiError as error:
            return self._refuse(context, body, error)
        if self.stale_lookups is not None and not self.stale_lookups.admit(context, body):
            refusal = send_away(context)
            return None if refusal is None else self._refuse(context, body, refusal)
        if raw is not None:
            return raw(context, body)
        return with_decoded(context, body, self._handle)

    async def _dispatch_when_open(self, context: RequestContext, body: bytes) -> Response:
        """Handle a request once the router is open."""
        # Nothing has begun yet, so the request can be dropped if its client disconnects.
        context.cancel_on_close = True
        await self._opened.wait()
        return await self._dispatch_again(context, body)

    async def _dispatch_after_doubt(self, context: RequestContext, body: bytes) -> Response:
        while self.is_clock_in_doubt():  # noqa: ASYNC110 - time alone can end the doubt
            await asyncio.sleep(DOUBT_POLL_S)
        return await self._dispatch_again(context, body)

    async def _dispatch_again(self, context: RequestContext, body: bytes) -> Response:
        # The handler must find both flags cleared, as with any other request.
        was_holding = context.holds_connection
        context.holds_connection = False
        context.cancel_on_close = False
        response = self.dispatch(context, memoryview(body))
        if was_holding and not context.holds_connection:
            context.release_connection()
        return await awaited(response)

    def _refuse(
        self, context: RequestContext, body: memoryview, error: ApiError
    ) -> Response | Awaitable[Response]:
        """Return the error response, or raise MalformedFrame if the request can't have one."""
        if context.api_key not in self.advertised:
            raise MalformedFrame(f"{api_name(context.api_key)} is refused: {error}")

        def refuse(context: RequestContext, request: Fields) -> Response | Awaitable[Response]:
            if context.api_key == ApiKey.PRODUCE and request.acks == 0:
                # The client expects no response.
                raise MalformedFrame(f"Produce with acks=0 is refused: {error}")
            return self._error_response(context, request, error)

        return with_decoded(context, body, refuse)

    def _handle(self, context: RequestContext, request: Fields) -> Response | Awaitable[Response]:
        try:
            reply = self._handlers[context.api_key](context, request)
            if not isinstance(reply, Mapping | Fields):
                return self._finish(context, request, reply)
            response = response_of(context, reply)
        except Exception as error:
            return self._error_response(context, request, error)
        if isinstance(response, list):
            return response
        return self._finish(context, request, cast("Awaitable[Response]", response))

    async def _finish(
        self, context: RequestContext, request: Fields, pending: Awaitable[Any]
    ) -> Response:
        """Wait for a handler's reply, or for the rest of its encoding."""
        try:
            result = await pending
            if isinstance(result, list):
                return result
            response = response_of(context, result)
            return response if isinstance(response, list) else await awaited(response)
        except Exception as error:
            return await awaited(self._error_response(context, request, error))

    def _error_response(
        self, context: RequestContext, request: Fields, error: Exception
    ) -> Response | Awaitable[Response]:
        if isinstance(error, ApiError):
            code = error.code
            message = str(error) or None
        else:
            code = ErrorCode.unknown_server_error
            message = None
            name = api_name(context.api_key)
            _log.error(
                "%s v%d from %s failed: %s: %s",
                name,
                context.api_version,
                context.connection.peer,
                type(error).__name__,
                error,
            )
            _log.debug("traceback", exc_info=error)
        fields = error_fields(
            context.api_key, context.api_version, request, code=code, message=message
        )
        return response_of(context, fields)

    def _api_versions(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ApiVersions v0-v5 (key 18). Source: KIP-35, KIP-511, KIP-584, KIP-1242."""
        if context.api_version >= 3:
            for text in (request.client_software_name, request.client_software_version):
                if not _SOFTWARE.fullmatch(text):
                    return {"error_code": ErrorCode.invalid_request, "api_keys": ()}
            context.connection.software = (
                request.client_software_name,
                request.client_software_version,
            )
            context.connection.checks_identity = context.api_version >= _IDENTITY_FROM
        if (
            self._identity is not None
            and request.cluster_id is not None
            and (request.cluster_id, request.node_id) != self._identity
        ):
            # The client expected another node or cluster at this address.
            return {"error_code": ErrorCode.rebootstrap_required, "api_keys": ()}
        features = dict(self._features()) if self._features is not None else {}
        if context.api_version < _FEATURE_MINIMUM_ZERO_FROM:
            supported = features.get("supported_features", ())
            features["supported_features"] = [
                feature for feature in supported if feature["min_version"] > 0
            ]
        return {
            "error_code": ErrorCode.none,
            "api_keys": self._version_table(context.api_version),
            **features,
        }

    def _unsupported_api_versions(self, context: RequestContext) -> bytes:
        fields = {"error_code": ErrorCode.unsupported_version, "api_keys": self._version_table(0)}
        return encode_response(ApiKey.API_VERSIONS, 0, context.correlation_id, fields)

    def _version_table(self, version: int) -> list[Encoded]:
        limits = self._limits()
        table = []
        for key, (low, high) in self.advertised.items():
            lowest, highest = limits.get(key, ANY_VERSION)
            low = max(low, lowest)
            high = min(high, highest)
            if low <= high:
                table.append(_version_range(version, key, ADVERTISED_FROM.get(key, low), high))
        return table
