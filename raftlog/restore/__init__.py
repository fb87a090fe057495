"""Builds the data of a new cluster from an archive. Start with `local/restore.py`, which has the order of the steps.

survey.py        reads the archive                        topics.py        PURE chooses the topics
segments.py      chooses the segments of a tiered log     downloads.py     downloads and checks the copies of the other logs
partitions.py    where each partition begins and ends     plan.py          the logs of the new cluster
groups.py        PURE fresh logs for groups               transactions.py  PURE ends open transactions, and finds the torn ones
schemas.py       PURE skips schema ids                    metadata.py      PURE the first metadata: replicas, leader epochs, producer ids
logs.py          writes the logs                          report.py        PURE what the user is told
expiry.py        PURE finds the records that have passed their retention since the loss
"""
