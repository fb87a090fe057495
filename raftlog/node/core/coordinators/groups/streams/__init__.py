"""Groups of Kafka Streams (KIP-1071): the coordinator assigns an application's tasks to members.

group.py            one group and its members: start here
heartbeat.py        handles StreamsGroupHeartbeat
requests.py         that request and its reply
update.py           the steps that decisions are made of
decisions.py        timeouts, and joins of members that use the classic protocol
assignor.py         `sticky`, which computes the target assignment
reconciliation.py   moves a member to its target assignment, step by step
warmups.py          restores the state of a task on its new member before the task moves
topology.py         the topics that an application reads, writes and keeps its state in
topics.py           checks those topics against the cluster, and derives their partition counts
endpoints.py        tells interactive queries which member has a partition
descriptions.py     the human-readable description of a topology
records.py          the records in the log
"""
