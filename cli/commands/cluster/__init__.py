"""The `raftlog cluster` command.

command.py        show and unregister brokers; it defines the group, so start here
can_stop.py       say whether a node can stop now
history.py        show what the metadata log has committed
log_dirs.py       show the disks of the brokers
features.py       show and change feature levels
scrub.py          let the brokers check and repair their files
archive.py        archive everything now, or make room in the archive
add.py            prepare a node for a running cluster
rebalance.py      distribute the partitions evenly; it prints with ../../moves.py
decommission.py   empty a broker and unregister it, or replace a lost one
move_replicas.py  move replicas between the disks of a broker
"""
