"""Records what clients send and receive. Requests with passwords or tokens are only counted."""

from __future__ import annotations

import copy
import itertools
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftlog.base.environment import Buffer, Records, joined
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import (
    Fields,
    decode_request,
    decode_response,
    encode_request_body,
    encode_response,
)

RECORDED_BYTES_MAX: Final = 16 * 1024 * 1024  # Older exchanges are forgotten.
OVERHEAD_BYTES: Final = 500  # The memory that an exchange takes besides its two messages.
OWN_CLIENT_ID: Final = "raftlog.testing"

# Their messages have passwords, tokens, or what they can be computed from.
SECRET_APIS: Final = frozenset(
    {
        ApiKey.SASL_AUTHENTICATE,
        ApiKey.CREATE_DELEGATION_TOKEN,
        ApiKey.RENEW_DELEGATION_TOKEN,
        ApiKey.EXPIRE_DELEGATION_TOKEN,
        ApiKey.DESCRIBE_DELEGATION_TOKEN,
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
    }
)
_BROKER: Final = 4  # The resource type of a broker's settings. Only they can be passwords.


@dataclass(slots=True, eq=False)
class Exchange:
    """A request and its response. `fault` says what a fault of the test has done to it."""

    at_s: float
    connection: int
    client_id: str | None
    api_key: int
    api_version: int
    request: bytes | None  # Without its header. None if it is secret.
    sent: int  # A sequence number. Requests and responses (`answered`) share one counter.
    fault: str = ""
    response: bytes | None = None  # Includes the header. None if there was no response.
    answered: int | None = None
    took_ms: int = 0

    @property
    def size_bytes(self) -> int:
        return len(self.request or b"") + len(self.response or b"") + OVERHEAD_BYTES

    def decoded_request(self) -> Fields:
        return decode_request(self.api_key, self.api_version, self.request or b"")

    def decoded_response(self) -> Fields | None:
        if self.response is None:
            return None
        _, fields = decode_response(self.api_key, self.api_version, self.response)
        return fields


class Recorder:
    """Keeps the last exchanges of all clients, up to RECORDED_BYTES_MAX."""

    def __init__(self) -> None:
        self._exchanges: deque[Exchange] = deque()
        self._size_bytes = 0
        self._events = itertools.count()
        self._forgotten = 0

    def clear(self) -> None:
        self._exchanges.clear()
        self._size_bytes = self._forgotten = 0

    def begin(
        self,
        connection: int,
        client_id: str | None,
        api_key: int,
        api_version: int,
        request: Buffer,
    ) -> Exchange:
        kept = bytes(request) if _is_recorded(api_key, api_version, request) else None
        exchange = Exchange(
            time.time(), connection, client_id, api_key, api_version, kept, next(self._events)
        )
        self._exchanges.append(exchange)
        self._add(exchange.size_bytes)
        return exchange

    def finish(self, exchange: Exchange, response: Sequence[Records] | None) -> None:
        exchange.answered = next(self._events)
        exchange.took_ms = round((time.time() - exchange.at_s) * 1000)
        if response is not None and exchange.request is not None:
            exchange.response = joined(response)
            # Count the response's size only if the exchange has not been dropped meanwhile.
            if self._exchanges and exchange.sent >= self._exchanges[0].sent:
                self._add(len(exchange.response))

    def add_own(
        self, api_key: ApiKey, request: Mapping[str, Any], response: Mapping[str, Any]
    ) -> None:
        """Record what the test did without a client, so that a replay repeats it."""
        _, version = API_VERSIONS[api_key]
        exchange = self.begin(
            0, OWN_CLIENT_ID, api_key, version, encode_request_body(api_key, version, request)
        )
        self.finish(exchange, [encode_response(api_key, version, 0, response)])

    def _add(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        while self._size_bytes > RECORDED_BYTES_MAX and len(self._exchanges) > 1:
            self._size_bytes -= self._exchanges.popleft().size_bytes
            self._forgotten += 1

    def exchanges(self) -> tuple[list[Exchange], int]:
        """Return the exchanges, and the number of earlier ones that are not kept any more."""
        return [copy.copy(exchange) for exchange in self._exchanges], self._forgotten


def _is_recorded(api_key: int, api_version: int, request: Buffer) -> bool:
    """False for requests with secrets, and for versions that raftlog does not know."""
    low, high = API_VERSIONS.get(api_key, (1, 0))  # An unknown API has an empty range.
    if api_key in SECRET_APIS or not low <= api_version <= high:
        return False
    is_change = api_key in (ApiKey.ALTER_CONFIGS, ApiKey.INCREMENTAL_ALTER_CONFIGS)
    return not is_change or all(
        resource.resource_type != _BROKER
        for resource in decode_request(api_key, api_version, request).resources
    )
