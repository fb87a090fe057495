"""Decides which checkpoint and heartbeat a commit publishes.

See clients/records/captured/checkpoints.py.

A commit is the capture's Kafka transaction. If no database transaction ends in it, it publishes
neither. The earlier checkpoint and heartbeat then stay valid, also after a restart, so the
capture's state needs no copy of them.

The replication stream has no DDL, so both need a look at the catalog (see catalog_watch.py). For a
checkpoint, the look must see all its transactions. For a heartbeat, it must be later than the
heartbeat's time. Its digest must equal that of the last review, which is the comparison of the
known tables with a survey. If the digest differs, both wait for the next review.

A database transaction is in the WAL before queries see it, so a look can miss a migration. If that
migration has events, the look misses their transaction too, and the checkpoint waits. If it has
none, it may count as later than the checkpoint: no transaction or client can depend on it yet.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftlog.clients.records.captured.checkpoints import (
    Checkpoint,
    Heartbeat,
    checkpoint_key,
    heartbeat_key,
)
from raftlog.clients.records.captured.definitions import key_of

from .catalog_watch import Look
from .events import Batch, Boundary
from .pgoutput import Lsn
from .state import Position, State
from .visibility import sees_all

HEARTBEAT_INTERVAL_S: Final = 1.0  # While tables change, or a lookup waits.
# Each heartbeat costs a durable broker a flush. But a query without a report may wait for it, and
# warns after 5 seconds.
IDLE_HEARTBEAT_INTERVAL_S: Final = 4.0
# A look takes longer with more tables. Looks then come less often, but at least once a second.
LOOK_SHARE_MAX: Final = 0.005  # The share of the capture's time for looks.
LOOK_PAUSE_S_MAX: Final = 1.0
QUIET_S: Final = 0.15  # After this time without a commit, a look no longer waits for the next one.
UNSEEN_MAX: Final = 64  # Candidates that wait for a look. A further one replaces the newest.


class _Pending(NamedTuple):
    """A heartbeat that becomes true when a checkpoint reaches an LSN."""

    heartbeat: Heartbeat
    lsn: Lsn


class _Candidate(NamedTuple):
    """A checkpoint that is not published yet."""

    checkpoint: Checkpoint
    lsn: Lsn
    xids: list[int]  # The transactions since the candidate before.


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

        # A candidate is "seen" once a look sees all its transactions. It has "passed", and may be
        # published, if that look also has the reviewed digest.
        self._xids: list[int] = []  # Those that belong to no candidate yet.
        self._unseen: deque[_Candidate] = deque()
        self._seen: _Candidate | None = None
        self._passed: _Candidate | None = None  # None once it is published.
        self._passed_s = -math.inf  # The time of the last look with the reviewed digest.
        self._committed_s = -math.inf

        self._look: Look | None = None
        self._reviewed: tuple[str, ...] | None = None  # A digest. None after a migration.
        self._take_look: Callable[[], Look | None] | None = None  # None during a survey.
        self._look_due_s = -math.inf
        self._look_took_s = 0.0

    def note_survey(self, look: Look) -> None:
        """Use a survey's look until its review. Call this before streaming up to its LSN."""
        self._take_look = None
        self._look = look

    def note_review(self, take_look: Callable[[], Look | None], state: State) -> None:
        """Call this when the next commit has all that the survey has found."""
        assert self._look is not None
        self._take_look = take_look
        self._reviewed = self._look.digest
        self.hurry()
        self._advance(state)

    def hurry(self) -> None:
        """Let the next commit look at the catalog, because it may be the last."""
        self._look_due_s = -math.inf

    def probe(self, wal_lsn: Callable[[], Lsn]) -> None:
        """Begin the next heartbeat, if it is due."""
        now_s = time.monotonic()
        if self._pending is not None or now_s - self._checked_s < HEARTBEAT_INTERVAL_S:
            return
        self._checked_s = now_s
        is_old = now_s - self._probed_s >= IDLE_HEARTBEAT_INTERVAL_S
        if is_old or self._has_moved or self._is_awaited():
            self._has_moved = False
            heartbeat = Heartbeat(time.time_ns() // 1_000_000, self._is_continuous)
            self._probed_s = time.monotonic()
            self._pending = _Pending(heartbeat, wal_lsn())

    @property
    def awaits_review(self) -> bool:
        """True if nothing can be published until another survey is reviewed."""
        return self._reviewed is None

    @property
    def is_quiet(self) -> bool:
        return time.monotonic() - self._committed_s >= QUIET_S

    def check_catalog(self, state: State, batch: Batch) -> None:
        """Look at the catalog, if that is due and anything waits for it."""
        began_s = time.monotonic()
        if self._take_look is None or self.awaits_review or began_s < self._look_due_s:
            return
        is_heartbeat_waiting = self._pending is not None and self._passed_s < self._probed_s
        if not (self._unseen or batch.xids or is_heartbeat_waiting):
            return
        self._look = self._take_look() or self._look
        took_s = time.monotonic() - began_s
        # One slow look says more about the machine than about the catalog.
        pause_s = min(took_s, self._look_took_s) / LOOK_SHARE_MAX
        self._look_took_s = took_s
        self._look_due_s = began_s + min(pause_s, LOOK_PAUSE_S_MAX)
        self._advance(state)

    def _advance(self, state: State) -> None:
        look = self._look
        if look is None:
            return
        while self._unseen and sees_all(look.snapshot, self._unseen[0].xids):
            self._seen = self._unseen.popleft()
        # A partition that has come and gone leaves the digest as it was.
        has_new_partitions = any(
            each.new_partitions and each.is_followed for each in state.tables.values()
        )
        if look.digest != self._reviewed or has_new_partitions:
            self._reviewed = None
            return
        self._passed = self._seen or self._passed
        self._seen = None
        self._passed_s = max(self._passed_s, look.time_s)

    def has_news_at(self, position: Position) -> bool:
        """True if a commit at this position would publish a checkpoint or a heartbeat."""
        return self._has_new_checkpoint or self._has_heartbeat_at(position)

    @property
    def _has_new_checkpoint(self) -> bool:
        return self._passed is not None and self._passed.checkpoint != self._published

    def _has_heartbeat_at(self, position: Position) -> bool:
        is_whole = position.change_count is None
        is_held = self.awaits_review or bool(self._unseen)
        return is_whole and not is_held and self._has_heartbeat_up_to(position.lsn)

    def _has_heartbeat_up_to(self, lsn: Lsn) -> bool:
        is_checked = self._passed_s >= self._probed_s
        return self._pending is not None and is_checked and lsn >= self._pending.lsn

    def send_heartbeat(self, send: Callable[[bytes, bytes], None]) -> None:
        """Send the heartbeat of `has_news_at` alone, unless it needs another checkpoint."""
        if self._pending and self._published and not self._has_new_checkpoint:
            send(heartbeat_key(self._capture), msgspec.json.encode(self._pending.heartbeat))
            self._pending = None

    def records(self, state: State, batch: Batch) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values for a commit. The state must have the ends of its batch."""
        self._committed_s = time.monotonic()
        self._add_candidate(state, batch)
        self._advance(state)
        passed = self._passed
        self._passed = None
        if passed is None:
            return
        if passed.checkpoint != self._published:
            self._published = passed.checkpoint
            self._has_moved = True
            yield checkpoint_key(self._capture), msgspec.json.encode(passed.checkpoint)
        if self._pending is not None and self._has_heartbeat_up_to(passed.lsn):
            yield heartbeat_key(self._capture), msgspec.json.encode(self._pending.heartbeat)
            self._pending = None

    def _add_candidate(self, state: State, batch: Batch) -> None:
        self._xids += batch.xids
        is_whole = state.position.change_count is None
        boundary = batch.end(state.position.lsn) if is_whole else batch.boundary
        if boundary is None:
            return
        xids = self._unseen.pop().xids if len(self._unseen) == UNSEEN_MAX else []
        xids += self._xids
        self._xids = []
        self._unseen.append(_Candidate(_checkpoint_at(boundary, state, batch), boundary.lsn, xids))


def _checkpoint_at(boundary: Boundary, state: State, batch: Batch) -> Checkpoint:
    assert state.identity is not None
    ends = {topic: state.end_offsets(topic) for topic in state.last_records}
    for (topic, number), records in batch.records.items():
        ends[topic][number] -= len(records) - boundary.counts.get((topic, number), 0)
    prefix = state.identity.prefix
    return Checkpoint({key_of(prefix, topic).decode(): each for topic, each in ends.items()})
