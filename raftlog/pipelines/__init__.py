"""Moves and processes records. It imports clients/ and the folders below it.

Start with jobs/runtime/ for what all jobs share, or with tables/api.py for `read` and `write`.
Each package imports only from those below it in this list.

jobs/         sinks, mirrors, captures, queries and HTTP inputs, and their runtime
tables/       topics as Arrow tables: `read`, `write`, SQL and files
workers/      `work`, which runs a function for each record
job_state/    what a cluster stores about its jobs, and which job owns a topic or a group
"""
