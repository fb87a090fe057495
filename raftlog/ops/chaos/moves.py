"""Moves the partitions of a chaos run's topic to other nodes, and cancels moves."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.arguments import successes
from raftlog.clients.admin.queries.reassignments import (
    alter_reassignments,
    assignment_of,
    cancel_ongoing,
    list_ongoing,
)
from raftlog.clients.admin.queries.throttles import Throttles
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

PAUSE_S: Final = 0.2


class Moves:
    """Reassigns the partitions of one topic. `sleep` waits while the run continues."""

    def __init__(
        self,
        topic: str,
        *,
        nodes: Sequence[int],
        brokers: Brokers,
        sleep: Callable[[float], None],
        rng: random.Random,
    ) -> None:
        self._topic = topic
        self._nodes = nodes
        self._brokers = brokers
        self._sleep = sleep
        self._rng = rng
        self._targets: dict[TopicPartition, tuple[int, ...]] = {}
        self._before: dict[TopicPartition, tuple[int, ...]] = {}
        self._throttled = False

    def begin(self, *, throttle_bytes_per_s: int | None) -> dict[TopicPartition, tuple[int, ...]]:
        """Start to move every partition to random nodes, as many as it has replicas.

        Returns the new replicas.
        """
        before = self._replicas()
        targets = {
            key: tuple(self._rng.sample(self._nodes, len(replicas)))
            for key, replicas in before.items()
        }
        if throttle_bytes_per_s is not None:
            Throttles(self._brokers).limit(
                {key: (before[key], targets[key]) for key in targets}, throttle_bytes_per_s
            )
            self._throttled = True
        successes(alter_reassignments(self._brokers, targets), None)
        self._before = before
        self._targets = targets
        return targets

    def have_begun(self) -> bool:
        """True if the cluster shows the last moves, or chance has left all replicas in place."""
        with suppress(ClientError):
            return self._targets == self._before or self._replicas() != self._before
        return False

    def cancel(self) -> int:
        """Cancel the moves that are still in progress. Returns their number."""
        ongoing = list(list_ongoing(self._brokers))
        successes(cancel_ongoing(self._brokers, ongoing), None)
        for key in ongoing:
            # It may have ended before it was cancelled: both results are correct.
            self._targets.pop(key, None)
        return len(ongoing)

    def wait_until_done(self, *, timeout_s: float) -> None:
        """Wait for the end of all moves.

        Raises ClientError after the time-out, or if the replicas are not on the right nodes.
        """
        deadline_s = time.monotonic() + timeout_s
        while list_ongoing(self._brokers):
            if time.monotonic() > deadline_s:
                raise ClientError(f"partitions were still moving after {timeout_s:.0f} s")
            self._sleep(PAUSE_S)
        # Retry, because the node that answers may have stale metadata.
        while wrong := self._misplaced():
            if time.monotonic() > deadline_s:
                raise ClientError(
                    f"all moves have ended, but replicas are on the wrong nodes: {wrong}"
                )
            self._sleep(PAUSE_S)
        if self._throttled:
            Throttles(self._brokers).remove([self._topic])
            self._throttled = False

    def _misplaced(self) -> str:
        found = self._replicas()
        return ", ".join(
            f"{key} on {found.get(key)}, not {target}"
            for key, target in self._targets.items()
            if found.get(key) != target
        )

    def _replicas(self) -> dict[TopicPartition, tuple[int, ...]]:
        return assignment_of(self._brokers.retry(lambda: self._brokers.metadata([self._topic])))
