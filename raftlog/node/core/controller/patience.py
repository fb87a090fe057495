"""Adaptive timeouts for the brokers of overloaded machines.

On an overloaded machine, a broker that is alive may be silent for longer than its session lasts, or
need longer to reconnect than the controller waits. Fencing it moves all its leaders, which is more
work for that machine. So the brokers of a machine that was late get more time for a while. Other
machines are not affected.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.base.ids import NodeId
from raftlog.node.core.progress import MEMORY_MS

MARGIN: Final = 2  # The next delay may be this many times as long as the last one.


class _Allowance(NamedTuple):
    allowed_ms: int
    until_ms: int


class Patience:
    """One adaptive timeout for each machine, such as the timeout for reconnects.

    A broker that names no machine counts as a machine of its own.
    """

    def __init__(self, *, limit_ms: int) -> None:
        """A delay of `limit_ms` or more counts as an outage, and does not raise the timeout."""
        self._limit_ms = limit_ms
        self._allowances: dict[str | NodeId, _Allowance] = {}

    def allowed_ms(self, machine: str | NodeId, *, usual_ms: int, now_ms: int) -> int:
        """Return how long a broker of this machine may be late now."""
        allowance = self._allowances.get(machine)
        if allowance is None or now_ms >= allowance.until_ms:
            return usual_ms
        return max(usual_ms, allowance.allowed_ms)

    def learn(self, machine: str | NodeId, *, delay_ms: int, usual_ms: int, now_ms: int) -> bool:
        """Note that a broker was alive after a delay.

        Return True if it gets more time from now on.
        """
        if not usual_ms <= delay_ms < self._limit_ms:
            return False
        before_ms = self.allowed_ms(machine, usual_ms=usual_ms, now_ms=now_ms)
        wanted_ms = min(MARGIN * delay_ms, self._limit_ms)
        self._allowances[machine] = _Allowance(max(before_ms, wanted_ms), now_ms + MEMORY_MS)
        return wanted_ms > before_ms

    def forget(self, machine: str | NodeId) -> bool:
        """End the extra time of a machine. Return True if it had some."""
        return self._allowances.pop(machine, None) is not None
