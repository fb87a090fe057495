"""The disk: partition logs in Kafka's format.

manager.py              all logs of a node, in its log directories. Start here
directory.py            one directory of `log.dirs`: lock, identity, background flushes
directory_checkpoints.py    what it notes on disk about its logs, and in which order
directory_names.py      which names in it are partitions; the names of deleted, stray and future
                        logs
inventory.py, log_trust.py   what a node remembers about its directories; which of its logs are
                             durable or doubtful
hung_disks.py, disk_waits.py     notices a disk that hangs; the operations that wait for one
identity_files.py       checks and repairs meta.properties and the inventory
file_damage.py, json_checksums.py, bit_flips.py     read damaged files; checksums of small ones; correct one flipped bit
segment_counts.py       notices segments that somebody has removed
removed_logs.py         tells a log that the node has removed from one that has vanished
stray_indexes.py        indexes without a segment, which show a loss that no checkpoint counts
log.py                  one partition, from opening to close
appending.py, reading.py, removal.py    its other methods: append, read, remove records.
                                        log_state.py has what they share
tiered.py, upload_ranges.py  a log whose first records are only in the archive; a range of a log on
                             its way there
archived_cluster.py     reads an archive's owner, states and deleted topics; takes it over
archived_moments.py     lists, reads and gives up an archive's moments
archived_backups.py      reads an archive's copies of partitions, and the brokers' progress
archived_segments.py    checks that the store has the objects of a remote segment
stores/                 the buckets and directories of the archive
log_checks.py           checks what was read, and closes damaged segments to readers
batch_checks.py         the check of the batches of one read
rebuilding.py, repairs.py   build derived files again; replace damaged segments
damage/                 inspects a segment, and saves its intact batches
segment_checksums.py, checked_json.py   what the batches of a segment can't prove; our own small
                                        files with a checksum
markers.py, free_space.py     the end markers of transactions; whether a disk has room for a copy
log_segments.py, segment.py, indexes.py     the segments of a log; one segment; its indexes
segment_files.py, segment_checks.py     the base classes of a segment: its files and state; its
                                        checks of indexes and flush marks
index_checks.py         compares the index entries that are used with their batches
stepwise_reads.py, scanning.py   reads from the page cache or the disk; all batches of a file
segment_reader.py       reads a segment's file, and continues behind unreadable blocks
old_formats.py          tells the message formats v0 and v1 from damage
consumer_reads.py       reads for consumers, which need a record to move on
undecided_transactions.py            holds back transactions whose marker may be among damaged
                                     offsets
zero_copy.py, file_ranges.py  large reads that are sent without a copy, and what that means for
                              truncations
log_identity.py         which topic a log belongs to, if its files disagree
loading.py              opens a log, and repairs it after a crash
recovered_epochs.py     the leader epochs of the batches that it reads again
interrupted_renames.py  which segment a file belongs to, after a crash between two renames
flushing.py             what of a log is on disk
flush_marks.py          how much of its active segment a start after a crash need not check
closing.py, new_logs.py     bring thousands of logs to disk at once: at a clean stop, and after
                            their creation
file_systems.py         syncs a whole file system
producer_snapshots.py   the files that remember producers and their open transactions
unpacking.py            opens stored batches within limits of memory and time
timestamps.py           finds records by time
cleaner.py, compaction_round.py compaction: which log is next; one round
set_aside_logs.py                records that a replica has set aside instead of destroying them
locked_files.py, deferred_renames.py  wait for files and directories that are open elsewhere, which
                                      Windows can't rename or remove
spare_descriptors.py    lets files be opened when the process has no descriptor left
files.py, handles.py    the only module that opens files; a bound on open ones
"""
