"""Checks the time of each node against the right one, which only the simulation knows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from raftlog.node.server.node import Node
from raftlog.testing.simulation.virtual_time import SIMULATION_EPOCH_MS
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.nemesis import JUMP_MS_MAX
from tests.simulation.cluster.plans import DRIFT_MAX, Plan

EXPIRES_EARLY: Final = "expires early"
WRONG_TIMESTAMPS: Final = "wrong timestamps"
LOOK_EVERY_S: Final = 0.25
ERROR_MS_MAX: Final = 5_000  # Nodes tolerate small differences, and their messages take time.


def right_ms() -> int:
    return SIMULATION_EPOCH_MS + round(asyncio.get_running_loop().time() * 1000)


class ClockWatch:
    """No node may delete by a time that has not come, or write timestamps that are too old.

    Timestamps may be ahead only while no majority has confirmed the time.
    """

    def __init__(self, cluster: FragileCluster, plan: Plan, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._report = report
        # These jumps hit any number of nodes, so they may move the majority's clock.
        has_jumps = any(fault.kind == "clock jump" for fault in plan.faults)
        self._jump_ms = JUMP_MS_MAX if has_jumps else 0

    async def run(self) -> None:
        """Return after the first look that finds a problem."""
        while not (problems := list(self._problems())):  # noqa: ASYNC110 - time has no event
            await asyncio.sleep(LOOK_EVERY_S)
        for problem in problems:
            self._report(problem)

    def _problems(self) -> Iterator[str]:
        for node_id, node in sorted(self._cluster.nodes.items()):
            if self._cluster.is_ready(node_id):
                yield from self._problems_of(node)

    def _problems_of(self, node: Node) -> Iterator[str]:
        now_s = self._cluster.loop.time()
        allowed_ms = ERROR_MS_MAX + self._jump_ms + DRIFT_MAX * now_s * 1000
        where = f"at {now_s:.3f} s: node {node.node_id}"
        early_ms = node.clock.trusted_wall_ms(0) - right_ms()
        if early_ms > allowed_ms:
            yield f"{EXPIRES_EARLY}: {where} deletes {early_ms} ms early"
        ahead_ms = node.clock.wall_ms() - right_ms()
        is_confirmed = node.clocks is not None and node.clocks.report().is_confirmed
        if ahead_ms < -allowed_ms or (is_confirmed and ahead_ms > allowed_ms):
            yield f"{WRONG_TIMESTAMPS}: {where} is off by {ahead_ms} ms"
