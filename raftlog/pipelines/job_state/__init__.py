"""What a cluster stores about its jobs. Any client can read it, whether the jobs run or not.

Start with positions.py, owners.py and verdict.py.

Positions
    positions.py        decides whether a reader's position still holds, and how near retention is
    sources.py          asks the cluster for the facts that this decision needs
    backlogs.py         asks what waits after a position
    gaps.py             the losses that the user has accepted
    skips.py            requests to skip a record that holds up an ordered worker
    retention_risks.py  finds the settings that can delete waiting jobs

Roles
    kinds.py            the kinds of jobs, and the table of their properties
    owners.py           what each topic and group is, and which job owns it
    links.py            what a job reads and writes
    same_work.py        recognises the same work in reports with different names
    results.py          whether a topic has the versions of a query's rows
    group_deletion.py   refuses to delete the group of a running query, or a queue with delayed jobs
    partitions.py       adds partitions, unless that moves keys which readers depend on

Requests
    control.py          pauses, resumes, restarts and refills a job, and waits for the result
    requests.py         writes and reads those requests
    questions.py        the losses and changes at which a job waits for a person's decision

Health
    verdict.py          decides the health of each job
    evidence.py         the input of that decision
    assessment.py       asks the cluster for the evidence
    delays.py           the part of the verdict about the age of the oldest due record
    margins.py          the part of the verdict about retention and lost positions
    group_verdict.py    decides the health of a group that belongs to no job
    order.py            which broken stage is named first
    problems.py         problems as values, and the table of their codes
    reports.py          the report of a job
    bad_records.py      decides which bad records are open
    open_gaps.py        the known gaps in a result, which are open like bad records
    dismissals.py       writes and reads the dismissals of both
    waits.py            measures for a report how long records have waited
    instances.py        combines the reports of instances that all serve
    traffic.py          the rate and the refusals of an HTTP input
    status.py           writes and reads the last report of a job
    earlier_reports.py  finds the problems in a report without codes
    own_topics.py       the compacted topics that hold reports and gaps
"""
