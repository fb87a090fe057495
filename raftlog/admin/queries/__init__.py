"""Requests to a cluster, as functions of a `Brokers`. They are not public. Start with topics.py.

topics.py, offsets.py, configs.py, records.py    topics and their contents
fetch.py                                         one Fetch to each leader, for all tools
groups.py, shares.py, transactions.py            what clients are doing
cluster.py, quorum.py, features.py, log_dirs.py  nodes
scrubs.py                                        checks and repairs of a broker's files
archive.py                                       the archive, and what lies there
reassignments.py, throttles.py                   moves of replicas
partitions.py, names.py                          parse what users name: `orders:0,2-4`, `log*`, `preparing-rebalance`

The numbers of APIs and errors stand beside the requests that use them. `raftlog.protocol` has their
names, but is slow to import.
"""
