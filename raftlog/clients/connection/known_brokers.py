"""What the clients of one session have learned about the brokers.

They share it, so that only one of them has to wait for a broker that has failed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.system.clocks import monotonic_s

from .lookups import addresses_in
from .throttling import ThrottledTime

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

type Address = tuple[str, int]

FAILURE_KEPT_S: Final = 30.0


class _Failure(NamedTuple):
    """The better server has the smaller value. Trying a silent one again takes the most time."""

    is_silent: bool
    at_s: float


_NO_FAILURE: Final = _Failure(is_silent=False, at_s=-math.inf)


class KnownBrokers:
    """The live brokers, and their recent failures and throttle times. Threads may share it."""

    def __init__(self) -> None:
        self.cluster_id: str | None = None
        self.addresses: list[Address] = []
        self._failures: dict[Address, _Failure] = {}
        self.throttled: dict[int, ThrottledTime] = {
            ApiKey.FETCH: ThrottledTime(),
            ApiKey.PRODUCE: ThrottledTime(),
        }

    def __reduce__(self) -> tuple[type[KnownBrokers], tuple[()]]:
        """Another process starts without knowledge. Its clock may be another one."""
        return KnownBrokers, ()

    def learn(self, metadata: Fields) -> None:
        self.cluster_id = getattr(metadata, "cluster_id", None)
        # Without a cluster id, a client could not tell whether an address has changed its owner.
        self.addresses = list(addresses_in(metadata).values()) if self.cluster_id else []

    def note_failure(self, server: Address, *, is_silent: bool) -> None:
        """`is_silent` means a timeout, as opposed to a refused or closed connection."""
        self._failures[server] = _Failure(is_silent, monotonic_s())

    def note_throttle(self, api_key: int, throttle_s: float) -> None:
        if api_key in self.throttled:
            self.throttled[api_key].note(throttle_s, now_s=monotonic_s())

    def was_silent(self, server: Address, *, since_s: float) -> bool:
        failure = self._recent_failure(server)
        return failure.is_silent and failure.at_s > since_s

    def best_first(self, servers: Iterable[Address]) -> list[Address]:
        """Return each server once, with those that have failed lately at the end."""
        return sorted(dict.fromkeys(servers), key=self._recent_failure)

    def _recent_failure(self, server: Address) -> _Failure:
        failure = self._failures.get(server, _NO_FAILURE)
        return failure if monotonic_s() - failure.at_s < FAILURE_KEPT_S else _NO_FAILURE
