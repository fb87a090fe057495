"""Builds a new cluster from an archive, as `raftlog restore` does.

Start with `_Restorer.run` in procedure.py, which has the steps in their order.

Terms (docs/reference/archive-reference.md has the details):

- A restore point is a consistent state of the whole cluster. Its cut of a partition records the
  start offset, the end offset and the leader epochs at that point.
- A backup is the archived form of a partition that is not tiered. It consists of pieces, which
  hold the records, and heads, which list the pieces that make up the log.
- A state is an archived snapshot of the cluster's metadata.
- A link is one entry in the chain that names the archive's owner. Each takeover raises the
  generation. A take is a takeover from a clone of the cluster, by `archive.claim=take`.

The files, by step. Those marked PURE do not use the store, the network or a clock.

The procedure
    procedure.py         the entry points, and the order of the steps
    target_directory.py  the options, and the directory and settings of the new nodes
    access.py            the keys, passwords and security settings of the new cluster
    workers.py           runs a step for several partitions at a time

Reading the archive
    survey.py            lists the archive, and calls the other files of this group
    restore_points.py    chooses the restore point and its metadata
    topics.py            PURE: chooses the topics
    partitions.py        decides which offsets a partition gets, and from which objects
    histories.py         PURE: compares and joins the leader epoch histories of a log
    segments.py          finds the intact and the damaged remote segments of a partition
    heads.py             reads the heads of a backup, and rebuilds lost ones
    downloads.py         downloads a range of a log, and records its holes
    sources.py           reads the batches of one object, even a damaged one
    batch_headers.py     PURE: corrects a wrong offset or leader epoch in a damaged object
    unreadable.py        treats an object with a read error as damaged
    verification.py      checks all restore points, for --verify

Planning the new cluster
    plan.py              decides the content of each new log
    groups.py            PURE: builds new logs for consumer groups and share groups
    deleted_offsets.py   PURE: finds the group offsets of a topic of --deleted
    rewinds.py           PURE: moves groups back that would skip input, if there is no restore point
    transactions.py      PURE: aborts open transactions, and finds the torn ones
    schemas.py           PURE: skips schema ids that may be in use
    expiry.py            PURE: finds the records that have passed their retention since the loss

Writing and reporting
    left_out.py          saves the records after the restore point
    logs.py              writes the logs
    metadata.py          PURE: the first metadata, with replicas, leader epochs and producer ids
    report.py            PURE: builds the report for the user
"""
