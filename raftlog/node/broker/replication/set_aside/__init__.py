"""Keeps records that may have been committed, when replication would otherwise destroy them.

Start with set_aside.py.

set_aside.py          sets records aside before a truncation or a removal, and expires them
cancelled_moves.py    asks the leader whether it has the records of a cancelled reassignment
moved_logs.py         deletes the set-aside log of a moved replica if the leader has its records
removed_replicas.py   asks the remaining replicas about damage before a removed one is deleted
stray_logs.py         removes the logs that were deleted or moved while the broker was down
"""
