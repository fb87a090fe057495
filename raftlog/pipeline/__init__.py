"""What a cluster stores about its jobs. Any client can read it, whether the jobs run or not.

positions.py    decides whether a reader's position still holds, and how near retention is
sources.py      asks the cluster for the facts that this decision needs
Start with owners.py. pipeline.assessment.py judges the health of jobs from it.

owners.py       what each topic and group is, and which job owns it
links.py        what a job reads and writes
status.py       writes and reads the last report of a job
gaps.py         the losses that the user has accepted
own_topics.py   the compacted topics that hold reports and gaps
"""
