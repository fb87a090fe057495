"""Decisions about the replicas of one partition, without I/O.

leader.py           the progress of each follower, the ISR and the high watermark. Start here
follower.py         where a follower truncates its log, and where it fetches next
links.py            when a link to another broker is broken, and when a broker is isolated
disks.py            how long the flushes of a disk take, and when it hangs
waits.py            how long writes wait for each replica
arrivals.py         when the records have reached the leader
early_acks.py       the uncommitted records that were acknowledged with acks=1
set_aside_rules.py  when a replica must set records aside before it removes them
fetch_sessions.py   incremental fetch sessions
readers.py          which replica a consumer reads from (fetch from follower)
throttle.py         replication quotas

`raftlog.node.broker.replication` applies these decisions.
"""
