"""The decisions of a node, without clock, socket, file or task.

Time and random numbers are arguments.

metadata/        the records of the metadata log, and the image that they build: start here
controller/      what the active controller decides
replication/     leaders, followers, the ISR and the high watermark
log/             the records of one partition: producers, transactions, epochs, compaction
coordinators/    groups, transactions and the state of share groups
sharing/         the records in flight of one share partition
archive/         the segments in the archive, and their formats
security/        users, ACLs and quotas
telemetry/       the metrics that clients push
clock_votes.py   the time on which the majority of the machines agree
decision.py      the result of a decider: records to commit, and a reply
margin.py        which writes may use which part of the disk margin
overload.py      whether this process runs on an overloaded machine
progress.py      the limits and the facts by which links, disks and writes are judged
stop_rule.py     what the stop of a node would cost
token_bucket.py  a rate limiter
"""
