"""The `raftlog` command, installed as the package raftlog_cli.

It parses and prints; the package raftlog does the work.

main.py       the entry point, and the module of each command: start here
commands/     the commands
terminal/     tables, JSON, questions, progress and signals

command.py, common_options.py, options.py   declare a command and its options
numbers.py, paths.py, completion.py         parse numbers and paths; complete names from a cluster
outcomes.py, exits.py                       print the results of several changes; the exit statuses
config_changes.py, moves.py                 what several commands share for configs and for moving
                                            partitions
"""
