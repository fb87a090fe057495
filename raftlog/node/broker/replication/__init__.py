"""Replication: the partitions that this broker hosts, as a leader or as a follower.

Start with replica_manager.py, which the request handlers and the coordinators call.

replica_manager.py       the entry for appends, fetches and deletions
roles.py                 applies the cluster image: which partitions to lead, follow or remove
joint_appends.py         appends the batches of several producers in one write
validation_scheduler.py  schedules the validation of produced batches
shared_places.py         a semaphore that serves clients round-robin
committed.py             reads the committed records of a partition for its coordinator
suspension.py            suspends the leadership of an isolated broker
log_reports.py           reports the log ends of leaderless partitions to the controller
replica_reads.py         asks other brokers for checked batches
periodic_tasks.py        checkpoints of high watermarks, ISR shrinks and retention
compaction_limits.py     tells the log cleaner what it may remove
failed_disks.py          takes the partitions of a failed log directory offline
throttles.py             the replication quotas

partitions/              one hosted partition, and the requests that wait for it
leader/                  serves fetches, and asks the controller to change ISRs
follower/                fetches from leaders, and truncates logs that diverge
disks/                   moves between log directories; missing logs, hung and full disks
set_aside/               keeps possibly committed records that a replica would otherwise destroy
"""
