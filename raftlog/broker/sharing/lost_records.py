"""Cuts the stored state of a share partition back after an unclean election has shortened the log.

New records get the offsets of the lost ones. If these still counted as finished, the group would
skip them. The state has the epoch of the last leader that read it, so all that the group has seen
lies before the end of that epoch, unless the log has lost it.
"""

from __future__ import annotations

import logging

from raftlog.broker.coordinators.share_state_client import ShareStateClient
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.core.coordinators.share.records import NO_COUNT, SharePartition
from raftlog.core.coordinators.share.shard import StateWrite
from raftlog.ids import LeaderEpoch

logger = logging.getLogger(__name__)


async def forget_lost_records(
    key: SharePartition, partition: Partition, states: ShareStateClient, leader_epoch: LeaderEpoch
) -> None:
    """Call this before the state is read in `leader_epoch`, which replaces the stored epoch.

    Raises what `states` does.

    After an interruption it can be repeated. Finished records may then be delivered again, but none
    is skipped.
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
    if (
        seen_end <= end
        or stored.state_epoch != summary.state_epoch
        or partition.leader_epoch != leader_epoch
    ):
        return
    if (
        seen_end <= log.log_end_offset
        and not stored.state_batches
        and partition.elections.are_clean_after(summary.leader_epoch)
    ):
        # Nothing was lost. Kafka and earlier releases store a reset of the group with an old epoch.
        return
    start = min(stored.start_offset, end)
    logger.warning(
        "%s has lost its records from offset %d on; share group %s gets the new records from there",
        partition.name,
        end,
        key.group_id,
    )
    # A write can't move the start back.
    await states.initialize(key, state_epoch=stored.state_epoch, start_offset=start)
    if kept := [
        batch._replace(last_offset=min(batch.last_offset, end - 1))
        for batch in stored.state_batches
        if batch.first_offset < end
    ]:
        await states.write(key, StateWrite(stored.state_epoch, leader_epoch, start, NO_COUNT, kept))
