"""The Kafka requests that `Admin` and the tools share, as functions that take a `Brokers`.

They are not public. Start with topics.py.

topics.py, offsets.py, configs.py, records.py    topics and their contents
positions.py                                     the log ends of all replicas
log_reports.py                                   the segments of replicas, and when records arrived
fetch.py                                         one Fetch to each leader, for all tools
markers.py                                       markers and aborted records at a partition's end
groups.py, shares.py, transactions.py            groups, share groups and transactions
cluster.py, quorum.py, features.py, log_dirs.py  brokers and controllers
history.py                                       the events of the metadata log
rights.py                                        the rights that the user lacks
scrubs.py                                        checks and repairs of a broker's files
archive.py                                       the archive and its contents
reassignments.py, throttles.py                   moves of replicas
partitions.py                                    parses `orders:0,2-4` and `log*`
names.py                                         parses states, such as `preparing-rebalance`

The numbers of APIs and errors come from `raftlog.base.codes`, because `raftlog.base.protocol` is
slow to import.
"""
