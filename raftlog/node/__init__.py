"""A node of the cluster: a broker, a controller, or both. It imports only base/.

It serves Kafka's protocol. It validates records, but never interprets them. Start with
server/node.py. Each package imports only from those below it in this list.

server/       starts and stops a node, and handles its requests
    apis/            the handlers, with one family of Kafka APIs in each file
    dispatch/        routes a request to its handler
    authorization/   checks requests against the ACLs
    clock/           the time on which most machines agree
    metrics/         metrics for Prometheus
    service/         support for systemd and containers
broker/       the broker role
    archive/         uploads to the archive, and reads from it: tiered storage and backups
    sharing/         delivers records to share groups
    coordinators/    the group, transaction and share coordinators
    transactions/    the requests between brokers for transactions
    repair/          finds damaged logs, and repairs them
    links/           finds broken links to other brokers
    replication/     the hosted partitions: appends, fetches, leaders and followers
    cluster/         registration, heartbeats, and the broker's view of the metadata
controller/   the controller role: applies the metadata log, and commits decisions
quorum/       Raft consensus on the metadata log
network/      TCP connections, TLS and SASL
storage/      partition logs on disk, compaction, and the object stores of the archive
core/         PURE: the decisions that broker/, controller/ and storage/ carry out

Most subjects have their rules in core/, and their I/O in a folder of the same name. For example,
core/replication/ computes the high watermark and the ISR for broker/replication/, and
core/controller/ chooses the leaders of partitions for controller/.

The archive is a bucket or a directory that holds records outside the brokers' disks. It has a
folder in each layer: core/archive/ (formats and decisions), storage/archive/ (reading objects) and
broker/archive/ (uploads and fetches).
"""
