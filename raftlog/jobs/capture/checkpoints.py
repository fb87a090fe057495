"""Decides which checkpoint and heartbeat a commit publishes. See records/captured/checkpoints.py.

A commit that has no end of a database transaction publishes neither. The earlier records then stay
valid, also after a restart, so the capture's state needs no copy of them.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftlog.records.captured.checkpoints import (
    Checkpoint,
    Heartbeat,
    checkpoint_key,
    heartbeat_key,
)
from raftlog.records.captured.definitions import key_of

from .events import Batch, Boundary
from .pgoutput import Lsn
from .state import Position, State

HEARTBEAT_INTERVAL_S: Final = 1.0  # While tables change, or a lookup waits.
# Each heartbeat costs a durable broker a flush. But a query without a report may wait for it, and
# warns after 5 seconds.
IDLE_HEARTBEAT_INTERVAL_S: Final = 4.0


class _Pending(NamedTuple):
    """A heartbeat that becomes true when a checkpoint reaches an LSN."""

    heartbeat: Heartbeat
    lsn: Lsn


class Checkpoints:
    """The checkpoints of one writer. Like the writer, they are invalid after an error."""

    def __init__(
        self, capture: str, *, is_continuous: bool, is_awaited: Callable[[], bool]
    ) -> None:
        self._is_awaited = is_awaited
        self._capture = capture
        self._is_continuous = is_continuous
        self._published: Checkpoint | None = None
        self._pending: _Pending | None = None
        self._probed_s = -math.inf
        self._checked_s = -math.inf
        self._has_moved = False  # True if the checkpoint has changed since the last probe.

    def probe(self, wal_lsn: Callable[[], Lsn]) -> None:
        """Begin the next heartbeat, if it is due."""
        now_s = time.monotonic()
        if self._pending is not None or now_s - self._checked_s < HEARTBEAT_INTERVAL_S:
            return
        self._checked_s = now_s
        is_old = now_s - self._probed_s >= IDLE_HEARTBEAT_INTERVAL_S
        if is_old or self._has_moved or self._is_awaited():
            self._probed_s = now_s
            self._has_moved = False
            heartbeat = Heartbeat(time.time_ns() // 1_000_000, self._is_continuous)
            self._pending = _Pending(heartbeat, wal_lsn())

    def has_heartbeat_at(self, position: Position) -> bool:
        is_whole = position.change_count is None
        return is_whole and self._pending is not None and position.lsn >= self._pending.lsn

    def send_heartbeat(self, send: Callable[[bytes, bytes], None]) -> None:
        """Send the pending heartbeat alone, unless it needs this writer's first checkpoint."""
        if self._pending is not None and self._published is not None:
            send(heartbeat_key(self._capture), msgspec.json.encode(self._pending.heartbeat))
            self._pending = None

    def records(self, state: State, batch: Batch) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values for a commit. The state must have the ends of its batch."""
        is_whole = state.position.change_count is None
        boundary = batch.end(state.position.lsn) if is_whole else batch.boundary
        if boundary is None:
            return
        checkpoint = _checkpoint_at(boundary, state, batch)
        if checkpoint != self._published:
            self._published = checkpoint
            self._has_moved = True
            yield checkpoint_key(self._capture), msgspec.json.encode(checkpoint)
        if self._pending is not None and boundary.lsn >= self._pending.lsn:
            yield heartbeat_key(self._capture), msgspec.json.encode(self._pending.heartbeat)
            self._pending = None


def _checkpoint_at(boundary: Boundary, state: State, batch: Batch) -> Checkpoint:
    assert state.identity is not None
    ends = {topic: state.end_offsets(topic) for topic in state.last_records}
    for (topic, number), records in batch.records.items():
        ends[topic][number] -= len(records) - boundary.counts.get((topic, number), 0)
    prefix = state.identity.prefix
    return Checkpoint({key_of(prefix, topic).decode(): each for topic, each in ends.items()})
