"""What a cluster stores about its jobs. Any client can read it, whether the jobs run or not.

Start with positions.py and owners.py.

positions.py    decides whether a reader's position still holds, and how near retention is
sources.py      asks the cluster for the facts that this decision needs
owners.py       what each topic and group is, and which job owns it
results.py      whether a topic has the versions of a query's rows
assessment.py   completes the reports of jobs with positions, gaps and the state of sources
links.py        what a job reads and writes
status.py       writes and reads the last report of a job
gaps.py         the losses that the user has accepted
holdups.py      what holds up a partition of an ordered worker
own_topics.py   the compacted topics that hold reports and gaps
"""
