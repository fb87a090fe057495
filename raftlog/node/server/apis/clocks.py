"""The private request with which nodes compare their clocks. See `node/server/clock`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from raftlog.base.environment import Clock
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.clocks import TOLERANCE_MS, CompareClocksRequest, CompareClocksResponse
from raftlog.node.core.clock_votes import ClockVotes
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, Listeners, answers


class ClockHandlers:
    """Counts the clock votes that reach this controller.

    Each node sends its vote to the leader of the quorum.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._votes = ClockVotes()
        self._lead_ms = clock.machine_ms() - clock.monotonic_ms()

    def count(self, request: CompareClocksRequest) -> CompareClocksResponse:
        now_ms = self._clock.monotonic_ms()
        lead_ms = self._clock.machine_ms() - now_ms
        if lead_ms - self._lead_ms > TOLERANCE_MS:
            # This machine may have slept. Its monotonic clock stood still then, and the votes too.
            self._votes = ClockVotes()
        self._lead_ms = lead_ms
        return self._votes.count(request, now_ms=now_ms)

    @answers(
        Api(
            ApiKey.RAFTLOG_COMPARE_CLOCKS,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
            differs="Kafka does not have it.",
        )
    )
    def compare_clocks(self, context: RequestContext, request: Any) -> Mapping[str, Any]:
        return asdict(self.count(request))
