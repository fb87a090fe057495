"""Decisions about the replicas of one partition.

leader.py           the progress of each follower, the ISR and the high watermark: start here
follower.py         where to truncate and where to fetch next; set_aside_rules.py: which records to
                    set aside first
fetch_sessions.py   incremental fetches
readers.py          which replica a consumer reads from
throttle.py         limits the rate of replication
"""
