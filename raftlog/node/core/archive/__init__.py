"""The formats and the decisions of the archive, without I/O.

`raftlog.node.broker.archive` writes the archive, and `raftlog.ops.restore` reads it. Start with
segments.py.

Tiered topics (KIP-405):

segments.py             the remote segments of one partition, and which of them hold a log's records
records.py              Kafka's records in `__remote_log_metadata`
catalog.py              all remote segments of a cluster, built from those records; its snapshot
objects.py              the three objects of a remote segment, in the layout of Aiven's plugin
merging.py              which small remote segments are merged into one
retention.py            how far retention moves the start of a tiered log

What a restore needs besides:

backups.py              the backups of partitions that are not tiered
state.py                the cluster's metadata, and the notes on deleted topics
restore_points.py       the consistent points in time that a restore can return to
restore_point_steps.py  the messages between brokers while a restore point is recorded
progress.py             each broker's report on how far its partitions are archived
envelope.py             the version and the checksum of raftlog's own objects

Ownership:

owners.py               the chain of links that says which cluster owns an archive
takes.py                which segments a cluster had when it took the archive from a clone of itself

Monitoring:

status.py               how far a broker's partitions are archived
waiting.py              how long records have been waiting for the archive
last_stop.py            the file in which a stopping broker notes what the archive lacks
"""
