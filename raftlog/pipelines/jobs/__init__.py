"""Jobs: the tools that keep running, and commit their position together with their output.

runtime/   what all kinds share; start here
capture/   captures the rows and changes of PostgreSQL tables into topics
mirror/    copies topics from another cluster
http/      writes the bodies of HTTP requests into topics; it has no position
sink/      copies topics into Delta Lake, Iceberg or PostgreSQL
query/     SQL that keeps running
fields/    warns sinks and queries of a field that has stopped arriving
verify/    compares the tables of a sink with their sources in PostgreSQL
missed_events.py  stops sinks and queries if compaction has removed events that they need

The first four work without Arrow. pipelines/job_state/kinds.py declares the kinds.
"""
