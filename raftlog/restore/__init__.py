"""Builds the data of a new cluster from an archive.

Start with `restore/procedure.py`, which has the order of the steps.

docs/reference/archive-reference.md explains the terms: moment, cut, copy, piece, head, state,
generation.

survey.py        reads the archive
moments.py       chooses the moment, and its metadata
topics.py        PURE chooses the topics
partitions.py    what each partition has: the records of the moment, and the later ones
histories.py     PURE which of several histories of a log counts
segments.py      the remote segments of a log, whole or damaged
heads.py         the heads of a log's copy
sources.py       reads the batches of one object, also of a damaged one
batch_headers.py PURE corrects a wrong offset or leader epoch in a damaged object
unreadable.py    treats an object with a read error as damaged
downloads.py     downloads a range of a log, around its holes
verification.py  checks all moments for --verify
workers.py       works on several partitions at a time
plan.py          the logs of the new cluster
groups.py        PURE fresh logs for groups
rewinds.py       PURE without a moment: moves groups back that would skip input
transactions.py  PURE ends open transactions, and finds the torn ones
schemas.py       PURE skips schema ids
metadata.py      PURE the first metadata: replicas, leader epochs, producer ids
expiry.py        PURE finds the records that have passed their retention since the loss
logs.py          writes the logs
report.py        PURE what the user is told
"""
