"""Moves replicas between the log directories of their nodes, while everything else goes on.

The other checkers compare what is in the logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import random
from typing import Final

from raftlog.base.errors import ApiError
from raftlog.testing.simulation.virtual_time import OWNER
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.pausing import TOPIC as RARE

PAUSE_S_MAX: Final = 1.5


class DirectoryMover:
    """Asks a node at random to move one of its replicas to its other disk."""

    def __init__(self, cluster: FragileCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(self._rng.uniform(0, PAUSE_S_MAX))
            ready = [
                node_id for node_id in self._cluster.node_ids if self._cluster.is_ready(node_id)
            ]
            if ready:
                self._move_one(self._rng.choice(ready))

    def _move_one(self, node_id: int) -> None:
        node = self._cluster.nodes[node_id]
        assert node.logs is not None
        assert node.broker is not None
        # After a crash, a moved log knows no producers whose records are gone, as in Kafka. The
        # clients of RARE would notice that.
        names = sorted(name for name in node.logs.logs if name.topic != RARE)
        if not names:
            return
        name = self._rng.choice(names)
        target = next(
            directory
            for directory in node.logs.directories
            if directory is not node.logs.directory_of(name)
        )
        # The move is work of the node: it stops when the node is killed.
        context = contextvars.copy_context()
        context.run(OWNER.set, self._cluster._owner(node_id))
        with contextlib.suppress(ApiError):  # The disk has failed.
            context.run(node.broker.replicas.moves.move, name, target.path)
