"""The consumer group protocol (KIP-848): the coordinator computes the assignment.

group.py            one group and its members: start here
heartbeat.py        handles ConsumerGroupHeartbeat
requests.py         that request and its reply
update.py           the steps that decisions are made of
assignors.py        `uniform` and `range`, which compute the target assignment
reconciliation.py   moves a member to its target assignment, step by step
resolving.py        finds the topics that match a subscription's regular expression
decisions.py        timeouts, and the requests of members that use the classic protocol
conversion.py       converts a classic group to a consumer group, and back
records.py          the records in the log
"""
