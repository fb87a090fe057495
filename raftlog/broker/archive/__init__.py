"""Tiered storage on a broker (KIP-405). Only a broker with `archive.url` imports this package.

docs/reference/archive-reference.md explains the terms: keeper, claim, moment, cut, copy, piece,
head.

manager.py          puts the parts together, and looks at each tiered partition regularly. Start
                    here
archive.py          what the parts share: the store, the claim, the catalog, the settings and the
                    counters
claim.py            which cluster may write to the archive
archive_coordinator.py           one broker writes the cluster's metadata to the archive, and runs
                                 the next two
renewals.py         claims the archive, and renews the claim
deleted_topics.py   keeps deleted topics for a time, and then deletes their objects
recorder.py         the keeper records the moments that a restore can return to
cuts.py             each broker's part in a moment: it cuts its partitions, and uploads their
                    records
history.py          what the moments still need, so that it is not deleted
claim_overrides.py         decides whether the operator's request in `archive.claim` counts
take_losses.py      finds what `archive.claim=take` would give up
operator_requests.py  what `raftlog cluster archive` and other commands ask for
questions.py        works on those requests in the background
freeing.py          makes room in a full store
previews.py         remembers what was shown before that
metadata_topic.py   writes `__remote_log_metadata`, and reads it into the catalog
snapshots.py        the catalog's snapshots, on the disk and in the archive
replica_state.py             how far one replica is in the archive; its local retention
uploads.py          a leader copies ranges of its log
pace.py             spreads the work of uploads over time
removals.py         a leader applies the retention, and deletes the segments that nobody needs
merges.py           a leader merges small remote segments
successors.py       a rehearsal finds the merged segment in place of one that is gone
checks.py           compares the catalog with the store
backup_scheduler.py           looks at each partition that this broker leads, and gives their copies
                              turns
partition_progress.py              how one such partition gets into the archive, and how far it is
                                   there
partition_backup.py             a leader keeps the copy of a partition that is not tiered
schemas.py          keeps records out of the archive until it has their schemas
progress.py         tells a later restore where the partitions begin and end
shutdown_report.py          says at a stop whether the archive has all records
status.py           describes how far one partition is in the archive
archived_logs.py      serves fetches, searches by time and new followers
lost_producers.py   reads the producers of archived records again after their snapshot was damaged
segment_objects.py     the objects of remote segments, checked and cached
report.py           the state of the archive, for the doctor and the metrics
unexpected.py       shows errors of background work that no code expects, and logs each once
cache.py            a cache of limited size whose loads outlive their callers
"""
