"""The leader side of replication: serve fetches, maintain the ISR, and sync before acknowledging.

Start with fetch_service.py. It also serves consumers that fetch from a follower.

fetch_requests.py    fetch sessions: which partitions to read, and which results to send
fetch_service.py     checks and reads each partition of a fetch, or lets the fetch wait
read_turns.py        limits what all fetches read in one turn of the event loop
in_sync_fetches.py   the fast path for the fetches of a follower that is in sync
archive_fetches.py   the part of a fetch that reads from the archive
alter_partition.py   asks the controller to change ISRs
joiners.py           stops waiting for a follower that was about to join the ISR
disk_syncs.py        the fsyncs that acknowledgements wait for
successor.py         asks the controller to let another replica lead
"""
