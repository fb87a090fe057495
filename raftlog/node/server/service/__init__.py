"""A node under a service manager, or in a container. Start reading in `managed.py`.

managed.py     starts the node, and reports its state to systemd and to the probes
health.py      serves the probes /alive and /ready
volumes.py     decides whether a node without a settings file may prepare an empty volume
asking.py      how a node with an empty volume queries the controllers
answering.py   how it answers the same queries of other nodes while it waits
"""
