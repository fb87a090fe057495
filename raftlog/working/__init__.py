"""`raftlog.work`: runs a function for each record of a group. Start in api.py.

A job uses an attempt only by running, and a job that waits holds up no other.

api.py          `work`: checks the arguments, and waits for the cluster
group_setup.py  gives the group the settings and the dead-letter topic that it lacks
worker.py       the loop: fetches as many jobs as there are free threads, and reports their ends
fetched_jobs.py turns the answer to a fetch into jobs
locks.py        tracks the locks that the worker holds, and what to tell the brokers about them
handlers.py     calls the user's function in threads
decoding.py     decodes a value for that function
django_connections.py  closes Django's old connections around each call
delays.py       `Retry`, and the switch with which a test skips all waiting
later/          stores the jobs of a queue until their time
ordered/        the worker for `ordered=True`, in a consumer group
"""

import logging

logger = logging.getLogger("raftlog.work")
