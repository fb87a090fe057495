"""`cluster.clock`: advances the cluster's time by hours or days, within milliseconds.

    cluster.clock.advance(days=8)
    assert cluster.records("orders") == []  # retention.ms is seven days.

The timeouts between nodes do not advance, so no broker is fenced. The clients' own clocks do not
advance either, and clients stay connected. A consumer whose session has timed out behaves as after
a long pause of its process: it rejoins its group with its next heartbeat, and continues from the
committed offsets. Until then its commits fail.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.environment import Buffer, Clock, Timer
from raftlog.base.errors import (
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    CorruptMessage,
    NotCoordinator,
    UnsupportedForMessageFormat,
)
from raftlog.base.protocol.batches import HEADER_BYTES, build_batch, peek, verify
from raftlog.base.protocol.compression import Compression
from raftlog.base.system import clocks
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.core.controller import tokens
from raftlog.node.core.coordinators.shard import Outcome, Shard
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from raftlog.testing import resetting

if TYPE_CHECKING:
    from raftlog.node.server.node import Node
    from raftlog.testing.host.running import RunningCluster

ADVANCE_TIMEOUT_MS: Final = 60_000
POLL_MS: Final = 1
# A record counts as new if its timestamp is this close to the machine's clock. The margin covers
# the retries of clients, which last up to two minutes.
NEW_RECORD_MS: Final = 300_000


class ClusterClock:
    """The clock of a running cluster. It can only be advanced."""

    def __init__(self, cluster: RunningCluster, start_time: datetime | None = None) -> None:
        # Refuse numbers: they could be seconds or milliseconds.
        if start_time is not None and not isinstance(start_time, datetime):
            raise TypeError(
                "start_time must be a datetime, such as datetime(2026, 1, 31, tzinfo=UTC), "
                f"not {start_time!r}"
            )
        self._cluster = cluster
        # How far the cluster's clock is ahead of the machine's, at the start and after a reset.
        self._start_ms = (
            0 if start_time is None else round(start_time.timestamp() * 1000) - clocks.wall_ms()
        )
        self.of_nodes = AdvancedClock(ahead_ms=self._start_ms)

    def now(self) -> datetime:
        """Return the cluster's time, in UTC."""
        return datetime.fromtimestamp(self.of_nodes.wall_ms() / 1000, UTC)

    def advance(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        milliseconds: float = 0,
    ) -> contextlib.AbstractContextManager[object]:
        """Let time pass, and return when all nodes have done the work that became due.

        Old records and expired offsets are deleted, members without a heartbeat are removed from
        their groups, transactions that took too long are aborted, and delegation tokens expire.
        Logs are compacted, their newest segment only after `max.compaction.lag.ms`.

        New records get the advanced time. A timestamp that is more than five minutes away from
        the machine's clock stays as the client has set it. `Cluster.reset` sets the clock back.
        So does the end of a `with` block on the result.

        Args:
            days, hours, minutes, seconds, milliseconds: The time to pass. They are added up.

        Raises:
            ValueError: The time is negative, or would end after the year 9999.
            TimeoutError: The work was not done within a minute.
        """
        try:
            passed = timedelta(
                days=days, hours=hours, minutes=minutes, seconds=seconds, milliseconds=milliseconds
            )
            self.now() + passed  # Only to detect an overflow before the clock changes.
        except OverflowError:
            raise ValueError(
                "the clock would be after the year 9999: "
                "was this a time in another unit? Arguments are days, … and milliseconds"
            ) from None
        if passed < timedelta(0):
            raise ValueError(
                f"the clock can only be advanced, not by {passed.total_seconds():g} seconds"
            )
        before_ms = self.of_nodes.ahead_ms
        self._cluster.on_reset(lambda: self._set_back(self._start_ms))
        passed_ms = passed // timedelta(milliseconds=1)
        self._cluster.call(_advance(self.of_nodes, passed_ms, self._cluster.running_nodes))
        end = contextlib.ExitStack()
        end.callback(self._set_back, before_ms)
        return end

    def _set_back(self, ahead_ms: int) -> None:
        self.of_nodes.ahead_ms = ahead_ms


