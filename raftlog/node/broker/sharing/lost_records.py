"""Truncates the stored state of a share partition after an unclean election has shortened the log.

New records get the offsets of the lost ones. If those offsets still counted as finished, the group
would skip the new records.

The state has the epoch of the last leader that read it. So every offset that the group has seen is
below the end of that epoch, unless the log has lost records.
"""

from __future__ import annotations

import logging

from raftlog.base.ids import LeaderEpoch
from raftlog.node.broker.coordinators.share_state_client import ShareStateClient
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.coordinators.share.batches import below
from raftlog.node.core.coordinators.share.records import NO_COUNT, SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite

logger = logging.getLogger(__name__)


async def forget_lost_records(
    key: SharePartition, partition: Partition, states: ShareStateClient, leader_epoch: LeaderEpoch
) -> None:
    """Remove the offsets that the log has lost from the stored state.

    Call this before the state is read in `leader_epoch`, because that read replaces the stored
    epoch. After an interruption, the call can be repeated. Finished records may then be delivered
    again, but none is skipped.

    Raises the errors of `states`.
    """
    summary = await states.summarize(key)
    if summary.start_offset < 0 or not 0 <= summary.leader_epoch < leader_epoch:
        return
    stored = await states.read(key, summary.leader_epoch)

    log = partition.log
    _, end = log.epochs.end_offset_for(summary.leader_epoch, log.log_end_offset)
    end = log.log_end_offset if end < 0 else end
    seen_end = max(
        (stored.start_offset, *(batch.last_offset + 1 for batch in stored.state_batches))
    )
    # The group may have been reset, or the leader changed, while the state was read.
    is_outdated = (
        stored.state_epoch != summary.state_epoch or partition.leader_epoch != leader_epoch
    )
    if seen_end <= end or is_outdated:
        return
    may_be_reset = seen_end <= log.log_end_offset and not stored.state_batches
    if may_be_reset and partition.elections.are_clean_after(summary.leader_epoch):
        # Nothing was lost. Kafka and earlier releases store a reset of the group with an old epoch.
        return

    start = min(stored.start_offset, end)
    logger.warning(
        "%s has lost its records from offset %d on; share group %s gets the new records from there",
        partition.name,
        end,
        key.group_id,
    )
    # Only an initialization can move the start offset back. The remaining batches follow it.
    await states.initialize(key, state_epoch=stored.state_epoch, start_offset=start)
    if kept := below(stored.state_batches, end):
        await states.write(key, StateWrite(stored.state_epoch, leader_epoch, start, NO_COUNT, kept))
