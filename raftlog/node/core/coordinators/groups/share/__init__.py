"""Share groups (KIP-932): members share partitions, and finish records one by one.

group.py       one group and its members: start here
heartbeat.py   handles ShareGroupHeartbeat
decisions.py   the steps that decisions are made of, timeouts, and the refusal of classic members
assignor.py    decides which members read which partitions
states.py      tracks which partitions have a state at the share coordinators
records.py     the records in the log
"""
