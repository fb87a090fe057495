"""Connections to any Kafka cluster, for `Admin` and the other tools.

session.py        where the cluster is and how to log in: start here      login.py, properties.py, profiles.py    its settings
brokers.py        sends each request to the broker that can answer it     wire.py       one blocking connection
async_brokers.py  the same for programs with an event loop                lookups.py    the requests that both use
errors.py         the errors of all tools                                 progress.py   how long work reports to its caller
interrupts.py     delays Ctrl-C until a step is complete                  files.py      replaces files safely
pairs.py, time_arguments.py    parse NAME=VALUE, times and durations
default_cluster.py    which cluster is meant if none is named

The blocking client takes its numbers from `raftlog.codes`, and imports `raftlog.protocol` only for
the first request: that import is slow.
"""
