"""`raftlog.work(..., ordered=True)`: a worker in a consumer group. Start in worker.py.

worker.py        the loop: fetches, gives the partitions turns in the threads, and commits
partition.py     one partition's fetched records, its position, and the record that holds it up
crash_search.py  finds a record that kills its worker
long_waits.py    refuses a wait that the retention of its topic would break
member.py        the heartbeats and commits of a member of the group
group.py         checks the group, and writes its dead letters
skipping.py      in a test, lets waiting partitions continue in the order of their times
"""
