"""`raftlog.work`: runs a function for each record of a group. Start in api.py.

Here a job is one record to process, not a sink or a mirror as in pipelines/jobs/. An attempt counts
only if the job has run, and a waiting job does not block the others.

api.py          `work` and `awork`: checks the arguments, and waits for the cluster
caller.py       lets `awork` wait for its worker, and stop it
stopping.py     passes SIGTERM and Ctrl-C on to the worker, and to the event `stop`
group_setup.py  gives the group the settings and the dead-letter topic that it lacks
worker.py       the loop: fetches jobs for the free threads, and reports their results
extra_jobs.py   decides how many more jobs to fetch while they are quick
fetched_jobs.py turns the answer to a fetch into jobs
locks.py        tracks the locks that the worker holds, and what to tell the brokers about them
claims.py       keeps those locks through a restart of a broker, or a change of leader
handlers.py     calls the user's function, in a thread or as a task
job_threads.py  the threads for those calls
spans.py        continues the producer's OpenTelemetry trace in each call
decoding.py     decodes a value for the user's function
computed_fields.py     lets a pydantic model read the computed fields that it has written
lasting_errors.py      shows a test the error of a handler that keeps failing
django_connections.py  closes Django's old connections around each call
delays.py       the backoff of failed queue jobs, `Retry`, and how a test skips waiting
skipped_waits.py       runs delayed jobs in the order of their times if a test skips waiting
redaction.py           keeps the secrets in errors out of the log and of traces
retention_log.py       logs that retention can delete waiting jobs, or has deleted some
later/          stores the delayed jobs of a queue until they are due
ordered/        the worker for `ordered=True`, in a consumer group
"""

import logging

from .redaction import redact_event

logger = logging.getLogger("raftlog.work")
logger.addFilter(redact_event)
