"""What a command shows and asks.

output.py        tables, JSON, errors and progress: start here
signals.py       Ctrl-C and SIGTERM
markdown.py      shows the pages of the manual
damage_table.py  the table of damaged and repaired offsets
background.py    `up --detach`
chaos_view.py, prepared_node.py    the output of chaos runs and of commands that prepare a node
"""
