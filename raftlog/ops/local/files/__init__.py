"""Reads and writes the files that configure nodes. Start with node_files.py.

node_files.py       `server.properties` and `meta.properties` of one node
machine_files.py    the settings and directories of a machine with several brokers
durability.py       makes a new cluster on one machine flush each record
archive_options.py  turns `--archive` into settings, and checks the store
moved_paths.py      corrects absolute paths after a directory was moved or copied
"""
