"""The group, transaction and share coordinators of this broker, and their common runtime.

A coordinator owns one partition of an internal topic, and serves the keys in it, such as group ids.
A *tenant* is one kind of coordinator. A *shard* is the in-memory state of one partition.
`core.coordinators.shard` defines the contract between the runtime and its tenants.

The runtime:

runtime.py              finds the coordinator of a key, and passes decisions to it. Start here
partition.py            the coordinator of one partition, from election to resignation
turns.py                allows one decision at a time for each key
log.py                  writes to the partition, in batches
standby.py              owns the shard, and keeps it up to date while another broker leads
loader.py               replays the partition's log into the shard
timers.py               the deadlines of the keys

The tenants, with the work that a shard can't do because it does no I/O:

groups.py               the group coordinator
transactions.py         the transaction coordinator
share_states.py         the share coordinator, which stores the state of share partitions
share_state_client.py   sends requests to share coordinators, on this broker or on others
share_offsets.py        initializes, alters, deletes and describes the offsets of share groups
"""
