"""Reads the objects of an archive, for brokers, tools and the restore.

Start with archived_cluster.py. The formats of the objects are in node/core/archive, and the object
stores are in node/storage/stores.

archived_cluster.py         the owner, the cluster's states, deleted topics, and takeovers
archived_backups.py         the backups of partitions, and the brokers' progress reports
archived_restore_points.py  the restore points to which a cluster can be restored
archived_segments.py        checks that the store has the objects of a remote segment
"""
