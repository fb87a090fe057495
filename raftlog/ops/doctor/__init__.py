"""`raftlog doctor`: finds what is wrong with a cluster or a data directory, or soon will be.

A diagnosis has two steps. It first collects `Facts`, from a running cluster or from files. Then the
checks turn the facts into findings. The doctor only reads. Start in diagnosis.py.

    diagnosis.py        the entry points, for a cluster and for a directory
    facts.py            what is known about a cluster: the only input of the checks
    findings.py         the result: what is wrong, why it matters, and the commands that fix it
    checks/             the checks; its __init__.py has the table of all of them

Facts from a running cluster
    gathering.py        sends the requests in order, and calls the other files of this group
    survey.py           which nodes answer, and which of them reach the active controller
    connections.py      the connections to the brokers that answer
    reading.py          the lag and the rebalances of groups
    bad_batches.py      the malformed batches at which groups stand
    queues.py           the dead letters of share groups, and jobs without a worker
    leftovers.py        what is left of queues whose groups were deleted
    growth.py           how fast the partitions grow
    future_times.py     records whose timestamps block retention
    segments.py         where the segments end on disks that lack room
    health.py           faults of disks, and leaders that followers can't reach
    clocks.py           machines with a wrong clock
    denials.py          the ACLs that may explain why a job lacks a right
    aside.py            records that brokers have set aside (also from files)

Facts from the files of a node
    directory.py        reads settings and log directories, and calls most other files of this group
    stored_quorum.py    why the controllers have no leader
    metadata_files.py   damage to the metadata log and the identity files
    partition_files.py  damaged segments, indexes and checkpoints
    topic_ids.py        damaged partition.metadata files
    archive.py          brokers that disagree about the archive, and an archive that is missing
    certificates.py     wrong addresses and certificates, and the check that reports them

Monitoring
    metrics.py          serves the findings, and the figures of jobs, to Prometheus
    watch.py            repeats the diagnosis, at a limited cost

Groups and jobs
    job_description.py  what a job reads and writes, and its problems
    group_progress.py   explains why a group lags, from several samples
    pace.py             measures how fast a group reads
"""
