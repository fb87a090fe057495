"""Checks the state that followers keep for coordinators.

It must equal a new replay of the follower's own log, up to its high watermark.

The log is read with aiokafka. Only the tenants' codecs and shards are raftlog's.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from aiokafka.record.memory_records import MemoryRecords
from msgspec.structs import replace

from raftlog.base.errors import StorageError
from raftlog.node.broker.coordinators.loader import Replayed
from raftlog.node.broker.coordinators.standby import Standby
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.share.batches import combined
from raftlog.node.core.coordinators.tenants import TENANTS
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from raftlog.node.storage.segments.scanning import batches_between
from raftlog.testing.simulation.cluster import LOOK_EVERY_S, SimulatedCluster
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.records import ABORT

DIFFERS: Final = "standby differs"
BEHIND: Final = "standby behind"
AHEAD: Final = "standby ahead"
# For each replica. It is also compared when its leader epoch has changed.
COMPARE_EVERY_S: Final = 3.0
CATCH_UP_S_MAX: Final = 5.0


@contextlib.contextmanager
def watching(
    report: Callable[[str], None], *, is_damaged: Callable[[str], bool] = lambda _directory: False
) -> Iterator[None]:
    """Check each standby when it has caught up, and when a new coordinator gets its shard.

    A log for whose directory `is_damaged` is true can't be replayed, so it is not compared.

    Enter it before `turns.watching`, which must not count the records that the checker replays.
    """
    loop = asyncio.get_running_loop()
    uncounted = type("Uncounted", (GroupShard,), {"replay": GroupShard.replay})
    compared: dict[Partition, tuple[int, float]] = {}  # In which leader epoch, and when.

    def check(state: Replayed[Any], *, is_elected: bool) -> None:
        partition = state.log._partition
        end_offset = partition.log.log_end_offset if is_elected else partition.high_watermark
        where = f"at {loop.time():.3f} s {partition.log.directory}"
        epoch, compared_s = compared.get(partition, (-1, 0.0))
        if state.end_offset > partition.high_watermark:
            report(
                f"{AHEAD}: {where} is replayed up to {state.end_offset}, "
                f"its high watermark is {partition.high_watermark}"
            )
        elif is_elected and state.end_offset < end_offset:
            report(
                f"{BEHIND}: {where} has a coordinator at offset {state.end_offset}, "
                f"its log ends at {end_offset}"
            )
        elif is_damaged(partition.log.directory):
            return
        elif (
            is_elected
            or epoch != partition.leader_epoch
            or loop.time() >= compared_s + COMPARE_EVERY_S
        ):
            compared[partition] = (
                (
                    partition.leader_epoch
                    if state.end_offset == partition.log.log_end_offset
                    else epoch
                ),
                loop.time(),
            )
            with contextlib.suppress(StorageError):  # The node was killed, or its disk has failed.
                for group in (
                    state.shard.groups.values() if isinstance(state.shard, GroupShard) else ()
                ):
                    if isinstance(group, ConsumerGroup) and group.owners.keys() != _owned(group):
                        report(
                            f"{DIFFERS}: {where} has the owners {group.owners} for the members "
                            f"{group.members}"
                        )
                warm, cold = (
                    _content(shard, partition)
                    for shard in (state.shard, _replayed(partition, end_offset, uncounted))
                )
                for key in sorted(
                    key for key in warm.keys() | cold.keys() if warm.get(key) != cold.get(key)
                )[:1]:
                    report(
                        f"{DIFFERS}: {where} has {warm.get(key)} for {key}, "
                        f"its log has {cold.get(key)}"
                    )

    async def replay(right: Any, self: Standby[Any]) -> Replayed[Any]:
        state: Replayed[Any] = await right(self)
        check(state, is_elected=self._is_elected and state.log.is_complete)
        return state

    with around(Standby, "_replay", replay):
        yield


async def wait_until_warm(cluster: SimulatedCluster) -> list[str]:
    """Wait until each follower of a whole cluster has replayed what is committed.

    Return the problems if that takes too long.
    """
    end_s = cluster.loop.time() + CATCH_UP_S_MAX
    while (behind := list(_behind(cluster))) and cluster.loop.time() < end_s:  # noqa: ASYNC110 - there is no single event to wait for
        await asyncio.sleep(LOOK_EVERY_S)
    return behind


def _behind(cluster: SimulatedCluster) -> Iterator[str]:
    for node_id, node in cluster.nodes.items():
        assert node.broker is not None
        runtimes = (
            node.broker.coordinators,
            node.broker.transactions.runtime,
            node.broker.share_coordinators.runtime,
        )
        standbys = {
            (runtime.tenant.topic, number): standby
            for runtime in runtimes
            for number, standby in runtime._standbys.items()
        }
        for partition in node.broker.replicas.hosted():
            if partition.name.topic in TENANTS and partition.leading is None:
                state = standbys[partition.name]._state if partition.name in standbys else None
                if state is None or state.end_offset != partition.high_watermark:
                    yield (
                        f"{BEHIND}: {partition.name} on node {node_id} stays at "
                        f"{state and state.end_offset}, not {partition.high_watermark}"
                    )


def _owned(group: ConsumerGroup) -> set[object]:
    """Return the partitions that the members have, by their own records."""
    held = [
        owned
        for member in group.members.values()
        for owned in (member.current.assigned, member.current.revoking)
    ]
    return {
        (topic_id.int, number)
        for owned in held
        for topic_id, numbers in owned.items()
        for number in numbers
    }


def _replayed(partition: Partition, end_offset: int, group_shard: type) -> Any:
    """Return a new shard with every record of the log below `end_offset`, in its order."""
    tenant = TENANTS[partition.name.topic]
    log = partition.log
    shard = group_shard() if tenant.new_shard is GroupShard else tenant.new_shard()
    segments = log.segments.from_offset(log.local_start_offset)
    reader = MemoryRecords(
        b"".join(
            batch
            for segment in segments
            for _, _, batch in batches_between(segment.file, 0, segment.size_bytes)
        )
    )
    while (batch := reader.next_batch()) is not None and batch.next_offset <= end_offset:
        for record in batch:
            if batch.is_control_batch:
                list(shard.end_transaction(batch.producer_id, committed=record.key[2:4] != ABORT))
            elif batch.is_transactional:
                shard.replay_pending(
                    tenant.decode(record.key, record.value), record.offset, batch.producer_id
                )
            else:
                shard.replay(tenant.decode(record.key, record.value), record.offset)
    return shard


def _content(shard: Any, partition: Partition) -> dict[str, object]:
    """Return all that a shard knows, by a name for each part."""
    if isinstance(shard, GroupShard):
        pending = {
            f"pending offset {group_id} {place} of {producer_id}": offset
            for group_id, places in shard.offsets.pending._stored.items()
            for place, offsets in places.items()
            for producer_id, offset in offsets.items()
            # Otherwise a later commit has replaced it, and compaction may remove what shows that.
            if offset.value is not None
        }
        offsets = {
            f"offsets of {group_id}": shard.offsets.of_group(group_id) or None
            for group_id in shard.offsets.group_ids
        }
        return {
            **{f"group {group_id}": group for group_id, group in shard.groups.items()},
            **offsets,
            **pending,
        }
    if isinstance(shard, TransactionShard):
        return {
            **{f"transaction {name}": one for name, one in shard.transactions.items()},
            "open transactions": shard.open_count,
        }
    return {
        f"share partition {key}": replace(
            state,
            batches=combined(state.batches, start_offset=state.start_offset),
            combined_count=0,
        )
        for key, state in shard.states.items()
        # A follower may delete a snapshot before it has fetched the next.
        if state.snapshot_offset >= partition.log.local_start_offset
    }
