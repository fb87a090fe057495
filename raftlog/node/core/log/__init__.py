"""Decisions about the records of one partition, without I/O. `raftlog.node.storage` applies them.

producers.py            idempotent producers: duplicates, sequence gaps, epochs. Start here
unknown_producers.py    how a new leader handles a producer whose earlier batches it lacks
transactions.py         open transactions, the last stable offset, and a guard against late batches
intake.py               validation and recompression of clients' batches, by the topic's config
batch_validation.py     validates and converts one batch, in steps
mirrored.py             the batches that a mirror topic accepts, at their own offsets
epochs.py               the leader epoch cache
compaction.py           which records of a compacted log are kept
key_map.py              finds the superseded records for it
transaction_tracker.py  finds the aborted records for it
backlog.py              whether the cleaner's backlog keeps growing
placeholders.py         empty batches that take the place of damaged records
checkpoint_text.py      the format of Kafka's checkpoint files
replay/                 reads an internal topic into the state of a coordinator
"""
