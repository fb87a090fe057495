"""The metadata quorum: the Raft log in which the controllers store their decisions.

On disk it is the Kafka log `__cluster_metadata-0`. A Raft entry is one record batch, and a Raft
term is a leader epoch. Raft numbers entries by index, and Kafka numbers records by offset.

quorum.py              The interface for the rest of the node. Start here.
voter.py               One voter without sockets. It orders writing, sending and applying.
applying.py            Applies committed entries to the state machine, and answers proposals.
own_snapshots.py       Writes snapshots of this node's state, and deletes the log before them.
snapshot_transfers.py  Sends snapshots to followers, and receives them from the leader.
scrubbing.py           Checks the files of a running voter, and repairs them from memory.
message_types.py       The messages between voters.
messages.py            Their wire format.
states.py              The values that the quorum exchanges with other packages.
voter_set.py           The set of voters, and its records in the log.

engine/                Raft: pysyncobj, and the rules that make it safe.
disk/                  The files: the journal, the snapshots, the term and the vote.
peers/                 The connections between voters.
membership/            Who the voters are, and how they are added and removed.
repair/                Repair of damaged files, and recovery after the loss of a majority.
"""
