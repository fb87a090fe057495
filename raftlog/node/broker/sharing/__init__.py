"""Delivers records to share groups, from the partitions that this broker leads.

A *share partition* is one group's view of one partition: which records are available, locked by a
member, or finished. The rules are in `core.sharing`, and a share coordinator stores the state.

share_groups.py     the sessions, fetches and acknowledgements of members. Start here
leader.py           one share partition: its records in flight, their locks, and its stored state
lost_records.py     truncates the stored state after an unclean election
share_fetch.py      one fetch: reads the log, or waits until records are available
decoded_batches.py  keeps a large batch while members take it in parts
dead_letters.py     writes the records that a group has given up to its dead-letter topic
originals.py        reads the keys and values that are copied into dead letters
config.py           the configs of a share group
"""
