"""Replicas and their log directories: where each replica is, and what happens if it is lost.

Start with missing_logs.py for the checks at startup, or with directory_moves.py for moves.

missing_logs.py            keeps a replica offline if its log is gone
lost_segments.py           marks segments that are missing at startup as damage to repair
directory_moves.py         moves replicas between the log directories of this broker
directory_assignments.py   tells the controller which directory holds each replica
fence_requests.py          tells a controller that does not judge disks about a long hang
full_disk.py               refuses producers before a disk is full
early_compaction.py        keeps the logs of state small while their disk is full
"""
