"""Finds what is wrong with a cluster or a data directory, or soon will be. Start in diagnosis.py.

diagnosis.py       the entry points, for a cluster and for a directory
findings.py        the result: what is wrong, what it means, and the commands that fix it
facts.py           what is known about a cluster; the checks get nothing else
checks/            PURE: from facts to findings; its __init__.py has the table of all checks
gathering.py       asks a cluster for the facts; reading.py does so for groups, and growth.py for
                   the growth of logs
directory.py       reads the facts from the files of a node; stored_quorum.py checks those of
                   controllers, and topic_ids.py each partition.metadata
metadata_files.py  reports damage to the metadata log and the identity files
aside.py           finds records that brokers have set aside
health.py          asks the brokers for hung disks, and for leaders that they can't reach
partition_files.py reports damaged segments, indexes and checkpoints in the files of a node
archive.py         asks the brokers for the state of the archive, or checks what their files say
                   about it
clocks.py          asks the brokers which machines have a wrong clock
certificates.py    checks the addresses and certificates of nodes
group_progress.py  says why a group lags, from several samples; pace.py measures how fast it reads
"""
