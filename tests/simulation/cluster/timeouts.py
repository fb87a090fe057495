"""Checks that no transaction is aborted before its timeout, also if the nodes' wall clocks jump."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from tests.simulation.cluster.plans import DRIFT_MAX
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.transactional import TIMEOUT_MS

CHECKER: Final = "aborted early"


@contextlib.contextmanager
def watching(report: Callable[[str], None]) -> Iterator[None]:
    """Report each transaction that is timed out less than TIMEOUT_MS after it began."""
    loop = asyncio.get_running_loop()
    began_s: dict[str, float] = {}

    def begin(
        right: Any, self: TransactionShard, transactional_id: str, *args: Any, **kwargs: Any
    ) -> Any:
        known = self.transactions.get(transactional_id)
        # A refused request raises here, and begins nothing. The producer of a transaction that has
        # timed out may send one between the abort and its markers.
        outcome = right(self, transactional_id, *args, **kwargs)
        if known is None or known.state.label != "Ongoing":
            began_s[transactional_id] = loop.time()
        return outcome

    def end(right: Any, self: TransactionCoordinators, work: Any) -> Any:
        took_s = loop.time() - began_s[work.transactional_id]
        if work.has_timed_out and took_s < TIMEOUT_MS / 1000 / (1 + DRIFT_MAX) - 0.001:
            report(
                f"{CHECKER}: at {loop.time():.3f} s: the transaction of {work.transactional_id}, "
                f"after {took_s:.3f} s"
            )
        return right(self, work)

    with (
        around(TransactionShard, "add_partitions", begin),
        around(TransactionCoordinators, "_write_markers", end),
    ):
        yield
