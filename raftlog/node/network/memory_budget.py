"""Limits the memory that the requests and responses of all clients of a broker hold together.

Each connection has an `Account`. Small responses are free, and so are requests that fit into the
receive buffer: see receive_buffers.py. For a larger request, the connection takes its whole size
from the budget before it reads on. For a larger response, the handler takes what it copies, until
the response is sent. Records that are sent from their file need no memory. If the budget is used
up, reading pauses, responses get shorter, and the accounts wait in line.

Invariant: an account waits only while it holds nothing that needs more memory to be released. So
the waits end unless a client stalls. Three rules keep such clients from blocking the others:

- Slow clients may fill only half of the budget, and new ones only another quarter: see `Pace`.
- Huge requests are received one at a time, and count as a quarter of the budget.
- If a line stands still, the connections are closed that hold memory and hardly move any bytes.

Other nodes never wait: see request_memory.py. The setting is `queued.max.request.bytes`. Without
it, the size follows the memory that the broker has.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftlog.base.protocol.frames import RECEIVE_BUFFER_BYTES
from raftlog.node.network.receive_buffers import ReceiveBuffers

# The default size is this part of the broker's memory: 48 MiB of 256.
MEMORY_SHARE: Final = 3 / 16
DEFAULT_BYTES_MIN: Final = 16 * 2**20
DEFAULT_BYTES_MAX: Final = 2**30
DEFAULT_BYTES: Final = 48 * 2**20  # If the memory is not known.

FREE_SHARE: Final = 16  # Under a tiny budget, only this fraction of it counts as small.
HUGE_SHARE: Final = 4  # A request is huge if it is larger than this fraction of the budget.
IDLE_SHARE: Final = 8  # An account is alone if all others hold less than this fraction.
# If its account is not alone, a response may copy this many bytes of records, or this fraction of a
# larger budget.
SHARED_RESPONSE_BYTES: Final = 4 * 2**20
SHARED_RESPONSE_SHARE: Final = 12
WAITED_RESPONSE_BYTES: Final = 2**20  # The copied records of a response after a wait in line.
# Accounts get this much in one turn of the event loop, because they all begin to work in the next.
# Further ones wait in line, even if there is room.
GRANTED_BYTES_PER_TURN: Final = 4 * 2**20

# Checks are counted instead of seconds, so that a pause of this process makes no client look slow.
CHECK_INTERVAL_S: Final = 0.5
QUICK_CHECKS: Final = 3  # A transfer that is still going on at so many checks is slow.
# A client is stuck if, during STUCK_CHECKS, it has moved less than PROGRESS_SHARE of what it holds.
# Its transfer would take over 30 s, and default clients give up then.
STUCK_CHECKS: Final = 4
PROGRESS_SHARE: Final = 16
# A small request is only a few packets, and one that is lost can stop it for seconds. Closing its
# connection also frees little. So it is stuck only after this many times as many checks.
SMALL_REQUEST_PATIENCE: Final = 5
WARNING_EVERY_S: Final = 60.0

logger = logging.getLogger(__name__)


class Pace(IntEnum):
    """How fast a client's last large transfer was. Each pace has a line of its own."""

    SLOW = 0
    NEW = 1  # It has not made one yet.
    QUICK = 2


# The ends of the lines take turns. New clients are also served from the back, so that one need not
# wait until a crowd of stuck ones has been closed.
_ENDS: Final = ((Pace.QUICK, 0), (Pace.NEW, 0), (Pace.NEW, -1), (Pace.SLOW, 0))


class Holder(Protocol):
    """The part of ServerConnection that is used here."""

    def return_receive_buffer(self) -> None:
        """Release a large receive buffer, unless a request needs it."""

    def transfer_position(self) -> int | None:
        """Return a number that changes by the bytes that the client sends or reads.

        Return None while the connection waits for this node, and not for the client.
        """

    def close_stuck(self) -> None:
        """Abort the connection, because it holds memory that others wait for."""


class _Waiter(NamedTuple):
    account: Account
    size_bytes: int
    is_for_request: bool
    on_granted: Callable[[], None]


