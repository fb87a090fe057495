"""The classic group protocol: JoinGroup, SyncGroup, Heartbeat, LeaveGroup.

group.py       one group and its members: start here
rebalance.py   the decisions about a group: joins, syncs, heartbeats, leaves and timeouts
requests.py    the requests and their replies
records.py     the group's record in the log
"""
