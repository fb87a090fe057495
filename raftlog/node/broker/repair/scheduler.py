"""Repairs the damaged logs of this broker, and retries with exponential backoff.

A repair continues until the log is whole, and gives up records only if the operator has accepted
their loss. `has_no_copy` changes only the error that readers get and the advice of `doctor`. If
intact records appear later, the repair still uses them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.environment import Environment
from raftlog.base.errors import CorruptMessage, KafkaStorageError, StorageError
from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.base.protocol.repair_requests import is_covered
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.repair.attempt import RepairAttempt
from raftlog.node.broker.repair.hand_over import HandOver
from raftlog.node.broker.repair.history import ScrubHistory
from raftlog.node.broker.repair.other_copies import RepairSources
from raftlog.node.broker.replication.disks.directory_moves import DirectoryMoves
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.log.segment_replacement import RepairPostponed, SegmentReplacer
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.segments.log_segments import EndsEarly

BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 30.0
CLEANER_POLL_S: Final = 0.05
REPAIRS_AT_ONCE_MAX: Final = 2  # Each writes a whole segment.
# Two damaged replicas need a few attempts until each has opened the offsets that the other needs.
ATTEMPTS_UNTIL_NO_COPY: Final = 4

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class PendingRepair:
    """The repair of one replica."""

    obstacle: str = ""  # Why the last attempt stopped early, or could not ask a source.
    failure_count: int = 0  # Consecutive attempts that have changed nothing.
    accepted: tuple[range, ...] = ()  # The offsets whose loss the operator has accepted, in order.
    due: asyncio.Event = field(default_factory=asyncio.Event)  # Set to skip the backoff.
    # This is set after an attempt that has begun since the last `wake`, and when the repair ends.
    attempted: asyncio.Event = field(default_factory=asyncio.Event)


class RepairScheduler:
    """Runs one task for each damaged replica, and none while there is no damage."""

    def __init__(
        self,
        environment: Environment,
        *,
        logs: LogManager,
        hosted: HostedPartitions,
        cleaner: LogCleaner,
        moves: DirectoryMoves,
        reads: ReplicaReads,
        controller: ControllerRequests,
        history: ScrubHistory,
    ) -> None:
        self.pending: dict[Partition, PendingRepair] = {}
        self._environment = environment
        self._logs = logs
        self._hosted = hosted
        self._cleaner = cleaner
        self._moves = moves
        self._reads = reads
        self._controller = controller
        self._history = history
        self._repair_slots = asyncio.Semaphore(REPAIRS_AT_ONCE_MAX)
        self._background = BackgroundTasks()
        self._is_closed = False

    def wake(self, name: TopicPartition, *, accepted: Sequence[range] = ()) -> None:
        """Make an attempt now, if this replica has damage.

        The `accepted` offsets may be given up only if they are closed at this moment. The
        acceptance does not cover damage that is found later.
        """
        partition = self._hosted.by_name.get(name)
        if partition is None or not partition.log.damage or self._is_closed:
            return
        pending = self.pending.get(partition)
        if pending is None:
            pending = self.pending[partition] = PendingRepair()
            self._background.spawn(self._repair(partition, pending))
        if accepted:
            closed = (found.offsets for found in partition.log.undeleted_damage())
            pending.accepted = tuple(offsets for offsets in closed if is_covered(offsets, accepted))
        pending.attempted.clear()
        pending.due.set()

    async def settled(self, names: list[TopicPartition]) -> None:
        """Return when these replicas are whole, or when more attempts would not help soon."""
        for name in names:
            partition = self._hosted.by_name.get(name)
            while partition is not None and (pending := self.pending.get(partition)) is not None:
                await pending.attempted.wait()
                has_tried_enough = pending.failure_count >= ATTEMPTS_UNTIL_NO_COPY
                if has_tried_enough or partition.log.damage.has_no_copy:
                    break
                pending.attempted.clear()

    def abandon(self) -> None:
        """Cancel all repairs without waiting for them."""
        self._is_closed = True
        self._background.cancel()

    async def close(self) -> None:
        self.abandon()
        await self._background.wait()

    async def _repair(self, partition: Partition, pending: PendingRepair) -> None:
        try:
            await lasting(
                partial(self._attempt_until_whole, partition, pending),
                f"repairing {partition.name}",
            )
        finally:
            del self.pending[partition]
            pending.attempted.set()

    async def _attempt_until_whole(self, partition: Partition, pending: PendingRepair) -> None:
        while self._hosted.by_name.get(partition.name) is partition:
            pending.due.clear()
            async with self._repair_slots:
                await self._attempt(partition, pending)
            await self._history.save()
            if not partition.log.damage and partition.log.damage.is_saved:
                return
            # If `wake` was called during this attempt, its caller must wait for the next one.
            if not pending.due.is_set():
                pending.attempted.set()
            backoff_s = min(BACKOFF_S_MIN * 2 ** min(pending.failure_count, 10), BACKOFF_S_MAX)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff_s):
                    await pending.due.wait()

    async def _attempt(self, partition: Partition, pending: PendingRepair) -> None:
        log = partition.log
        # The cleaner also replaces segments. It ends its round when it sees the damage.
        while log in self._cleaner.compacting:  # noqa: ASYNC110
            await asyncio.sleep(CLEANER_POLL_S)
        directory = self._logs.directory_of(partition.name)
        state = self._hosted.image.partition(partition.name)
        if directory is None or state is None or directory.logs[partition.name] is not log:
            return  # The replica was removed, or has moved to another disk.
        if partition.leading is not None and len(state.isr) == 1:
            # This replica leads alone, so its records define the partition, even if it is outdated.
            log.damage.end_outdated()

        before = log.damage.ranges
        sources = RepairSources(partition, self._hosted, self._reads)
        accepted = pending.accepted
        repair = RepairAttempt(
            partition=partition,
            log=log,
            directory=directory,
            segments=SegmentReplacer(log, self._environment.files, self._environment.clock),
            sources=sources,
            history=self._history,
            hand_over=HandOver(partition, self._hosted, self._reads, self._controller).once,
            discard_copy=self._moves.discard_copy,
            is_caught_up=self._hosted.node_id in state.isr or state.leader == NO_NODE,
            accepted=accepted,
        )
        obstacles = await self._run(repair)
        is_complete = not obstacles
        obstacles += sources.obstacles.values()
        has_changed = log.damage.ranges != before
        self._note_result(partition, pending, obstacles, has_changed=has_changed)

        # The operator's acceptance of a loss ends when it has been carried out, or when `settled`
        # reports the failure.
        is_over = is_complete or pending.failure_count >= ATTEMPTS_UNTIL_NO_COPY
        if is_over and pending.accepted is accepted:  # A newer request gets its own attempt.
            pending.accepted = ()
        if has_changed:
            partition.wake_everybody()

    async def _run(self, repair: RepairAttempt) -> list[str]:
        """Make the attempt. Return why it has ended early, or an empty list."""
        try:
            await repair.run()
        except (RepairPostponed, CorruptMessage, EndsEarly) as error:
            return [str(error)]
        except (StorageError, KafkaStorageError) as error:
            self._logs.log_failed(repair.log, error)
            return [str(error)]
        return []

    def _note_result(
        self,
        partition: Partition,
        pending: PendingRepair,
        obstacles: list[str],
        *,
        has_changed: bool,
    ) -> None:
        """Count the attempt, and decide whether all sources lack the records."""
        log = partition.log
        pending.failure_count = 0 if has_changed else pending.failure_count + 1
        pending.obstacle = "; ".join(obstacles)
        state = self._hosted.image.partition(partition.name)
        is_alone = state is not None and len(state.replicas) == 1
        is_confirmed = bool(log.damage.ranges) and all(
            found.is_confirmed for found in log.damage.ranges
        )
        has_tried_enough = is_alone or pending.failure_count >= ATTEMPTS_UNTIL_NO_COPY
        had_no_copy = log.damage.has_no_copy
        # An obstacle means that some replica, or the archive, has not said what it has.
        log.damage.has_no_copy = is_confirmed and has_tried_enough and not obstacles
        if log.damage.has_no_copy and not had_no_copy and log.undeleted_damage():
            offsets = ", ".join(
                f"{found.start_offset} to {found.end_offset - 1}"
                for found in log.undeleted_damage()
            )
            logger.error(
                "%s: no intact copy of offsets %s was found, so readers stop there. "
                "Run `raftlog doctor`",
                partition.name,
                offsets,
            )
