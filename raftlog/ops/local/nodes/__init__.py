"""Prepares and repairs a single node on this machine. Start with new_node.py.

new_node.py         prepares a node from options (`raftlog quorum init`)
joining.py          prepares a node for a running cluster (`raftlog cluster add`)
neighbours.py       finds prepared nodes that the cluster may not know yet
replacing.py        prepares the replacement of a lost node (`raftlog cluster replace`)
new_disk.py         accepts a new disk (`raftlog disk accept`)
full_disk.py        frees a full disk (`raftlog disk free`)
lost_quorum.py      recovers a lost metadata quorum (`raftlog quorum recover`)
kafka_migration.py  converts the settings to or from Apache Kafka (`raftlog migrate`)
"""
