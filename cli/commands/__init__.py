"""The commands. Each has a file or a folder with its name, except those in these folders:

local/     the commands that work on this machine's files and processes, such as `up` and `restore`
records/   `produce`, `consume`, `sql` and `sink`
security/  `users`, `tokens`, `acls` and `quotas`

A module has either a function `register`, for a single command, or a Typer `app`, for a group of
subcommands. COMMANDS in ../main.py lists the modules. offsets.py is a short example to start with.

The docstring of a command's function is its `--help`, and its section in the manual. Slow imports
are inside the functions, so that commands start quickly.
"""
