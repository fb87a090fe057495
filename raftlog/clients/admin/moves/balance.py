"""Carries out a reassignment plan in small, throttled steps, and reports its progress.

Each step lists the moves in progress, chooses the next ones, throttles them, and only then starts
them. A broker gets only as much data as it can copy soon, so an interruption leaves few moves
running. At the end, the throttle is removed and the preferred leaders are elected.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.error_phrases import CORDONED
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted, size_text
from raftlog.clients.connection.brokers import NO_PARTITION, Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.outages import outlast
from raftlog.clients.connection.progress import OnProgress

from ..queries.reassignments import Ongoing, alter_reassignments, list_ongoing
from ..queries.throttles import Throttles
from ..queries.topics import PREFERRED, elect_leaders
from .placement import Assignment
from .survey import Survey
from .watch import CopyMeter, Reporter, wait_for_metadata

# Each broker is given as many replicas at a time as it can copy in this time, so that the moves can
# stop soon.
AHEAD_S: Final = 10
AHEAD_BYTES: Final = 2**30  # The same without a throttle.
COPIES_MAX: Final = 20  # Partitions that are copied at a time.
CHANGES_MAX: Final = 1000  # In one request.
LIMIT_STEP: Final = 0.2  # The throttle is set again if it must change by this fraction.
POLL_S: Final = 0.3
# After this time without a finished move, check that the brokers are still running.
STALLED_S: Final = 60.0
PARTITION_BYTES: Final = 2**20  # In the progress, an empty partition counts as much as this.


def carry_out(
    brokers: Brokers,
    found: Survey,
    plan: Assignment,
    *,
    rate_bytes: int,
    progress: OnProgress | None = None,
) -> None:
    """Make the moves of a plan, continue those in progress, and elect the preferred leaders.

    A `rate_bytes` of 0 means no throttle. A new replica must also fetch what clients write
    meanwhile. The throttle grows by that much, or a busy partition would never catch up.

    It waits for the end of an outage.

    After any exception the throttle is removed, and the few moves in progress continue. A
    KeyboardInterrupt gets a note that says so. Raises ClientError.
    """
    mover = _Mover(brokers, found, plan, rate_bytes=rate_bytes)
    report = Reporter(progress)
    try:
        while outlast(mover.step, progress):
            report(*mover.progress())
            time.sleep(POLL_S)
        outlast(mover.finish, progress)
    except KeyboardInterrupt as interrupt:
        left = mover.abandon()
        way = (
            f"{counted(left, 'partition')} still moving, without a throttle"
            if left
            else "no partition is moving"
        )
        interrupt.add_note(f"stopped; {way}")
        raise
    except BaseException:
        # This includes an error in `progress`, and the SystemExit of a program's signal handler.
        with contextlib.suppress(ClientError):
            mover.abandon()
        raise
    report(*mover.progress())


def start_all(brokers: Brokers, found: Survey, plan: Assignment, *, rate_bytes: int) -> None:
    """Start all moves of a plan at once.

    The throttle stays until a later call has seen their end. Raises ClientError.
    """
    mover = _Mover(brokers, found, plan, rate_bytes=rate_bytes, at_once=True)
    try:
        if not mover.step():
            mover.finish()
    except BaseException as error:
        with contextlib.suppress(ClientError):
            # Without the moves, their throttle must not stay.
            if isinstance(error, ClientError) or not list_ongoing(brokers):
                mover.abandon()
        raise


class _Mover:
    """A plan that is being carried out."""

    def __init__(
        self,
        brokers: Brokers,
        found: Survey,
        plan: Assignment,
        *,
        rate_bytes: int,
        at_once: bool = False,
    ) -> None:
        self._brokers = brokers
        self._found = found
        self._pending = found.changes(plan)
        self._plan = {key: move.target for key, move in found.ongoing.items()} | self._pending
        self._rate_bytes = rate_bytes
        self._at_once = at_once
        self._meter = CopyMeter(brokers)
        self._ongoing: dict[TopicPartition, Ongoing] = {}
        self._moving: set[TopicPartition] = set()
        self._changed_s = monotonic_s()
        self._limit_bytes = rate_bytes  # Includes what clients write.
        self._throttles = Throttles(brokers)
        # Multiplies the throttle. It doubles each time that no move has ended by `_due_s`.
        self._rate_factor = 1
        self._due_s = float("inf")

    def step(self) -> bool:
        """Start more moves if some have ended. Returns False if none is left.

        A step that has failed can be repeated.
        """
        try:
            started = self._start_next_moves()
        except ClientError:
            # The time of an outage says nothing about the receivers or the throttle.
            self._changed_s = monotonic_s()
            self._set_deadline()
            raise

        moving = self._ongoing.keys() | started.keys()
        if moving != self._moving:
            self._moving = moving
            self._changed_s = monotonic_s()
            self._set_deadline()
        elif monotonic_s() - self._changed_s > STALLED_S:
            self._changed_s = monotonic_s()
            self._check_receivers()
        return bool(self._moving or self._pending)

    def _start_next_moves(self) -> Assignment:
        self._ongoing = {
            key: move for key, move in list_ongoing(self._brokers).items() if key in self._plan
        }
        # The controller may have started moves whose answer was lost.
        for key, move in self._ongoing.items():
            if self._pending.get(key) == move.target:
                del self._pending[key]
        started = self._choose_next_moves()
        # Throttle the new moves before they start.
        if self._adapt_limit() or started or self._ongoing.keys() != self._moving:
            self._throttle(started)
        if started:
            self._start(started)
        for key in started:
            del self._pending[key]
        return started

    def _start(self, moves: Assignment) -> None:
        """Start moves, and retry those that are refused because a broker is cordoned.

        The controller learns of a lifted cordon only with the broker's next heartbeat.
        """
        deadline_s = monotonic_s() + self._brokers.timeout_s
        while moves:
            answers = alter_reassignments(self._brokers, moves).items()
            # Partitions that were deleted meanwhile are left out.
            problems = {
                key: problem
                for key, problem in answers
                if problem is not None and getattr(problem, "code", None) != NO_PARTITION.code
            }
            for key, problem in problems.items():
                if CORDONED not in str(problem) or monotonic_s() > deadline_s:
                    if isinstance(problem, Refused):
                        raise Refused(problem.code, f"{key}: {problem}")
                    raise problem
            if moves := {key: moves[key] for key in problems}:
                time.sleep(POLL_S)

    def _set_deadline(self) -> None:
        """Set the time by which a move should have ended: twice what the largest one needs."""
        largest = max(map(self._weight, self._moving), default=0)
        self._due_s = monotonic_s() + 2 * max(AHEAD_S, largest / max(1, self._rate_bytes))

    def _check_receivers(self) -> None:
        """Raise ClientError if a broker that should get replicas has stopped."""
        receivers = {node for move in self._ongoing.values() for node in move.adding}
        down = receivers - set(self._brokers.retry(self._brokers.node_ids))
        if down:
            raise ClientError(
                f"broker {min(down)} is down, so the moves to it can't end: start it and try again"
            )

    def _choose_next_moves(self) -> dict[TopicPartition, tuple[int, ...]]:
        """Choose the moves that start now from those that are pending.

        Each broker gets no more than it can copy soon.
        """
        limit_bytes = self._rate_bytes * AHEAD_S or AHEAD_BYTES
        ahead: Counter[int] = Counter()  # The bytes that each broker is to copy.
        for key, move in self._ongoing.items():
            ahead.update(dict.fromkeys(move.adding, self._weight(key)))
        copies = len(self._ongoing)
        started: dict[TopicPartition, tuple[int, ...]] = {}
        for key, replicas in self._pending.items():
            if len(started) >= CHANGES_MAX and not self._at_once:
                break
            adding = set(replicas) - set(self._found.assignment[key])
            # An idle broker takes a partition of any size, or a large one would never move.
            has_room = copies < COPIES_MAX and all(
                ahead[node] == 0 or ahead[node] + self._weight(key) <= limit_bytes
                for node in adding
            )
            if self._at_once or not adding or has_room:
                ahead.update(dict.fromkeys(adding, self._weight(key)))
                copies += bool(adding)
                started[key] = replicas
        return started

    def _adapt_limit(self) -> bool:
        """Recompute the throttle, and return True if it must be set again.

        It follows the rate at which clients write, and doubles whenever the moves are overdue.
        """
        needed = self._rate_bytes + int(self._meter.written_bytes_s)
        if self._moving and self._rate_bytes and monotonic_s() > self._due_s:
            self._rate_factor *= 2
            self._set_deadline()
        needed *= self._rate_factor
        if not self._rate_bytes or abs(needed - self._limit_bytes) < LIMIT_STEP * self._limit_bytes:
            return False
        self._limit_bytes = needed
        return True

    def _throttle(self, started: Assignment) -> None:
        """Throttle just the partitions that move now."""
        moves = {key: (move.origin, move.target) for key, move in self._ongoing.items()}
        moves |= {key: (self._found.assignment[key], replicas) for key, replicas in started.items()}
        moves = {
            key: (before, after)
            for key, (before, after) in moves.items()
            if set(after) - set(before)
        }
        if self._rate_bytes and moves:
            self._throttles.limit(moves, self._limit_bytes, replaces=True)

    def progress(self) -> tuple[float, str]:
        """Return the completed fraction, from 0 to 1, and a description of it."""
        copied = self._meter.fraction(self._ongoing) if self._moving else 1
        pending_bytes = sum(map(self._weight, self._pending))
        moving_bytes = sum(map(self._weight, self._moving))
        total_bytes = sum(map(self._weight, self._plan))
        left_bytes = pending_bytes + moving_bytes * (1 - copied)
        completed = 1 - left_bytes / max(1, total_bytes)

        done = len(self._plan) - len(self._pending) - len(self._moving)
        size = size_text(sum(self._found.sizes.get(key, 0) for key in self._plan))
        return completed, f"{done:,} of {counted(len(self._plan), 'partition')}, {size}"

    def _weight(self, key: TopicPartition) -> int:
        return self._found.sizes.get(key, 0) + PARTITION_BYTES

    def abandon(self) -> int:
        """Remove the throttle, and return the number of partitions that are still moving.

        A second Ctrl-C restarts the removal, so that it leaves no throttle behind. This works
        without a signal handler.
        """
        try:
            return self._abandon()
        except KeyboardInterrupt as interrupt:
            self._abandon()
            interrupt.add_note("stopped; the throttle is removed")
            raise

    def _abandon(self) -> int:
        self._remove_throttle()
        return len(list_ongoing(self._brokers))

    def _remove_throttle(self) -> None:
        self._throttles.remove({key.topic for key in self._found.assignment})

    def finish(self) -> None:
        """Remove the throttle, also that of an earlier call, and elect the preferred leaders."""
        self._remove_throttle()
        wait_for_metadata(self._brokers, self._plan)
        elect_leaders(self._brokers, None, PREFERRED)
