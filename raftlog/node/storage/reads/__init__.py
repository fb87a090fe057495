"""Reads of a log for one purpose each. Start with consumer_reads.py.

They build on the plain reads in log/reading.py.

consumer_reads.py           skips batches without records, at which some consumers get stuck
undecided_transactions.py   holds back transactions whose marker may be in a damaged range
zero_copy.py                sends large ranges from the page cache, and makes truncation safe
timestamps.py               finds records by timestamp, for ListOffsets
upload_ranges.py            checks and indexes a range of a log for an upload to the archive
"""
