"""The archive on a broker: tiered storage (KIP-405), and backups of all other partitions.

Only a broker with `archive.url` imports this package. Start reading in `manager.py`.

The *store* is the object store that holds the archive. The *catalog* lists the remote segments of
tiered topics. The *claim* says which cluster may write to the archive. A *restore point* is a
consistent state of the whole cluster that a restore can return to, and a *cut* is one partition's
range of offsets in it. A backup consists of *pieces* with records, and of *heads* that list the
pieces.

Shared parts:
    manager.py              creates the parts, and starts the work that is due for tiered replicas
    archive.py              the store, claim, catalog, settings and counters that all parts use
    metadata_topic.py       writes `__remote_log_metadata`, and reads it into the catalog
    snapshots.py            snapshots of the catalog, on the disk and in the archive
    partition_progress.py   how much of a partition that this broker leads is archived
    progress.py             writes that progress to the archive, for a later restore
    schemas.py              delays uploads until the archive has the schemas of their records
    pace.py                 spreads the CPU work of uploads over time

Tiered topics:
    replica_state.py        how much of one replica is archived; its local retention
    uploads.py              the leader uploads ranges of its log as remote segments
    removals.py             the leader applies the retention, and deletes remote segments
    merges.py               the leader merges small remote segments
    checks.py               checks that the store has the segments of the catalog

Other topics:
    backup_scheduler.py     decides when each partition is backed up, and limits the concurrency
    partition_backup.py     the leader writes, renews and deletes the backup of one partition

Reading:
    archived_logs.py        serves fetches, searches by time and new followers
    segment_objects.py      reads and verifies the objects of remote segments
    cache.py                the cache of those objects
    lost_producers.py       rebuilds a lost producer snapshot from the archive
    successors.py           a read-only cluster finds the merged segment that replaced a missing one

Ownership, and the cluster's metadata:
    claim.py                checks that this cluster may write to the archive
    renewals.py             claims the archive, and renews the claim
    claim_overrides.py      decides whether the operator's `archive.claim` takes effect
    archive_coordinator.py  one broker writes the cluster's metadata to the archive
    deleted_topics.py       keeps deleted topics for a time, and then deletes their objects

Restore points:
    recorder.py             the archive coordinator records restore points, and deletes expired ones
    cuts.py                 each broker cuts its partitions, and uploads their records
    history.py              what the restore points still need, so that it is not deleted

Commands and diagnostics:
    operator_requests.py    dispatches the requests of `raftlog cluster archive` and other commands
    questions.py            runs those requests in the background
    freeing.py              makes room in a full store (`--free`)
    previews.py             remembers what `--free` has shown to the operator
    take_losses.py          finds what `archive.claim=take` would give up
    status.py               the status of one partition
    report.py               the state of the archive, for `raftlog doctor` and the metrics
    shutdown_report.py      says at shutdown whether the archive has all records
    unexpected.py           logs and shows unexpected errors of background work
"""
