"""The stored state of share partitions (KIP-932): which records of a partition a share group has
finished.

shard.py     the state of one partition of `__share_group_state`, and every request about it: start
             here
batches.py   ranges of records in the same delivery state
records.py   the records in the log
"""
