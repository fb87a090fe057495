"""Tiered storage without I/O (KIP-405). `broker/archive` drives it.

segments.py     the remote segments of one partition, and which of them hold the records of a log.
                Start here
records.py      Kafka's records in `__remote_log_metadata`
catalog.py      all remote segments of a cluster, as those records describe them; its snapshot
objects.py      the three objects of a segment, in the layout of Aiven's plugin
envelope.py     the version and the checksum of raftlog's own objects
owners.py       the chain that says which cluster owns an archive
takes.py        which segments a cluster had when it took the archive from a copy of itself
state.py        the cluster's metadata in the archive, and the notes of deleted topics
moments.py      the moments that a restore can return to
moment_steps.py what the keeper and the brokers tell each other while they record one
backups.py       the heads and pieces of partitions that are not tiered
progress.py     what brokers tell a restore about their partitions
status.py       how far a broker's partitions are in the archive
last_stop.py    the file in which a broker says at its stop what the archive lacks
waiting.py      how long records have been waiting for the archive
merging.py      which small segments are merged into one
retention.py    how far retention moves the start of a tiered log
"""
