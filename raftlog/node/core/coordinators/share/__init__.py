"""The share coordinator (KIP-932): which records of a partition a share group has finished.

shard.py     decides every request about one partition of `__share_group_state`: start here
batches.py   ranges of records in the same delivery state, and how to merge them
records.py   encodes and decodes the records in the log
"""
