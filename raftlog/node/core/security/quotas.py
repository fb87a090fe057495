"""Finds the quotas of a client, and keeps a token bucket for each.

The most specific quota for the client's user, client id and address applies. All clients of a user
share one bucket if the quota is for the user alone. If the quota names a client id or the default
client id, each client id has its own bucket.

Source: KIP-124, KIP-546, KIP-599, KIP-612; Kafka's ClientQuotaManager.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.protocol.quotas import CLIENT_ID, IP, OF_CLIENTS, USER, QuotaKey
from raftlog.node.core.metadata.entities import QuotaEntity
from raftlog.node.core.token_bucket import TokenBucket

# Pairs of a user and a client id, and addresses, whose balances are kept.
CLIENTS_MAX: Final = 10_000
LOOP_MS_PER_PERCENT: Final = 10  # 1 % of a request quota is 10 ms in each second.

# (quota, user, client id or address)
type _BucketKey = tuple[QuotaKey, str | None, str | None]


class ClientLimits(NamedTuple):
    """The balances of one client. None: no limit. `request` is in ms of the event loop."""

    produce: TokenBucket | None
    fetch: TokenBucket | None
    request: TokenBucket | None
    mutation: TokenBucket | None


class ClientQuotas:
    """The quotas in the metadata, and the balances of the clients."""

    def __init__(self, *, burst_s: float, request_pause_s: float) -> None:
        """Start without quotas.

        Args:
            burst_s: An idle client may use the quota of this many seconds at once.
            request_pause_s: The longest throttle time of the request quota. It is limited because
                a busy machine makes all requests take longer.
        """
        self._burst_s = burst_s
        self._request_pause_s = request_pause_s
        self._quotas: Mapping[QuotaEntity, Mapping[str, float]] = {}
        self._connection_rates: dict[str | None, float] = {}  # By address. None is the default.
        self._buckets: dict[_BucketKey, TokenBucket] = {}
        self._clients: dict[tuple[str, str], ClientLimits] = {}
        self.limits_clients = False
        self.limits_connections = False

    def follow(self, quotas: Mapping[QuotaEntity, Mapping[str, float]]) -> None:
        """Use these quotas from now on. Balances of unchanged quotas stay."""
        self._quotas = quotas
        self._clients.clear()
        self._connection_rates = {
            _one_spelling(name): values[QuotaKey.CONNECTION]
            for entity, values in quotas.items()
            for kind, name in entity
            if kind == IP and QuotaKey.CONNECTION in values
        }
        self.limits_connections = bool(self._connection_rates)
        self.limits_clients = any(IP not in dict(entity) for entity in quotas)

    def of_client(self, user: str, client_id: str, *, now_ms: int) -> ClientLimits:
        limits = self._clients.get((user, client_id))
        if limits is None:
            if len(self._clients) >= CLIENTS_MAX:
                del self._clients[next(iter(self._clients))]
            limits = self._clients[user, client_id] = ClientLimits(
                *(self._find(key, user, client_id, now_ms) for key in OF_CLIENTS)
            )
        return limits

    def of_address(self, address: str, *, now_ms: int) -> TokenBucket | None:
        """Return the balance for new connections from an address."""
        rates = self._connection_rates
        rate = rates.get(_one_spelling(address), rates.get(None))
        if rate is None:
            return None
        return self._bucket((QuotaKey.CONNECTION, None, address), rate, now_ms)

    def _find(self, key: QuotaKey, user: str, client_id: str, now_ms: int) -> TokenBucket | None:
        for entity in _entities(user, client_id):
            rate = self._quotas.get(entity, {}).get(key)
            if rate is not None:
                kinds = dict(entity)
                owner = (
                    key,
                    user if USER in kinds else None,
                    client_id if CLIENT_ID in kinds else None,
                )
                if key is QuotaKey.REQUEST:
                    return self._bucket(
                        owner, rate * LOOP_MS_PER_PERCENT, now_ms, debt_s=self._request_pause_s
                    )
                return self._bucket(owner, rate, now_ms)
        return None

    def _bucket(
        self, owner: _BucketKey, rate: float, now_ms: int, *, debt_s: float = math.inf
    ) -> TokenBucket:
        bucket = self._buckets.get(owner)
        if bucket is None or bucket.rate != rate:
            if len(self._buckets) >= CLIENTS_MAX * len(OF_CLIENTS):
                del self._buckets[next(iter(self._buckets))]
            bucket = self._buckets[owner] = TokenBucket(
                rate, burst_s=self._burst_s, now_ms=now_ms, debt_s=debt_s
            )
        return bucket


def _entities(user: str, client_id: str) -> Iterator[QuotaEntity]:
    """Yield the entities that a client belongs to, the most specific first.

    A name of None means the default user or the default client id.
    """
    for owner in (user, None):
        for client in (client_id, None):
            yield (CLIENT_ID, client), (USER, owner)
        yield ((USER, owner),)
    yield ((CLIENT_ID, client_id),)
    yield ((CLIENT_ID, None),)


def _one_spelling(address: str | None) -> str | None:
    """Return the same string for `::1` and `0:0:0:0:0:0:0:1`."""
    if address is None or ":" not in address:
        return address
    from ipaddress import IPv6Address  # Its import takes time, and few nodes need it.

    try:
        parsed = IPv6Address(address)
    except ValueError:  # A controller of Apache Kafka may have stored it.
        return address
    return str(parsed.ipv4_mapped or parsed)
