"""Checks that no turn of the event loop handles many records, partitions or groups.

The virtual clock does not see computing time.

Simulated clusters are small, so this module also makes raftlog's own slices small. A loop that does
not yield is then found after a few dozen records instead of a million.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

from raftlog.base import slices
from raftlog.node.broker.replication import roles
from raftlog.node.broker.replication.roles import ReplicaRoles
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.metadata import replay
from raftlog.node.core.metadata.replay import Replay
from raftlog.node.quorum import quorum
from raftlog.testing.simulation.virtual_time import VirtualTimeLoop
from tests.simulation.cluster.planting import around

CHECKER: Final = "long turn"
HANDLED_MAX: Final = 100  # In one turn.
COUNTED: Final = ((Replay, "_apply"), (GroupShard, "replay"), (ReplicaRoles, "_become"))


@contextlib.contextmanager
def watching(report: Callable[[str], None]) -> Iterator[None]:
    """Report each turn that handles more than HANDLED_MAX records, partitions or groups."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    turn = 0
    handled = 0

    def count(right: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal turn, handled
        if loop.turn_count != turn:
            turn = loop.turn_count
            handled = 0
        handled += 1
        if handled == HANDLED_MAX + 1:
            report(
                f"{CHECKER}: at {loop.time():.3f} s: more than {HANDLED_MAX} calls without "
                f"yielding, the last one of {right.__qualname__}"
            )
        return right(*args, **kwargs)

    with contextlib.ExitStack() as stack:
        for owner, name in COUNTED:
            stack.enter_context(around(owner, name, count))
        stack.enter_context(
            around(quorum, "Sizes", lambda right, **sizes: right(**sizes, records_per_turn=20))
        )
        stack.enter_context(mock.patch.object(replay, "STEPS_PER_SLICE", 20))
        stack.enter_context(mock.patch.object(roles, "ROLES_PER_SLICE_MAX", 10))
        stack.enter_context(mock.patch.object(slices, "STEPS_PER_SLICE_MAX", 20))
        yield
