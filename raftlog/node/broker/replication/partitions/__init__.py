"""The state of the hosted partitions, shared by the leader side and the follower side.

Start with partition.py.

partition.py           one replica: its log, its role and its high watermark
hosted.py              finds a hosted partition by name or by topic id
purgatory.py           requests that wait for data or for a watermark
read_types.py          the argument and result types of Fetch and of offset look-ups
archive_interface.py   what replication needs from the archive
"""
