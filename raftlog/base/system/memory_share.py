"""Divides the memory of a machine, and of each cgroup with a limit, among the brokers in it.

On Linux, the brokers count each other without a file of their own, so they need no common user,
cluster or directory. Each holds a shared lock on one byte of /proc/meminfo for each pool of memory
that it uses. The kernel removes the locks when the process ends, however it ends.

Brokers in different containers do not see each other's locks. But the machine's pool is the memory
that is still available, so each one's share shrinks as the others use theirs.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftlog.base.system import memory
from raftlog.base.system.locks import count_shared_bytes, share_byte, unlock_bytes

MACHINE: Final = 0  # The number of the machine's pool. That of a cgroup is its inode.
# Each pool has a range of bytes, in which each process locks the byte of its id.
POOL_BITS: Final = 30
PROCESS_BITS: Final = 32
SHARERS_MAX: Final = 64  # Counting takes two system calls for each.


class MemoryShare:
    """This process's part of the memory. The process counts for others from the start."""

    def __init__(self, root: Path = Path("/")) -> None:
        """The files of Linux are below `root`."""
        self._root = root
        self._fd: int | None = None
        self._joined: set[int] = set()
        self._size_bytes: int | None = None
        with suppress(OSError):
            self._fd = os.open(root / "proc/meminfo", os.O_RDONLY)
        self.size_bytes()

    def size_bytes(self) -> int | None:
        """Return the share as it is now, or None if the system does not tell its memory.

        If the limits can't be read, as without a free descriptor, return the last result.
        """
        with suppress(OSError):
            self._size_bytes = self._measure()
        return self._size_bytes

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _measure(self) -> int | None:
        machine_bytes = memory.machine_available_bytes(self._root)
        if machine_bytes is None:
            return None
        pools = {MACHINE: machine_bytes}
        for limit in memory.cgroup_limits(self._root):
            pool = limit.folder.stat().st_ino % (2**POOL_BITS - 1) + 1
            pools[pool] = min(limit.size_bytes, pools.get(pool, limit.size_bytes))
        counts = self._count_sharers(set(pools))
        shares = [size_bytes // counts.get(pool, 1) for pool, size_bytes in pools.items()]
        return min(*shares, memory.address_space_bytes())

    def _count_sharers(self, pools: set[int]) -> dict[int, int]:
        """Join these pools, and return the number of processes in each, if the system tells it."""
        if self._fd is None:
            return {}
        counts = {}
        with suppress(OSError):  # Some sandboxes lack these locks.
            if pools != self._joined:  # A process can be moved into another cgroup.
                unlock_bytes(self._fd)
                for pool in pools:
                    share_byte(self._fd, (pool << PROCESS_BITS) + os.getpid())
                self._joined = pools
            for pool in pools:
                offsets = range(pool << PROCESS_BITS, (pool + 1) << PROCESS_BITS)
                counts[pool] = 1 + count_shared_bytes(self._fd, offsets, count_max=SHARERS_MAX)
        return counts
