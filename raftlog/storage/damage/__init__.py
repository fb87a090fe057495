"""Finds damage in the files of a log, and writes them again.

A segment is intact if each batch has its CRC, begins where the one before it ends, and has the
leader epoch that the log knows for its offsets. Gaps count only if a checksum vouches for them.
A segment that is not intact is closed to readers, and is then replaced. It is never patched.

ranges.py           the offsets of a log that are closed to readers. Start here
segment_reader.py   reads a segment's file, and continues behind unreadable blocks
inspection.py       decides quickly whether a segment and its indexes are intact
old_formats.py      tells the message formats v0 and v1 from damage
salvage.py          finds the intact batches of a damaged segment
rewriting.py        writes the segment that replaces a damaged one
mending.py          does that while a log is opened, when no other replica can be asked
epoch_scan.py       finds the leader epochs in the batches

`storage/log_checks.py` and `storage/repairs.py` use these on an open log. `broker/repair/`
decides when, and gets the missing records from other replicas.
"""