class Account:
    """The memory that one connection holds."""

    def __init__(self, budget: MemoryBudget, holder: Holder) -> None:
        self.budget = budget
        self.holder: Holder | None = holder  # None when the connection is closed.
        self.request_bytes = 0
        self.response_bytes = 0
        self.pace = Pace.NEW
        self.charged_bytes = 0  # How much of both sizes counts towards the budget.
        self.transfer_checks = 0  # The checks since the current transfer began.
        self.still_checks = 0  # The checks since the client was at `_position`.
        self._position: int | None = None

    # --- Requests ---

    def reserve_request(self, size_bytes: int, on_granted: Callable[[], None]) -> bool:
        """Take the memory for a request and return True, or wait in line and return False.

        `on_granted` is called when the wait has ended.
        """
        assert not self.request_bytes
        if not self.budget.admit(_Waiter(self, size_bytes, True, on_granted)):
            return False
        self.hold_request(size_bytes)
        return True

    def hold_request(self, size_bytes: int) -> None:
        """Set the memory that requests hold, whether there is room or not."""
        self.request_bytes = size_bytes
        if not size_bytes:
            self.budget.end_huge_request(self)
        self.budget.charge(self)

    # --- Responses ---

    def is_alone(self) -> bool:
        """True if the other connections need hardly any memory."""
        budget = self.budget
        return not budget.is_short and budget.used_bytes - self.charged_bytes <= budget.idle_bytes

    def response_room(self) -> int:
        """Return how many more bytes of records a response may copy now."""
        budget = self.budget
        limit_bytes = 0
        if not budget.used_bytes and not budget.is_short:  # The usual case is worth a short cut.
            limit_bytes = budget.limits_bytes[self.pace] * 3 // 4
        elif not budget.is_short:
            # Only a part of what is left, so that the next client finds some, too.
            left_bytes = budget.left_bytes(self.pace) + self.response_bytes
            if self.is_alone():
                limit_bytes = left_bytes * 3 // 4
            else:
                limit_bytes = min(left_bytes // 2, budget.shared_response_bytes)
        return max(max(limit_bytes, budget.free_bytes) - self.response_bytes, 0)

    async def reserve_response(self, size_bytes: int, *, needed_bytes: int) -> int:
        """Take memory for up to `size_bytes` of records, and return how much. That may be 0.

        If less than `needed_bytes` is left, wait in line for it, unless the account is charged for
        a response already. The caller corrects the amount with `add_response` when it knows the
        real size.
        """
        reserved_bytes = min(max(size_bytes, needed_bytes), self.response_room())
        may_wait = self.holder is not None and self.response_bytes <= self.budget.free_bytes
        if reserved_bytes < needed_bytes and may_wait:
            reserved_bytes = max(needed_bytes, min(size_bytes, WAITED_RESPONSE_BYTES))
            granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            if not self.budget.admit(_Waiter(self, reserved_bytes, False, partial(_wake, granted))):
                await granted
                return reserved_bytes
        self.add_response(reserved_bytes)
        return reserved_bytes

    def add_response(self, size_bytes: int) -> None:
        """Change the memory that responses hold, whether there is room or not."""
        self.response_bytes = max(self.response_bytes + size_bytes, 0)
        if self.charged_bytes or self.response_bytes > self.budget.free_bytes:
            self.budget.charge(self)

    def response_sent(self, size_bytes: int) -> None:
        """Release the memory of responses that the socket has taken."""
        if size_bytes > self.budget.free_bytes:
            self.transfer_ended()
        self.add_response(-size_bytes)

    # --- Both ---

    def transfer_ended(self) -> None:
        """Note that a large request has arrived, or that a large response is sent."""
        pace = Pace.QUICK if self.transfer_checks < QUICK_CHECKS else Pace.SLOW
        self.transfer_checks = self.still_checks = 0
        if pace is not self.pace:
            self.budget.change_pace(self, pace)

    def check(self, position: int | None) -> None:
        """Count one check. `position` is that of `Holder.transfer_position`."""
        if position is None:
            self.still_checks = 0
            self._position = None
            return
        progress_bytes = max(self.request_bytes, self.response_bytes) // PROGRESS_SHARE
        if self._position is None or abs(position - self._position) >= progress_bytes:
            self._position = position
            self.still_checks = 0
        self.still_checks += 1
        self.transfer_checks += 1
        if self.transfer_checks >= QUICK_CHECKS and self.pace is not Pace.SLOW:
            self.budget.change_pace(self, Pace.SLOW)

    def is_stuck(self) -> bool:
        is_small = self.charged_bytes <= self.budget.free_bytes
        return self.still_checks >= STUCK_CHECKS * (SMALL_REQUEST_PATIENCE if is_small else 1)

    def close(self) -> None:
        """Release everything. Later changes of this account do not count."""
        self.holder = None
        self.hold_request(0)


def _wake(granted: asyncio.Future[None]) -> None:
    if not granted.done():
        granted.set_result(None)


class MemoryBudget:
    """The accounts of all connections of a broker, and the lines in which they wait."""

    def __init__(
        self, size_bytes_max: int | None, memory_bytes: Callable[[], int | None] | None = None
    ) -> None:
        """A size of 0 or less means no limit, as in Kafka.

        With None, the size follows `memory_bytes`, which returns the memory that the broker has.
        """
        self._memory_bytes = memory_bytes if size_bytes_max is None else None
        if size_bytes_max is None:
            size_bytes_max = DEFAULT_BYTES
        elif size_bytes_max <= 0:
            size_bytes_max = sys.maxsize // 4
        self.free_bytes = min(RECEIVE_BUFFER_BYTES, size_bytes_max // FREE_SHARE)
        self.buffers = ReceiveBuffers()
        self._resize(size_bytes_max)
        self._follow_memory()
        self.used_bytes = 0
        self.is_short = False  # Accounts are waiting in `_lines`, or the budget is overdrawn.
        self._used_by_pace = [0] * len(Pace)
        self._holders: dict[Account, None] = {}
        self._lines: tuple[deque[_Waiter], ...] = tuple(deque() for _ in Pace)
        self._turn = 0  # The place in _ENDS that is served next.
        self._still_checks = [0] * len(Pace)  # For each line, the checks since it has last moved.
        self._huge: Account | None = None  # It receives a huge request, or is in line for that.
        self._huge_line: deque[_Waiter] = deque()
        self._is_serving_scheduled = False
        self._admitted_bytes = 0  # What was taken without a wait in this turn of the event loop.
        self._timer: asyncio.TimerHandle | None = None
        self._warned_s: float | None = None

    # --- The size ---

    def _resize(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self.idle_bytes = size_bytes_max // IDLE_SHARE
        self.huge_bytes = max(size_bytes_max // HUGE_SHARE, 1)
        self.shared_response_bytes = max(
            size_bytes_max // SHARED_RESPONSE_SHARE, SHARED_RESPONSE_BYTES
        )
        # For each pace, what the accounts of that pace and of all slower ones may hold together.
        self.limits_bytes = (
            max(size_bytes_max // 2, 1),
            max(size_bytes_max * 3 // 4, 1),
            size_bytes_max,
        )
        self.buffers.follow_budget(size_bytes_max)

    def _follow_memory(self) -> None:
        """Adapt the default size. Other brokers start and end, and a limit can be changed."""
        memory_bytes = None if self._memory_bytes is None else self._memory_bytes()
        if memory_bytes is not None:
            size_bytes = int(memory_bytes * MEMORY_SHARE)
            self._resize(min(max(size_bytes, DEFAULT_BYTES_MIN), DEFAULT_BYTES_MAX))

    # --- What is held ---

    def left_bytes(self, pace: Pace) -> int:
        """Return how much memory is left for clients of a pace."""
        return min(self._left_at(limit) for limit in range(pace, len(Pace)))

    def _left_at(self, limit: int) -> int:
        return self.limits_bytes[limit] - sum(self._used_by_pace[: limit + 1])

    def charge(self, account: Account) -> None:
        """Count what an account holds now."""
        size_bytes = 0
        if account.holder is not None:
            size_bytes = self._counted(account, account.request_bytes, is_for_request=True)
            if account.response_bytes > self.free_bytes:
                size_bytes += account.response_bytes
        change_bytes = size_bytes - account.charged_bytes
        if not change_bytes:
            return
        if not account.charged_bytes:
            account.transfer_checks = account.still_checks = 0
            self._holders[account] = None
        elif not size_bytes:
            del self._holders[account]
        account.charged_bytes = size_bytes
        self.used_bytes += change_bytes
        self._used_by_pace[account.pace] += change_bytes
        self._update()

    def change_pace(self, account: Account, pace: Pace) -> None:
        self._used_by_pace[account.pace] -= account.charged_bytes
        self._used_by_pace[pace] += account.charged_bytes
        account.pace = pace
        self._update()

    def _counted(self, account: Account, size_bytes: int, *, is_for_request: bool) -> int:
        """Return how much room a request or response needs. Any size fits into an empty budget."""
        if account.holder is None:
            return 0
        if is_for_request and account is self._huge:
            return min(size_bytes, self.huge_bytes)
        return min(size_bytes, self.limits_bytes[Pace.SLOW])

    def _update(self) -> None:
        """Serve the lines in the next turn of the event loop, and keep the checks running."""
        if self._timer is None and self._holders:  # So at most once for each check.
            self._follow_memory()
        self.is_short = self.used_bytes > self.size_bytes_max or any(self._lines)
        if self.is_short and not self._is_serving_scheduled:
            self._is_serving_scheduled = True
            asyncio.get_running_loop().call_soon(self._serve)
        if self._timer is None and (self._holders or self.is_short):
            self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check)

    # --- The lines ---

    def admit(self, waiter: _Waiter) -> bool:
        """Return True if a waiter may take its memory now. Otherwise put it in line."""
        account, size_bytes, is_for_request, _ = waiter
        if is_for_request and size_bytes > self.huge_bytes:
            if self._huge is not None:
                self._huge_line.append(waiter)
                return False
            self._huge = account
        is_crowded = self.is_short or self._admitted_bytes >= GRANTED_BYTES_PER_TURN
        if is_crowded or self._full_limit(waiter, account.pace) is not None:
            self._enqueue(waiter)
            return False
        if not self._admitted_bytes:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._admitted_bytes += size_bytes
        return True

    def _begin_turn(self) -> None:
        self._admitted_bytes = 0

    def end_huge_request(self, account: Account) -> None:
        """Let the next huge request begin, if this account had the last one."""
        if account is not self._huge:
            return
        self._huge = None
        while self._huge_line and self._huge is None:
            waiter = self._huge_line.popleft()
            if waiter.account.holder is not None:
                self._huge = waiter.account
                self._enqueue(waiter)

    def _enqueue(self, waiter: _Waiter) -> None:
        if not self.is_short:
            # From now on, each connection returns its buffer by itself after each request.
            asyncio.get_running_loop().call_soon(self._collect_buffers)
        self._lines[waiter.account.pace].append(waiter)
        self._update()

    def _full_limit(self, waiter: _Waiter, pace: Pace) -> int | None:
        """Return the place of the highest limit that has no room for a waiter, or None."""
        account, size_bytes, is_for_request, _ = waiter
        size_bytes = self._counted(account, size_bytes, is_for_request=is_for_request)
        for limit in reversed(range(pace, len(Pace))):
            if size_bytes and size_bytes > self._left_at(limit):
                return limit
        return None

    def _serve(self) -> None:
        self._is_serving_scheduled = False
        granted_bytes = 0
        while granted_bytes < GRANTED_BYTES_PER_TURN and (waiter := self._pop_next()):
            account, size_bytes, is_for_request, on_granted = waiter
            granted_bytes += size_bytes
            if is_for_request:
                account.hold_request(size_bytes)
            else:
                account.add_response(size_bytes)
            self._update()
            on_granted()

    def _pop_next(self) -> _Waiter | None:
        """Remove the waiter from its line that gets memory now, if there is one.

        A waiter without room keeps its turn, so that it can't starve. A quicker client may
        pass it if the full limit does not apply to that client.
        """
        slowest_passing = 0
        for step in range(len(_ENDS)):
            turn = (self._turn + step) % len(_ENDS)
            pace, place = _ENDS[turn]
            line = self._lines[pace]
            if not line or pace < slowest_passing:
                continue
            full_limit = self._full_limit(line[place], pace)
            if full_limit is None:
                if not slowest_passing:
                    self._turn = turn + 1
                self._still_checks[pace] = 0
                return line.pop() if place else line.popleft()
            slowest_passing = full_limit + 1
        return None

    # --- Slow and stuck clients ---

    def _collect_buffers(self) -> None:
        for account in tuple(self._holders):
            if account.request_bytes and account.holder is not None:
                account.holder.return_receive_buffer()

    def _check(self) -> None:
        """Take back unused buffers, find slow clients, and close stuck ones that are in the way."""
        self._timer = None
        self._collect_buffers()
        for pace, line in enumerate(self._lines):
            self._still_checks[pace] = self._still_checks[pace] + 1 if line else 0
        # Only fetches wait for the memory of their responses. Others can overdraw the budget.
        is_blocked = max(self._still_checks) > 1 or self.used_bytes > 2 * self.size_bytes_max
        for account in tuple(self._holders):
            holder = account.holder
            if holder is None:
                continue
            account.check(holder.transfer_position())
            is_in_the_way = is_blocked or (account is self._huge and bool(self._huge_line))
            if is_in_the_way and account.is_stuck():
                holder.close_stuck()
        if max(self._still_checks) > 2 * STUCK_CHECKS:
            self._warn()
        self._update()

    def _warn(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if self._warned_s is None or now_s - self._warned_s >= WARNING_EVERY_S:
            self._warned_s = now_s
            logger.warning(
                "%d clients have been waiting for seconds, because %d others hold the memory for "
                "large requests and responses. If those are only slow, raise "
                "queued.max.request.bytes, which is %d",
                sum(map(len, self._lines)),
                len(self._holders),
                self.size_bytes_max,
            )
