"""Runs nodes as a service or in a container. Start with systemd_unit.py.

systemd_unit.py     generates the systemd unit of a node, a machine, `raftlog up`, or jobs
machine_run.py      runs all brokers of a machine as one service
service_options.py  checks the options of `raftlog start` that services use
"""
