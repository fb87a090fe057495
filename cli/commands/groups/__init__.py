"""The `raftlog groups` command: command.py lists, describes and deletes groups and removes members;
offsets.py changes their offsets.
"""
