"""`raftlog jobs`.

command.py  the subcommands
tasks.py    gives the keys of a job to the command of its kind
"""
