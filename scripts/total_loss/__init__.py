"""The program behind `scripts/chaos-restore`.

A cluster loses all its machines under load, and is restored from its archive.

run.py      one run from start to verdict
clients.py  the load, in a process of its own
compare.py  compares the restored cluster with the clients' history
"""
