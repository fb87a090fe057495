"""The `raftlog topics` command.

command.py      create, list, describe, delete; it defines the group, so start here
changes.py      alter, add-partitions, delete-records
accept_loss.py  accept-loss
elections.py    elect-leaders
reassign.py     reassign
"""
