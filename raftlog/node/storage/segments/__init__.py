"""The segments of a log: `.log` files of record batches, and their indexes, in Kafka's formats.

log_segments.py         all segments of one log: finds, rolls, truncates, deletes and swaps them.
                        Start here
segment.py              one segment: appends, syncs, recovers and reads
segment_checks.py       its base class, which checks index entries and flush marks before use
segment_files.py        the base class of that one: the segment's files, and its state in memory
indexes.py              the offset index, the time index and the index of aborted transactions
index_checks.py         compares one index entry with its batch
segment_checksums.py    a file with a segment's seal, and other facts that its batches can't prove
chain.py                compares the files of a log with their seals
stepwise_reads.py       runs the same read from the page cache, in a thread, or blocking
scanning.py             reads all batches of a file in order
copying.py              copies the file of a segment as it is
segment_reader.py       reads a file that may have unreadable blocks
unpacking.py            decompresses stored batches within limits of memory and time
markers.py              reads the commit and abort markers of transactions
old_formats.py          distinguishes the message formats v0 and v1 from damage
interrupted_renames.py  interprets the file names that a crash between two renames leaves
"""
