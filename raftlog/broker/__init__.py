"""What a broker does.

These modules carry bytes and time into `core`, and its decisions out. Each folder uses only those
below it.

tiering/        uploads to the archive, and reads from it
sharing/        hands records to the members of share groups
coordinators/   the coordinators of groups, transactions and share groups, on one runtime
transactions/   what brokers ask of each other for transactions
replication/    the partitions that this broker hosts: start here
cluster/        its registration, and its copy of the metadata
"""
