"""Finds damage in the files of a log, and rewrites damaged segments.

A segment is intact if each batch matches its CRC, begins where the previous one ends, and has the
leader epoch that the log knows for its offsets. A gap is valid only if a checksum confirms it, or
if compaction can explain it. A segment that is not intact is first closed to readers, and then
replaced as a whole. It is never patched in place.

These terms are used here and in `broker/repair/`:

closed offsets      Readers get an error for them. (A closed *segment* is one that is not active.)
suspected           A read has failed, so the offsets of its whole segment are closed.
confirmed           An inspection has found the damage.
doubtful            Untrusted: the batches look intact, but may differ from other replicas.
missing             No intact replica has been found yet. A placeholder batch has these offsets.
lost, given up      The operator has accepted that the offsets stay missing. Readers skip them.
whole               A log is whole if it has no closed offsets, and needs no replay.
replay              Rebuilding the producer state and the aborted transactions from the batches.
layout              The size, end offset and gaps of a segment: see
                    `storage/segments/segment_checksums.py`.

Suspected offsets are opened again, or become confirmed. Confirmed ones are repaired and opened, or
become missing. Missing and doubtful ones are opened only by records from elsewhere, or by the
operator.

ranges.py           the offsets of a log that are closed to readers. Start here
batch_checks.py     checks the batches of one read
inspection.py       decides quickly whether a segment and its indexes are intact
salvage.py          finds the intact batches of a damaged segment
rewriting.py        writes the segment that replaces a damaged one
mending.py          repairs a segment at startup, when no other replica can be asked
epoch_scan.py       rebuilds the leader epochs from the batches
replayed_aborts.py  collects the aborted transactions of a replay, also around missing batches

`storage/log/log_checks.py` and `storage/log/repairs.py` use these on an open log. `broker/repair/`
decides when, and gets the missing records from other replicas.
"""
