"""`raftlog jobs`.

command.py  the subcommands
tasks.py    parses a job's keys as the options of `sink` or `mirror`
"""
