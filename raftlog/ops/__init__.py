"""Runs, watches and repairs clusters. It imports pipelines/ and the folders below it.

Start with local/up/up.py for `raftlog up`, or with doctor/ for what can go wrong.
Each package imports only from those below it in this list.

console/      the web console
chaos/        chaos runs with real processes: scenarios, faults, and checks of the history
doctor/       finds what is wrong with a cluster or a data directory
apply/        makes a cluster's topics, users, rights and quotas equal to a file
restore/      builds a new cluster from an archive
local/        prepares and runs nodes on this machine; up/ is `raftlog up`
datadir/      reads and repairs a node's files: dump, migration, quorum recovery
"""
