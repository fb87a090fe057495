"""The metadata quorum: a Raft log of controllers' decisions, which is the Kafka log
`__cluster_metadata-0`.

quorum.py      the interface for the rest of the node: start here
voter.py       one voter without sockets: the order in which entries are written, sent and applied
applying.py    shows the state machine what was decided
own_snapshots.py, snapshot_transfers.py    write snapshots; send and receive them
scrubbing.py   checks the files of a running voter, and repairs them from its memory

engine/        Raft: pysyncobj, and what makes it safe
disk/          the journal and the snapshots
peers/         connections between voters
membership/    who the voters are, and how that changes
repair/        damaged files, and a lost majority of the voters

messages.py, states.py, voter_set.py    the values that all of these share
"""
