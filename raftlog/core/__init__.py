"""The decisions of a node, without clock, socket, file or task.

Time and random numbers are arguments.

metadata/       the records of the metadata log, and the image that they build: start here
controller/     what the active controller decides; decision.py is the result of each decider
replication/    leaders, followers, the ISR and the high watermark
log/            the records of one partition: producers, epochs, retention, compaction
coordinators/   groups, transactions and the state of share groups
sharing/        the records in flight of one share partition
tiering/        the segments in the archive, and their formats
security/       users, ACLs and quotas; token_bucket.py limits a rate
telemetry/      the metrics that clients push
clock_votes.py  the time of the majority of the machines
"""
