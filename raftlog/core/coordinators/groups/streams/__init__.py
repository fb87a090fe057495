"""Groups of Kafka Streams (KIP-1071): the coordinator divides the tasks of an application among its
members.

group.py           one group and its members: start here     heartbeat.py         the protocol's own request
update.py          the steps that decisions are made of      reconciliation.py    moves a member to its target step by step
assignor.py        divides the tasks                         warmups.py           lets a task's state be restored before the task moves
topics.py          the topics of a topology                  topology.py          what an application reads, writes and keeps
decisions.py       deadlines, and the classic protocol       requests.py          the request and its reply
endpoints.py       where interactive queries find a key      descriptions.py      topologies as people read them
records.py         the records in the log
"""
