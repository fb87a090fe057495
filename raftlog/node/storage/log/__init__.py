"""The log of one partition. Start with log.py.

Only this folder assigns the fields of a log; `scripts/check` refuses assignments from elsewhere.
`Log` is one class whose methods are spread over several files:

log.py                  creates, opens, flushes and closes a log, and makes others' changes
log_state.py            the state that all these files share, and the roll to a new segment
appending.py            appends as a leader or as a follower
reading.py              reads by offset
removal.py              truncation, retention, and the replacement of compacted segments
tiered.py               a log whose first records are only in the archive
log_checks.py           checks stored batches, and closes damaged ranges to readers
derived_files.py        rebuilds indexes, leader epochs and producer state

The other files have the parts that work for a log:

loading.py              loads the files at startup, and recovers the log after a crash
recovery_bounds.py      the offsets that decide whether recovery cuts, repairs or keeps a batch
recovered_epochs.py     decides the leader epochs of the recovered batches
log_identity.py         decides which topic id a log has if its files disagree
flushing.py             syncs the files in a safe order, and moves the recovery point
producer_snapshots.py   the `.snapshot` files
retention_reasons.py    formats the reason for a deletion
segment_replacement.py  replaces a damaged segment with batches from other sources
"""
