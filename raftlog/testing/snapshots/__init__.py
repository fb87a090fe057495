"""Saves what a cluster holds (snapshot.py), and puts it into another one (restoring.py).

copying.py reads and writes the records.
"""

from .snapshot import Snapshot as Snapshot
