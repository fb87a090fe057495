"""Decisions about a partition's records.

intake.py       what a topic's config asks of clients' batches
producers.py    idempotent and transactional producers: duplicates, gaps, epochs
transactions.py where open transactions begin, and the guard against late batches
epochs.py       where each leader epoch begins
compaction.py   which records of a compacted log stay
latest_per_key.py       the newest record of each key, for coordinators that load their log
same_key_batches.py      batches that have the same keys as an earlier one, which
                         `latest_per_key.py` skips
all_records.py        every record and marker, for coordinators that follow their log
"""
