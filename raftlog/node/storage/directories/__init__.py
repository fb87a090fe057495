"""One directory of `log.dirs`, and what a node knows about its logs. Start with directory.py.

directory.py               creates, moves, deletes and closes the logs of a directory
startup.py                 replays its journal, opens its logs, and finds their losses
directory_checkpoints.py   writes its checkpoints in a safe order
directory_names.py         the names of partitions, and of deleted, stray and future logs
new_logs.py                syncs the topic ids of new logs
closing.py                 closes thousands of logs with two syncs of the file system
deferred_renames.py        renames a log's directory later if another program has locked it
set_aside_logs.py          keeps records that a replica would otherwise destroy
producer_expiry.py         forgets idle producers, also across restarts
disk_watch.py              measures the flushes and the stalls of each disk

These files detect logs that have lost records:

removed_logs.py            tells a log that the node has removed from one that has vanished
log_trust.py               remembers how far each log can be trusted in an election
"""
