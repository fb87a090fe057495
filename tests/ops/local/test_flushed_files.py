"""The files of new nodes are on disk when their command ends. No node is started."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from raftlog.ops.local.files.node_files import FOLDER
from raftlog.ops.local.nodes.joining import _provide_security
from raftlog.ops.local.security.protection import Protection
from raftlog.ops.restore.target_directory import RestoreOptions, prepare_nodes

Unflushed = Callable[[Path], list[str]]


@pytest.fixture
def unflushed(monkeypatch: pytest.MonkeyPatch) -> Unflushed:
    """Return a function that names the files in a directory that a power cut could leave empty."""
    sizes: dict[int, int] = {}

    def note(fd: int) -> None:
        found = os.fstat(fd)
        sizes[found.st_ino] = found.st_size

    for module in ("base.system.files", "clients.connection.files", "node.storage.disk.files"):
        monkeypatch.setattr(f"raftlog.{module}.sync_file", note)

    def find(directory: Path) -> list[str]:
        files = {path: path.stat() for path in directory.rglob("*") if path.is_file()}
        assert files
        return [path.name for path, stat in files.items() if sizes.get(stat.st_ino) != stat.st_size]

    return find


def test_a_node_that_joins_a_secure_cluster(tmp_path: Path, unflushed: Unflushed) -> None:
    first = Protection(tmp_path / "first" / FOLDER)
    first.write_client_files(["127.0.0.1:7000"])
    _provide_security(first.admin_config, tmp_path / "new")
    assert unflushed(tmp_path / "new") == []


@pytest.mark.parametrize("voters", [None, "1@north:9093,2@south:9093"])
def test_the_restored_nodes_of_a_secure_cluster(
    tmp_path: Path, unflushed: Unflushed, voters: str | None
) -> None:
    Protection(tmp_path / FOLDER)
    options = RestoreOptions(archive="archive", directory=tmp_path, voters=voters)
    prepare_nodes(options, tmp_path, {}, is_secure=True)
    assert unflushed(tmp_path) == []
