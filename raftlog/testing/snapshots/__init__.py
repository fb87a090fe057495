"""Snapshots of topics and committed offsets, for tests that begin with prepared data.

snapshot.py    the public class `Snapshot` and its file format; start here
copying.py     reads topics and offsets from any Kafka cluster
restoring.py   writes them into a running test cluster
"""

from .snapshot import Snapshot as Snapshot
