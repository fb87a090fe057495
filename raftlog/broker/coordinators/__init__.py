"""The coordinators on this broker: each owns one partition of an internal topic, and answers for
the keys in it.

runtime.py       finds the coordinator of a key and passes decisions to it: start here
partition.py     one partition, from election to resignation
turns.py         one decision at a time per key
log.py           writes to the partition, in batches
standby.py       owns the partition's shard, and keeps it up to date while another broker leads
loader.py        replays the partition's log into the shard
timers.py        deadlines of keys
groups.py        work of groups outside of their shard, transactions.py that of transactional ids,
                 and share_states.py that of share partitions
share_state_client.py   asks share coordinators, also those on other brokers

The contract with the tenants is `core.coordinators.shard`.
"""
