"""The broker role of a node.

The decisions are made in `core`, which does no I/O. These modules pass requests and the time to
`core`, and carry out what it decides. Each folder imports only from those below it.

archive/        uploads records to the archive, and reads them from it
sharing/        delivers records to the members of share groups
coordinators/   the group, transaction and share coordinators, on one common runtime
transactions/   the requests that brokers send to each other for transactions
repair/         finds damaged logs, and repairs them from other replicas or from the archive
links/          finds broken links to other brokers, and notices when this broker is isolated
replication/    the partitions that this broker hosts. Start here
cluster/        the broker's registration, its heartbeats, and its view of the cluster metadata
"""
