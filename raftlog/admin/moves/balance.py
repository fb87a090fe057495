"""Carries out a plan for the partitions of a cluster: in small steps, throttled, and with progress."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from typing import Final

from raftlog.client.brokers import NO_PARTITION, Brokers
from raftlog.client.errors import ClientError, Refused
from raftlog.client.progress import OnProgress
from raftlog.ids import TopicPartition
from raftlog.text.display import counted, size_text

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
LIMIT_STEP: Final = 0.2  # The throttle is set again if it must change by this part.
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

    `rate_bytes` of 0 means no throttle.

    A copy also gets what clients write meanwhile. The throttle grows by that much, or a busy
    partition would never arrive.

    After any exception the throttle is removed, and the few moves in progress continue. A
    KeyboardInterrupt gets a note that says so. Raises ClientError.
    """
    mover = _Mover(brokers, found, plan, rate_bytes=rate_bytes)
    report = Reporter(progress)
    try:
        while mover.step():
            report(*mover.progress())
            time.sleep(POLL_S)
        mover.finish()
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
        self._changed_s = time.monotonic()
        self._limit_bytes = rate_bytes  # Includes what clients write.
        self._throttles = Throttles(brokers)
        # The throttle is this many times as high, because no move has ended in time.
        self._haste = 1
        self._due_s = float("inf")

    def step(self) -> bool:
        """Start more moves if some have ended. Returns False if none is left."""
        self._ongoing = {
            key: move for key, move in list_ongoing(self._brokers).items() if key in self._plan
        }
        started = self._next()
        if self._adapt_limit() or started or self._ongoing.keys() != self._moving:
            self._throttle(started)
        if started:
            self._start(started)
        moving = self._ongoing.keys() | started.keys()
        if moving != self._moving:
            self._moving, self._changed_s = moving, time.monotonic()
            self._expect()
        elif time.monotonic() - self._changed_s > STALLED_S:
            self._changed_s = time.monotonic()
            self._check_receivers()
        return bool(self._moving or self._pending)

    def _start(self, moves: Assignment) -> None:
        """Start moves.

        If a cordon has just been lifted, the controller learns that with the next heartbeat of the
        broker.
        """
        deadline_s = time.monotonic() + self._brokers.timeout_s
        while moves:
            answers = alter_reassignments(self._brokers, moves).items()
            problems = {
                key: problem
                for key, problem in answers
                if problem is not None and getattr(problem, "code", None) != NO_PARTITION.code
            }
            # Partitions that were deleted meanwhile are left out.
            for key, problem in problems.items():
                if "cordoned" not in str(problem) or time.monotonic() > deadline_s:
                    raise (
                        Refused(problem.code, f"{key}: {problem}")
                        if isinstance(problem, Refused)
                        else problem
                    )
            if moves := {key: moves[key] for key in problems}:
                time.sleep(POLL_S)

    def _expect(self) -> None:
        """Set the time by which a move should have ended: twice what the largest needs."""
        largest = max(map(self._weight, self._moving), default=0)
        self._due_s = time.monotonic() + 2 * max(AHEAD_S, largest / max(1, self._rate_bytes))

    def _check_receivers(self) -> None:
        """Raise ClientError if a broker that should get replicas has stopped."""
        down = {node for move in self._ongoing.values() for node in move.adding} - set(
            self._brokers.retry(self._brokers.node_ids)
        )
        if down:
            raise ClientError(
                f"broker {min(down)} is down, so the moves to it can't end: start it and try again"
            )

    def _next(self) -> dict[TopicPartition, tuple[int, ...]]:
        """Take the moves that start now from those that are pending.

        Each broker gets no more than it can copy soon.
        """
        limit_bytes = self._rate_bytes * AHEAD_S or AHEAD_BYTES
        ahead: Counter[int] = Counter()
        for key, move in self._ongoing.items():
            ahead.update(dict.fromkeys(move.adding, self._weight(key)))
        copies = len(self._ongoing)
        started: dict[TopicPartition, tuple[int, ...]] = {}
        for key, replicas in self._pending.items():
            if len(started) >= CHANGES_MAX and not self._at_once:
                break
            adding = set(replicas) - set(self._found.assignment[key])
            has_room = copies < COPIES_MAX and all(
                ahead[node] == 0 or ahead[node] + self._weight(key) <= limit_bytes
                for node in adding
            )
            if self._at_once or not adding or has_room:
                ahead.update(dict.fromkeys(adding, self._weight(key)))
                copies += bool(adding)
                started[key] = replicas
        for key in started:
            del self._pending[key]
        return started

    def _adapt_limit(self) -> bool:
        """Return True if the throttle must be set again: clients write more or less than before, or
        nothing arrives in twice the time it needs.
        """
        needed = self._rate_bytes + int(self._meter.written_bytes_s)
        if self._moving and self._rate_bytes and time.monotonic() > self._due_s:
            self._haste *= 2
            self._expect()
        needed *= self._haste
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
        """The completed part, from 0 to 1, and a text about it."""
        copied = self._meter.fraction(self._ongoing) if self._moving else 1
        left = sum(map(self._weight, self._pending)) + sum(map(self._weight, self._moving)) * (
            1 - copied
        )
        done = len(self._plan) - len(self._pending) - len(self._moving)
        size = size_text(sum(self._found.sizes.get(key, 0) for key in self._plan))
        return 1 - left / max(
            1, sum(map(self._weight, self._plan))
        ), f"{done:,} of {counted(len(self._plan), 'partition')}, {size}"

    def _weight(self, key: TopicPartition) -> int:
        return self._found.sizes.get(key, 0) + PARTITION_BYTES

    def abandon(self) -> int:
        """Remove the throttle. Returns the number of partitions that are still moving.

        One more Ctrl-C only restarts this, so that pressing it twice leaves no throttle behind.
        That needs no signal handler.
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
