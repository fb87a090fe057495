"""Finds damage in the files of a log, and writes them again.

A segment is intact if each batch has its CRC, begins where the one before it ends, and has the
leader epoch that the log knows for its offsets. Gaps count only if a checksum vouches for them.
A segment that is not intact is closed to readers, and is then replaced. It is never patched.

These terms are used here and in `broker/repair/`:

closed offsets      Readers get an error for them. A closed *segment* is one that is not active.
suspected           A read has failed, so the offsets of its whole segment are closed.
confirmed           An inspection has found the damage.
doubtful            The batches look intact, but may differ from those of the other replicas.
missing             No intact copy has been found yet. A placeholder batch has these offsets.
lost, given up      The operator has accepted that they stay missing. Readers pass them.
whole               A log is whole if it has no closed offsets, and needs no replay.
replay              Reads the producers and the aborted transactions from the batches again.
layout              The size, end offset and gaps of a segment: see
                    `storage/segments/segment_checksums.py`.

Suspected offsets become open again, or confirmed. Confirmed ones become open, or missing. Missing
and doubtful ones are opened only by a copy from elsewhere, or by the operator.

ranges.py           the offsets of a log that are closed to readers. Start here
inspection.py       decides quickly whether a segment and its indexes are intact
salvage.py          finds the intact batches of a damaged segment
rewriting.py        writes the segment that replaces a damaged one
mending.py          does that while a log is opened, when no other replica can be asked
epoch_scan.py       finds the leader epochs in the batches
replayed_aborts.py  collects the aborted transactions of a replay, also around missing batches

`storage/log/log_checks.py` and `storage/log/repairs.py` use these on an open log. `broker/repair/`
decides when, and gets the missing records from other replicas.
"""
