"""The methods of `raftlog.Admin`, with one class for each family.

raftlog/api.py joins them. Start with connected.py, then topics.py.

Data:     topics.py, offsets.py (also deletes records), elections.py, configs.py
Clients:  groups.py (with group_results.py and group_lag.py), transactions.py
Cluster:  cluster.py, quorum.py, moving.py (its work is done in moves/), archive.py (with
          archive_losses.py)
Damage:   damage.py (with damage_results.py; its work is done in scrubbing.py and losses.py)
Access:   users.py, acls.py, quotas.py, tokens.py

connected.py  the base class of the families, and `connect`, with which a tool uses only the family
              that it needs
arguments.py  checks the arguments that families share; choosing.py checks those of moves, and
              checked_calls.py flags and callbacks
by_partition.py  the dict of results that have one entry for each partition
queries/      the requests that the families, the doctor and other tools share

A method about one thing raises its error. A method about many things tries all of them. Then it
raises the first error, or passes each error to `on_error` and returns the rest.
"""
