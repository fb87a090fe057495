"""The state of the cluster, built from the records of the metadata log.

image.py          the state at one offset of the log: start here
entities.py       the parts of an image: brokers, controllers, topics and partitions
records.py        the record types of the log, and their encoding
replay.py         applies records to an image
conversions.py    converts records to entities, and back
listeners.py      which brokers can replicate with each other
first_epochs.py   the first leader epochs of topics that are created again
history.py        past unclean elections and topic deletions
persistent.py     the immutable mapping that lets images share their content
features.py       feature levels, and the range that this release supports
configs.py        the effective configs of brokers and topics
chosen_settings.py  the settings that brokers report to the controller
shared_disk.py    when only the leader flushes, because the replicas share a disk
acls.py           ACL filters, and the matching of hosts
events.py         the events of one entry, for `raftlog cluster history`
changed_values.py  the values in those events, without secrets
requesters.py     stores which client has asked for a decision
operator_log.py   the log lines that describe a change to the operator
"""
