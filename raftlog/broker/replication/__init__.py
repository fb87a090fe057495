"""The partitions that this broker hosts.

replicas.py             all partitions of this broker: append, read, delete. Start here
set_aside.py            keeps the records that replication would destroy although they may be
                        committed
cancelled_moves.py     asks a leader whether it has the records of a cancelled move
removed_replicas.py       asks the remaining replicas whether they are damaged, before a removed one
                          is deleted
partition.py            one partition: its log, its role and the requests that wait for it
committed.py            the committed records of one partition, for its coordinator
roles.py, hosted.py     which partitions this broker leads and follows, from the cluster image
isr.py                  asks the controller to change an ISR
directory_moves.py                moves replicas between this broker's log directories
directory_assignments.py    tells the controller in which directory each replica is
missing_logs.py         keeps replicas offline whose logs are gone
hung_disk.py            hands partitions over while a disk hangs
lost_segments.py        turns segments that a start misses into damage to repair
replica_reads.py        asks other brokers for checked batches
log_reports.py          tells the controller where the logs of partitions without a leader end

As a leader:
joint_appends.py        clients' batches that are appended to one partition together
disk_syncs.py           fsyncs that acknowledgements wait for
fetch_requests.py       a Fetch request, within a session or not: which partitions to read, and
                        which results to send
fetch_service.py        a fetch: check and read each partition, or wait for data
archive_interface.py, archive_fetches.py    what replication needs from the archive; the part of a
                                            fetch that reads there
purgatory.py            requests that wait for data or for the high watermark

As a follower:
followed_leaders.py     the brokers that lead its partitions, each with a fetcher
first_loads.py          lets a restarted preferred leader load a coordinator's state before it
                        fetches
leader_fetcher.py       sends fetches to one leader
leader_responses.py     handles the responses: append, truncate, or find the leader's range again
followed_partition.py   one partition of these fetches
"""
