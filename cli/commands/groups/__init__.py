"""The `raftlog groups` command.

command.py       list, describe and delete groups, and remove members: start here
offsets.py       reset and delete committed offsets
dead_letters.py  retry and dismiss dead letters, and skip a record of ordered workers
"""
