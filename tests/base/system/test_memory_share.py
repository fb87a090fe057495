"""The brokers of one machine divide its memory, and that of each cgroup with a limit."""

from __future__ import annotations

import errno
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.system import memory
from raftlog.base.system.memory_share import MemoryShare

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the locks are Linux's")

MIB = 2**20
Start = Callable[[str], MemoryShare]


def write(path: Path, content: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{content}\n")


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a broker in a cgroup, on a machine with 3,000 MiB available."""
    write(tmp_path / "proc/meminfo", f"MemAvailable: {3000 * 1024} kB")
    numbers = itertools.count(1)
    shares = []

    def start(cgroup: str) -> MemoryShare:
        number = next(numbers)
        root = tmp_path / str(number)
        write(root / "proc/self/cgroup", cgroup)
        (root / "proc/meminfo").symlink_to(tmp_path / "proc/meminfo")
        (root / "sys").symlink_to(tmp_path / "sys")
        with mock.patch.object(os, "getpid", lambda: number):
            shares.append(MemoryShare(root))
        return shares[-1]

    yield start
    for share in shares:
        share.close()


def test_brokers_share_the_machine_while_they_run(start: Start) -> None:
    first = start("0::/")
    assert first.size_bytes() == 3000 * MIB
    second, third = start("0::/"), start("0::/")
    assert [each.size_bytes() for each in (first, second, third)] == [1000 * MIB] * 3
    first.close()
    assert second.size_bytes() == 1500 * MIB


@pytest.mark.parametrize(
    ("line", "folder", "name"),
    [
        ("0::", "", "memory.max"),
        ("0::", "", "memory.high"),
        ("4:memory:", "memory", "memory.limit_in_bytes"),
    ],
)
def test_a_limit_is_shared_only_by_the_brokers_below_it(
    start: Start, tmp_path: Path, line: str, folder: str, name: str
) -> None:
    for group, limit_mib in (("own", 256), ("pair", 600)):
        write(tmp_path / "sys/fs/cgroup" / folder / group / name, limit_mib * MIB)
    write(tmp_path / "sys/fs/cgroup/pair/a/memory.max", "max")
    shares = [start(f"{line}/{group}") for group in ("own", "pair/a", "pair/b")]
    assert [each.size_bytes() for each in shares] == [256 * MIB, 300 * MIB, 300 * MIB]


def test_a_limit_that_cannot_be_read_for_a_moment_still_holds(start: Start, tmp_path: Path) -> None:
    write(tmp_path / "sys/fs/cgroup/own/memory.max", 256 * MIB)
    share = start("0::/own")
    with mock.patch.object(Path, "read_bytes", side_effect=OSError(errno.EMFILE, "too many")):
        assert share.size_bytes() == 256 * MIB
    write(tmp_path / "sys/fs/cgroup/own/memory.max", 512 * MIB)
    assert share.size_bytes() == 512 * MIB


def test_the_limit_of_the_address_space_counts(start: Start) -> None:
    with mock.patch.object(memory, "address_space_bytes", lambda: 1024 * MIB):
        assert start("0::/").size_bytes() == 1024 * MIB
