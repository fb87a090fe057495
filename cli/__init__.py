"""The `raftlog` command, installed as the package raftlog_cli.

It parses arguments and prints results. The package raftlog does the work.

main.py            the entry point, and the modules of each command: start here
__main__.py        what must happen before main.py is imported
commands/          the commands
terminal/          tables, JSON, questions, progress and signals

command.py         turns a function into a command
work.py            runs the work of a job as a plain command
common_options.py  the options of all commands, such as --bootstrap-server and --json
options.py         the options and arguments of several commands
numbers.py         parses numeric options
paths.py           expands `~` and patterns in paths, and refuses an option as a path
hints.py           names our option for one of kcat, rpk or Kafka's tools
completion.py      tab completion with names from the cluster
outcomes.py        prints the results of changes of which some may fail
hidden.py          says that a list may be empty only because of the user's rights
exits.py           the exit statuses
config_changes.py  shared by the commands that change configs
overtaking.py      shared by the commands that can break the order of workers
moves.py           shared by the commands that move partitions
"""
