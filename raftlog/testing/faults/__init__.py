"""Fault injection for a test's cluster. Start reading at `faults.py`.

faults.py           begins and ends faults, for the methods of `Cluster`
interception.py     intercepts each request before its handler, to record it and to apply faults
tapping.py          observes produce requests without taking them off the fast path
partial_fetches.py  answers librdkafka's first fetch at once if it lacks partitions
requests.py         requests that fail, are delayed, or get no response
links.py            the connections of nodes that are paused or cut off
rebalances.py       forces a consumer group to rebalance

Killed nodes and broken disks are in `raftlog.testing.host.crashable_node`.
"""