class AdvancedClock(Clock):
    """The machine's clock, but `ahead_ms` ahead.

    All nodes of a cluster share it. `monotonic_ms` is not changed.

    Neither freezegun nor time-machine changes it.
    """

    is_shared = True

    def __init__(self, *, ahead_ms: int = 0) -> None:
        self.ahead_ms = ahead_ms
        # All the time that was skipped. It stays when the wall clock is set back.
        self._expired_ms = 0
        self._timers: set[_Timer] = set()
        # The periodic tasks that have woken from `sleep_ms` and have not gone back to sleep.
        self._awake: set[asyncio.Task[Any]] = set()

    def wall_ms(self) -> int:
        return clocks.wall_ms() + self.ahead_ms

    def monotonic_ms(self) -> int:
        return clocks.monotonic_ns() // 1_000_000

    def expiry_ms(self) -> int:
        return self.monotonic_ms() + self._expired_ms

    def call_later(self, delay_ms: float, callback: Callable[[], object]) -> Timer:
        return _Timer(self._timers, self.expiry_ms() + delay_ms, delay_ms, callback)

    async def sleep_ms(self, delay_ms: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._awake.discard(task)
        is_over = asyncio.Event()

        def wake() -> None:
            self._awake.add(task)
            is_over.set()

        timer = self.call_later(delay_ms, wake)
        try:
            await is_over.wait()
        finally:
            timer.cancel()

    def skip(self, passed_ms: int) -> None:
        """Advance the clock, and fire the timers that have become due."""
        self.ahead_ms += passed_ms
        self._expired_ms += passed_ms
        now_ms = self.expiry_ms()
        for timer in sorted(self._timers, key=lambda timer: timer.due_ms):
            if timer.due_ms <= now_ms:
                timer.call()

    async def wait_until_asleep(self) -> None:
        """Wait until every periodic task that has woken up has finished its work."""
        while self._awake:
            await asyncio.sleep(POLL_MS / 1000)
            self._awake = {task for task in self._awake if not task.done()}

    def date(self, records: Buffer) -> Buffer:
        """Shift the timestamps of a client's batch to this clock, if the batch is new."""
        if not self.ahead_ms:
            return records
        view = memoryview(records)
        try:
            header = verify(view, 0)
        except CorruptMessage, UnsupportedForMessageFormat:
            return records  # The broker refuses it.
        is_single_batch = header.size_bytes == len(view)
        if not is_single_batch or abs(header.max_timestamp_ms - clocks.wall_ms()) > NEW_RECORD_MS:
            return records
        dated = header._replace(
            base_timestamp_ms=header.base_timestamp_ms + self.ahead_ms,
            max_timestamp_ms=header.max_timestamp_ms + self.ahead_ms,
        )
        return build_batch(
            dated, bytes(view[HEADER_BYTES:]), compression=Compression(header.compression)
        )


class _Timer:
    """An `environment.Timer` that can be fired early."""

    def __init__(
        self, timers: set[_Timer], due_ms: float, delay_ms: float, callback: Callable[[], object]
    ) -> None:
        self.due_ms = due_ms
        self._timers = timers
        self._callback = callback
        self._handle = asyncio.get_running_loop().call_later(delay_ms / 1000, self.call)
        timers.add(self)

    def call(self) -> None:
        if self in self._timers:
            self.cancel()
            self._callback()

    def cancel(self) -> None:
        self._timers.discard(self)
        self._handle.cancel()


def _travelled_ms(records: Buffer) -> int:
    """Return the test's time if the test has moved it, and a batch is stamped with it. Otherwise 0.

    Clients in pure Python take their timestamps from freezegun and time-machine. By the cluster's
    clock, those may be too far in the future.
    """
    test_ms = round(datetime.now(UTC).timestamp() * 1000)
    if abs(test_ms - clocks.wall_ms()) <= NEW_RECORD_MS:
        return 0
    _, _, max_timestamp_ms = peek(records)
    return test_ms if abs(max_timestamp_ms - test_ms) <= NEW_RECORD_MS else 0


def date_new_records(node: Node, clock: AdvancedClock) -> None:
    """Make a broker shift new records to `clock`, because clients use the machine's clock."""
    if node.broker is None:
        return
    replicas = node.broker.replicas
    admit = replicas.admit
    replicas.admit = lambda partition, records: admit(  # type: ignore[method-assign, assignment, misc]
        partition, clock.date(records), _travelled_ms(records)
    )


async def _advance(clock: AdvancedClock, passed_ms: int, nodes: list[Node]) -> None:
    """Let time pass, and wait until what is due has happened."""
    try:
        async with asyncio.timeout(ADVANCE_TIMEOUT_MS / 1000):
            # A task that is working has read the old time, and would miss what becomes due.
            await clock.wait_until_asleep()
            clock.skip(passed_ms)
            due = [
                (runtime, key)
                for node in nodes
                for runtime in _coordinators(node)
                for key in _due_keys(runtime, clock.expiry_ms())
            ]
            await clock.wait_until_asleep()
            for runtime, key in due:
                await _wait_until_expired(runtime, key, clock.expiry_ms())
            await resetting.change_metadata(
                nodes, lambda image: tokens.decide_remove_expired(image, now_ms=clock.wall_ms())
            )
    except TimeoutError:
        raise TimeoutError(
            f"not everything that is due was done within {ADVANCE_TIMEOUT_MS} ms: "
            "are enough nodes running?"
        ) from None


def _coordinators(node: Node) -> tuple[CoordinatorRuntime[Any], ...]:
    if node.broker is None:
        return ()
    return node.broker.coordinators, node.broker.transactions.runtime


def _due_keys(runtime: CoordinatorRuntime[Any], now_ms: int) -> Iterator[str]:
    """Yield the groups or transactional ids with a deadline that has passed."""
    for shard in runtime.loaded_shards():
        keys = shard.transactions if isinstance(shard, TransactionShard) else shard.group_ids
        for key in keys:
            if _is_due(shard, key, now_ms):
                yield key


def _is_due(shard: Shard[Any], key: str, now_ms: int) -> bool:
    if (
        isinstance(shard, TransactionShard)
        and key in shard.transactions
        and shard.transactions[key].state.is_prepared
    ):
        return True  # Its markers are being written.
    deadline_ms = shard.next_deadline_ms(key)
    return deadline_ms is not None and deadline_ms <= now_ms


async def _wait_until_expired(runtime: CoordinatorRuntime[Any], key: str, now_ms: int) -> None:
    """Wait until the coordinator has handled the key's deadline and committed the result."""
    is_due = True
    while is_due:
        await asyncio.sleep(POLL_MS / 1000)
        try:
            is_due = _is_due(runtime.shard(key), key, now_ms)
            # An empty decision returns only when the decision before it is committed.
            await runtime.decide(key, lambda shard, context: Outcome(None))
        except CoordinatorLoadInProgress, CoordinatorNotAvailable:
            is_due = True
        except NotCoordinator:
            return  # The new coordinator checks all deadlines when it takes over.
