"""Keeps the shard of a partition up to date while another broker leads the partition.

After an election, little is then left to replay. The coordinator gets the shard only when the whole
log is committed and replayed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator, Iterable
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.errors import (
    KafkaStorageError,
    NotLeaderOrFollower,
    RecordsDamaged,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import TopicPartition
from raftlog.base.slices import SliceScheduler
from raftlog.node.broker.coordinators.loader import LogLoader, Replayed, UnreadableRecord, Urgency
from raftlog.node.broker.replication.committed import LogChanged
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.shard import Shard, Tenant

GATHER_MS: Final = 100  # A follower collects committed records this long before it replays them.
REPAIR_WAIT_MS: Final = 500  # How often to check whether a damaged log is repaired.
REPLICA_GONE: Final = (NotLeaderOrFollower, KafkaStorageError, UnknownTopicOrPartition)

logger = logging.getLogger(__name__)


class Standby[AnyShard: Shard[Any]]:
    """The owner of one partition's shard on this broker.

    It lends the shard to the coordinator from election to resignation.

    At other times, the shard only gets committed records, and has no decisions and no deadlines.
    It is a cache of the local log. If the log changes in any other way than by growing, the shard
    is dropped and the log is loaded again.
    """

    def __init__(
        self,
        partition: TopicPartition,
        *,
        tenant: Tenant[AnyShard],
        replicas: ReplicaManager,
        loader: LogLoader[AnyShard],
        slices: SliceScheduler,
        is_preferred: Callable[[], bool],
        is_in_sync: Callable[[], bool],
    ) -> None:
        """Create a standby without a shard.

        Args:
            is_preferred: Returns True if this broker is the partition's preferred leader.
            is_in_sync: Returns True if this broker is in the ISR.
        """
        self._partition = partition
        self._tenant = tenant
        self._replicas = replicas
        self._loader = loader
        self._slices = slices
        self._is_preferred = is_preferred
        self._is_in_sync = is_in_sync
        self._state: Replayed[AnyShard] | None = None
        # Set from `lend` to `take_back`. Done when the shard is lent.
        self._election: asyncio.Future[Replayed[AnyShard]] | None = None
        self._is_lent = False
        # True if the shard has state that only a coordinator keeps, such as sessions.
        self._has_served = False
        self._was_dropped = False
        self._has_failed = False  # The log could not be replayed. Only an election tries again.
        self._work = OccasionalWork(self._catch_up, f"replaying {partition}")
        self._timer: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        """Load the log if there is no shard yet.

        Call this when this broker may have got a replica, or may have joined the ISR.
        """
        if self._state is None and self._is_wanted:
            self._work.wake()

    async def lend(self) -> Replayed[AnyShard]:
        """Return the shard when all of the log is committed and replayed.

        This broker must lead the partition.

        Raises one of REPLICA_GONE, CorruptMessage, and any error of the shard.
        """
        # If the shard is still lent, the coordinator has failed to start with it. Do not reuse it.
        self.take_back(is_exact=False)
        self._election = asyncio.get_running_loop().create_future()
        self._set_urgency()
        self._work.wake()
        return await self._election

    def take_back(self, *, is_exact: bool = True) -> None:
        """Take the shard back from a coordinator that has resigned.

        `is_exact` is False if the shard may differ from the log.
        """
        if self._is_lent and self._state is not None:
            self._state.is_exact &= is_exact
            self._has_served = True
        self._election = None
        self._is_lent = False
        self._set_urgency()
        self._work.wake()

    @property
    def backlog_count(self) -> int | None:
        """The number of committed records that an election would have to replay.

        None if the log has to be loaded.
        """
        if self._is_lent:
            return 0
        state = self._state
        if state is None or not state.is_loaded:
            return None
        return max(state.log.end_offset - state.end_offset, 0)

    @property
    def is_loading(self) -> bool:
        """True if this broker can be elected, and would take over faster after a wait."""
        return self.backlog_count is None and self._is_in_sync() and not self._has_failed

    def stop(self) -> None:
        """Stop replaying.

        Call this before the last resignation, so that its shard is not prepared for a standby.
        """
        self._work.abandon()

    async def close(self) -> None:
        """Stop, and free the memory. The coordinator must have resigned."""
        await self._work.close()
        if self._timer is not None:
            self._timer.cancel()
        await self._drop()

    # -- when to replay

    @property
    def _is_elected(self) -> bool:
        """True while a coordinator waits for the shard."""
        return self._election is not None and not self._election.done()

    @property
    def _is_wanted(self) -> bool:
        """True if the standby should replay the log now."""
        if self._is_lent:
            return False
        if self._is_elected:
            return True
        if self._has_failed:
            return False
        # A replica that catches up with a compacted log meets one gap after another. So after a
        # drop, it loads the log again only when it is in sync.
        return self._state is not None or not self._was_dropped or self._is_in_sync()

    def _urgency(self) -> Urgency:
        if self._is_elected:
            return Urgency.ELECTED
        return Urgency.PREFERRED if self._is_preferred() else Urgency.SPARE

    def _set_urgency(self) -> None:
        if self._state is not None:
            self._state.urgency = self._urgency()
            self._loader.order.reorder()

    def _log_changed(self) -> None:
        if self._is_elected:
            self._work.wake()
        elif self._timer is None and self._state is not None and not self._is_lent:
            self._timer = asyncio.get_running_loop().call_later(GATHER_MS / 1000, self._gathered)

    def _gathered(self) -> None:
        self._timer = None
        self._work.wake()

    # -- replaying

    async def _catch_up(self) -> None:
        """Replay the committed records, and lend the shard if a coordinator waits for it.

        There is no `await` between the last read of the log and the return, so no wake-up is lost.
        """
        while self._is_wanted:
            try:
                state = await self._replay()
            except LogChanged as reason:
                if isinstance(reason, UnreadableRecord) and not self._is_elected:
                    # More such records are likely, and each would cost another load.
                    self._failed(reason)
                    return
                logger.debug("the state of %s is dropped: %s", self._partition, reason)
                self._was_dropped = True
                await self._drop()
            except RecordsDamaged as error:
                logger.debug("%s is replayed when it is repaired: %s", self._partition, error)
                await self._wait_for_repair()
            except Exception as error:
                self._failed(error)
                return
            else:
                if self._election is not None and self._is_elected and state.log.is_complete:
                    self._is_lent = True
                    self._has_failed = False
                    self._election.set_result(state)
                return

    async def _wait_for_repair(self) -> None:
        """Wait until the log has no closed offsets.

        If this broker is elected meanwhile, its coordinator reports that it is loading.
        """
        assert self._state is not None
        log = self._state.log
        await self._drop()
        await asyncio.sleep(REPAIR_WAIT_MS / 1000)
        while log.is_damaged:  # noqa: ASYNC110  Damage is too rare for an event of its own.
            await asyncio.sleep(REPAIR_WAIT_MS / 1000)

    async def _replay(self) -> Replayed[AnyShard]:
        """Bring the shard up to date. Raises LogChanged if it must be dropped and loaded again."""
        state = self._state
        was_loaded = self._state is not None
        if state is None:
            log = self._replicas.committed_log(self._partition, on_change=self._log_changed)
            state = self._state = Replayed(
                self._partition, log, self._tenant.new_shard(), self._urgency()
            )
            await self._loader.load(state)
        elif not state.is_exact:
            raise LogChanged("the coordinator has not applied each record of the log")
        elif self._has_served:
            # Move the stored state to a new shard, without what only a coordinator keeps.
            served = state.shard
            state.shard = self._tenant.new_shard()
            # Without the shield, `close` could cancel this, and free the old shard in one step.
            await asyncio.shield(self._slices.run(_steps(served.hand_over(state.shard))))
            self._has_served = False
        await self._loader.follow(state)

        is_taking_over = was_loaded and self._is_elected
        if is_taking_over and self._tenant.needs_records_below(state.shard, state.log.start_offset):
            raise LogChanged("records were deleted before those that replace them were copied")
        return state

    def _failed(self, error: Exception) -> None:
        self._drop()
        if self._election is not None and self._is_elected:
            self._election.set_exception(error)
        elif not isinstance(error, REPLICA_GONE):
            logger.error(
                "%s could not be replayed; it is loaded when this broker leads it: %s: %s",
                self._partition,
                type(error).__name__,
                error,
            )
        self._has_failed = not isinstance(error, REPLICA_GONE)

    def _drop(self) -> asyncio.Future[None]:
        """Forget the shard. The future is done when its memory is free."""
        state = self._state
        self._state = None
        self._has_served = False
        return self._slices.run(_steps(() if state is None else state.shard.unload()))


def _steps(items: Iterable[object]) -> Generator[None]:
    for _ in items:
        yield
