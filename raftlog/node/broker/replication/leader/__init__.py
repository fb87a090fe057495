"""The leader side of replication: serve fetches, maintain the ISR, and sync before acknowledging.

Start with fetch_service.py. It also serves consumers that fetch from a follower.

fetch_requests.py      fetch sessions: which partitions to read, and which results to send
fetch_service.py       chooses the path of a fetch, and lets it wait for data
open_fetch.py          the state of one fetch
cached_reads.py        checks each partition of a fetch, and reads it from the page cache
cold_reads.py          the reads that must wait: for the disk, for memory or for the archive
read_rules.py          which reads are checked, and which use zero-copy
read_results.py        builds the result of one partition, and applies the throttle
follower_progress.py   a follower's fetch moves the high watermark, and expands the ISR
read_turns.py          limits what all fetches read in one turn of the event loop
in_sync_fetches.py     the fast path for the fetches of a follower that is in sync
archive_fetches.py     the part of a fetch that reads from the archive
alter_partition.py     asks the controller to change ISRs
joiners.py             stops waiting for a follower that was about to join the ISR
disk_syncs.py          the fsyncs that acknowledgements wait for
successor.py           asks the controller to let another replica lead

These terms are used here:

target    One partition of a fetch request, with its offset and its size limit.
parked    A parked fetch waits for new records, until its `max_wait_ms` ends.
cold      A cold target can't be read at once, usually because it is not in the page cache.
range     A `FileRange`: records that stay in their file, and are sent from there with zero-copy.
copy      Records that are read into memory, instead of being sent as a range.
checked   The broker has checked the batches for damage before it sends them.
turn      One iteration of the event loop.
"""
