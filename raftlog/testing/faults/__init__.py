"""Faults of a test's cluster.

faults.py         what a test controls: the methods of `Cluster` call it
interception.py   the way of a request to its handler: `requests.py` acts here, and requests are
                  recorded
tapping.py        watches requests without taking them off the fast path
requests.py       requests that fail, are late, or get no response
links.py          connections of nodes that are paused or cut off
rebalances.py     a rebalance without a reason

Killed nodes and broken disks are in `raftlog.testing.host.crashable_node`.
"""
