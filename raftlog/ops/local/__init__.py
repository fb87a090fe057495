"""Prepares, runs and repairs nodes on this machine.

Start with up/up.py (a whole cluster) or nodes/new_node.py (one node of a cluster on several
machines).

up/              runs a whole cluster, for `raftlog up`, `status` and `down`
nodes/           prepares, replaces, repairs and migrates a single node
service/         runs nodes as a service: the systemd unit, and several brokers on one machine
files/           reads and writes the settings and the `meta.properties` of nodes
security/        creates the certificates, users and client properties of `--secure`
monitoring/      writes the configuration for Prometheus and the dashboard for Grafana
node_reports.py  follows the reports of a child node, and ends one that hangs
ports.py         finds free ports
growth.py        lets a small cluster's replication follow its machines
"""
