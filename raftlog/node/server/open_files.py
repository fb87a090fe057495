"""Divides the limit of open files of a node's process between its files and its connections."""

from __future__ import annotations

from typing import Final

from raftlog.base.system import descriptors
from raftlog.node.network.connection_budget import ConnectionBudget
from raftlog.node.storage.disk.file_ranges import pins_max
from raftlog.node.storage.disk.handles import open_files_max
from raftlog.node.storage.disk.spare_descriptors import SPARE

# One in this many descriptors, and at least OTHERS_MIN, is reserved for the metadata log, syncs in
# threads, the spare descriptors, and outgoing connections.
OTHERS_SHARE: Final = 8
OTHERS_MIN: Final = 64
CONNECTIONS_MIN: Final = 16


def reserve_descriptors() -> ConnectionBudget:
    """Open the spare descriptors, and return the connection budget of the listeners.

    Call this after the limit of open files has been raised.
    """
    limit = descriptors.limit()
    SPARE.hold()
    reserved = open_files_max() + pins_max() + max(limit // OTHERS_SHARE, OTHERS_MIN)
    return ConnectionBudget(max(limit - reserved, CONNECTIONS_MIN))
