"""The runtime of long-running tools, which all kinds of jobs share.

Start with work.py, then runner.py. The rule for positions is in pipelines/job_state/positions.py.

work.py        the interface between a tool and the runtime, and its errors
consent.py     decides whether a person has accepted a loss or a change
exclusions.py  finds an --exclude that is probably misspelt
retries.py     decides when work is tried again, and has the loop that does it
writer.py      writes into topics in transactions, and fences earlier writers
job_file.py    reads jobs.toml
sections.py    parses each section by itself if the file is not valid TOML
redaction.py   removes the secrets of a job from text
processes.py   runs a process for each job of a file
launcher.py    starts such a process, if possible as a fork that shares its libraries
reloading.py   a runner's answer to a reload
query_syntax.py parses the queries of a file before a reload
outcomes.py    tells the runner how the start of a job has ended
runner.py      runs one job in its process: retries its work, and reports
observed.py    collects what an instance reports while it works, waits or is paused
inbox.py       follows the requests to pause, resume and restart
paused.py      reports a paused job, and measures its source
renewal.py     keeps the position of a paused or stopped job from expiring
renaming.py    finds the pause that a job had under another name
plain.py       reports a plain command as a job
absences.py    reports the jobs that can't start to the cluster of their runner
relay.py       reports there the jobs that have another cluster, or can't reach theirs
background.py  keeps those reports from printing, and from delaying the end
standby.py     chooses the active one among the instances of a job
health.py      decides the state of a job from what its work reports
failures.py    finds the problem code of an exception
throttles.py   finds the quota that holds up a job
credentials.py passes rotated passwords to the clients of a job
rights.py      finds the rights that a job lacks
logged.py      puts the warnings of a job's log into its reports
gap_memory.py  keeps the gaps of a job in its reports until they are repaired or dismissed
dismissing.py  dismisses the open bad records and gaps of a job
removal.py     removes a job from the cluster
"""
