"""Chaos runs: real clients use a real cluster with faults, and their history is checked.

Start with run.py, one run from start to verdict.

options.py                 the options of a run                 scenario.py, scenarios/     its steps, as data
faults.py, moves.py        carry out the steps                  watch.py                    asks for the state of the cluster
cluster.py                 the nodes and their disks            links.py, namespaces.py     the links between nodes: proxies, or namespaces
fleet.py                   starts and stops the clients         client_process.py           the entry point of each client
client_base.py             what the clients share               librdkafka_*, aiokafka_*    the clients
history.py, timeline.py    record what happened                 history_file.py, checking/  find anomalies in a history
corruption.py              damages committed records
report.py                  the report in HTML
"""
