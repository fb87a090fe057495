"""The group coordinator: the state of one partition of `__consumer_offsets`.

group.py           the interface that every type of group implements: start here
types.py           the table of the group types
shard.py           the contract with the runtime, the classic protocol's requests, and offsets
classic/           groups of the classic protocol
consumer/          groups of the consumer protocol (KIP-848)
share/             share groups (KIP-932)
streams/           groups of Kafka Streams (KIP-1071)
members.py         the base classes of consumer, share and streams groups
metadata_hash.py   detects that the topics of a group have changed
offsets.py         committed offsets
new_partitions.py  offset 0 on added partitions, and on topics that are created again
provisional.py     deletes that offset again if the group never commits
pending.py         offsets in open transactions
views.py           the entries of ListGroups and of the Describe APIs
records.py         the types that all records share, and the records of offsets
codec.py           encodes and decodes the records
"""
