"""Lets a cluster run inside a test's process, whatever the test does with threads and sockets.

The modules are independent helpers of `Cluster`.

loops.py            the cluster's event loop
threads.py          real threads, also under gevent and eventlet
running.py          the interface of `Cluster` that the other modules of the test kit use
ports.py            reserves free ports for the nodes
sockets.py          sockets that keep working under pytest-socket
crashable_node.py   `kill -9` and broken disks for a node without its own process
forks.py            releases the cluster's files and sockets in a forked child
scratch.py          temporary directories, and files without fsync
"""
