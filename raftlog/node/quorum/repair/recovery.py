"""Makes one controller the only voter, after a majority of the voters has lost its logs.

The node must be stopped.

The log may lack the last decisions of the old quorum, and brokers may have acted on them. So the
recovered state skips all numbers that these decisions can have used: offsets, controller epochs,
leader epochs, partition epochs and producer ids. No partition keeps its leader or its ISR, because
both may be outdated.

The steps are:

1. Keep a copy of the old log.
2. Write the recovery file, which lists the former voters.
3. Write a snapshot with the recovered state. The recovery takes effect when the snapshot gets its
   final name. Until then the old log is in force.
4. Delete the old log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_BROKER_EPOCH, NO_NODE, NodeId
from raftlog.node.core.controller.recovery import EPOCHS_SKIPPED
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.disk.journal import FIRST_INDEX, log_names
from raftlog.node.quorum.disk.snapshots import (
    SUFFIX,
    SnapshotWriter,
    encode_snapshot,
    latest_snapshot_file,
    snapshot_ids,
)
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.quorum.disk.sync_mark import MARK_FILE
from raftlog.node.quorum.membership import identity, missing
from raftlog.node.quorum.repair import recovered
from raftlog.node.quorum.repair.lineage import copy_files, copy_path, keep_copy, next_lineage_offset
from raftlog.node.quorum.repair.recovered import Recovery
from raftlog.node.quorum.repair.stored_log import StoredLog
from raftlog.node.quorum.states import Snapshot, SnapshotId
from raftlog.node.quorum.voter_set import KRAFT_VERSION_MAX, Member, VoterSet

PRODUCER_IDS_SKIPPED: Final = 1_000_000_000


def write_recovered_log(
    files: Files,
    directory: str,
    log: StoredLog,
    *,
    own: Member,
    former: VoterSet,
    lost: Collection[NodeId],
    now_ms: int,
) -> str:
    """Replace the log in a directory by one whose only voter is `own`.

    `lost` lists the nodes whose disks may be empty. Return the path of the copy of the old log.

    Raises StorageError.
    """
    start_offset = next_lineage_offset(log.image.offset, own.node_id)
    epoch = skipped(max(log.term, log.image.epoch))

    files.remove(f"{directory}/{missing.FILE}")
    kept = keep_copy(files, directory, log.image.offset)
    awaited = former.without(own.node_id).members
    recovery = Recovery(
        former_end_offset=log.image.offset, start_offset=start_offset, awaited=awaited
    )
    recovery.write(files, directory)

    snapshot = Snapshot(SnapshotId(start_offset, epoch), start_offset + FIRST_INDEX)
    records = (
        r.encode(record, metadata_version=log.image.metadata_version)
        for record in recovered_records(log.image, lost=lost)
    )
    writer = SnapshotWriter(files, directory, snapshot)
    voters = VoterSet((own,), KRAFT_VERSION_MAX)
    for batch in encode_snapshot(
        records,
        epoch=epoch,
        index=snapshot.index,
        last_contained_ms=now_ms,
        now_ms=now_ms,
        voters=voters,
    ):
        writer.write(batch)
    writer.finish()

    remove_former_log(files, directory)
    return kept


def remove_former_log(files: Files, directory: str) -> None:
    """Remove what a complete recovery has replaced.

    If those files are damaged, the node could not start while they exist.
    """
    snapshots = [f"{snapshot_id}{SUFFIX}" for snapshot_id in snapshot_ids(files, directory)[:-1]]
    for name in (
        *reversed(log_names(files, directory)),
        *snapshots,
        MARK_FILE,
        STATE_FILE,
        identity.FILE,
    ):
        files.remove(f"{directory}/{name}")
        files.sync_directory(directory)


def undo_recovery(files: Files, directory: str, recovery: Recovery) -> None:
    """Put the kept log back. The recovery must be unused. Raises StorageError."""
    snapshot = latest_snapshot_file(files, directory)
    kept = copy_path(directory, recovery.former_end_offset)
    assert snapshot is not None
    if not files.list(kept):
        raise StorageError(f"the copy of the former metadata log is missing: {kept}")
    files.remove(f"{directory}/{MARK_FILE}")  # A start that was refused has written it.
    copy_files(files, kept, directory)
    # Remove the recovery's snapshot only after the old log is back. This step undoes the recovery.
    files.remove(snapshot.path)
    files.sync_directory(directory)
    if not files.exists(f"{kept}/{recovered.FILE}"):
        files.remove(f"{directory}/{recovered.FILE}")


def skipped(epoch: int) -> int:
    """Return the multiple of EPOCHS_SKIPPED that lies far enough beyond an epoch."""
    return (round(epoch / EPOCHS_SKIPPED) + 1) * EPOCHS_SKIPPED


def recovered_records(
    image: MetadataImage, *, lost: Collection[NodeId]
) -> Iterator[r.MetadataRecord]:
    """Yield the records of the state after the recovery.

    A metadata transaction that has not ended is left out.
    """
    for record in replace(image, transaction=None, producer_ids=None).snapshot_records():
        if isinstance(record, r.RegisterBrokerRecord):
            yield replace(record, fenced=True)
        elif isinstance(record, r.PartitionRecord):
            yield _without_leader(
                record, lost=lost, has_elr=image.metadata_version >= r.ELR_METADATA_VERSION
            )
        else:
            yield record
    yield r.ProducerIdsRecord(
        broker_id=NO_NODE,
        broker_epoch=NO_BROKER_EPOCH,
        next_producer_id=image.next_producer_id + PRODUCER_IDS_SKIPPED,
    )


def _without_leader(
    record: r.PartitionRecord, *, lost: Collection[NodeId], has_elr: bool
) -> r.PartitionRecord:
    """Return a partition whose next leader is the replica with the most complete log.

    Any replica that still has its disk may have been the last one in sync, so the controller must
    wait for all of them. They become the last known eligible leader replicas (ELR). Metadata
    versions without ELR can't express this. There, the replicas that were in sync stay in the ISR.
    """
    complete = (
        (*record.isr, *(record.eligible_leader_replicas or ()))
        or record.last_known_elr
        or record.replicas
    )
    kept = tuple(
        node_id for node_id in dict.fromkeys((*complete, *record.replicas)) if node_id not in lost
    )
    if has_elr:
        isr: tuple[NodeId, ...] = ()
    else:
        isr = tuple(node_id for node_id in complete if node_id in kept) or kept or complete
    return replace(
        record,
        leader=NO_NODE,
        leader_epoch=skipped(record.leader_epoch),
        partition_epoch=skipped(record.partition_epoch),
        isr=isr,
        eligible_leader_replicas=None,
        last_known_elr=(kept or complete) if has_elr else None,
    )
