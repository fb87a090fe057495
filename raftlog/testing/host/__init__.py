"""Runs a cluster inside a foreign process, beside whatever the test does with threads, forks and
sockets.

loops.py, threads.py               the event loop of the cluster, and its thread
running.py                         what other modules of the test kit use of a `Cluster`
ports.py, sockets.py               free ports, and sockets that other test tools do not block
crashable_node.py                          a node that can be killed
forks.py, scratch.py, silence.py   child processes, temporary directories, and no log lines about
                                   the cluster's end
"""
