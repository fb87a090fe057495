"""Divides the disk margin among the writers that may use it.

The rule: a write must leave a part of the margin free, and the part is smaller the more the cluster
depends on the write. So new state can't stop existing groups, and no state can stop a deletion or a
start. The logs of state drop their outdated records early, so only live state reaches a limit.
"""

from __future__ import annotations

import enum
from typing import Final

from raftlog.base.config.node import Settings

MARGINS_PER_DISK: Final = 10  # A small disk has a smaller margin.


class Need(enum.Enum):
    """Why a write needs room. The value is the part of the margin that it must leave free."""

    # It stays after a compaction: a new group, transactional id, transaction or partition.
    NEW = 1 / 2
    CHANGE = 1 / 4  # It replaces older state, as the commit of an offset does.
    # A follower copies state. The leader has taken it already, and a deletion may come after it.
    COPY = 1 / 8
    # It ends or deletes something. Each such write has needed an earlier one with another need.
    END = 0.0


def margin_bytes_of(settings: Settings, total_bytes: int) -> int:
    """Return the free space below which a disk of this size counts as full."""
    return min(settings.log_dir_min_free_bytes, total_bytes // MARGINS_PER_DISK)


def has_room(need: Need, *, free_bytes: int, margin_bytes: int) -> bool:
    """True if a write with this need may leave only `free_bytes`."""
    return need is Need.END or not margin_bytes or free_bytes >= need.value * margin_bytes
