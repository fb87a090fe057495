"""meta.properties is checked with its copy in the inventory."""

from __future__ import annotations

import asyncio
import errno
import uuid

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import MetaProperties
from raftlog.node.storage.side_files.identity_files import heal_identity, scrub_identity
from raftlog.testing.simulation.memory_files import MemoryFiles

META = MetaProperties("MkU3OEVBNTcwNTJENDM2Qg", 1, uuid.UUID(int=2**127 // 3))
WRITTEN = inventory.Inventory(meta_properties=META.format().decode())


@pytest.fixture
def files() -> MemoryFiles:
    files = MemoryFiles()
    files.replace("/d/meta.properties", META.format())
    files.replace("/d/raftlog-directory.json", inventory.encode(WRITTEN))
    return files


def test_no_flipped_bit_changes_the_identity(files: MemoryFiles) -> None:
    content = META.format()
    for bit in range(8 * len(content)):
        files.replace(
            "/d/meta.properties", (int.from_bytes(content) ^ 1 << bit).to_bytes(len(content))
        )
        heal_identity(files, "/d", node_id=1)
        assert MetaProperties.parse(files.read("/d/meta.properties").decode()) == META, bit


@pytest.mark.parametrize(
    "edited", [META._replace(cluster_id="c2ltdWxhdGVkLWNsdXN0ZQ"), META._replace(node_id=2)]
)
def test_what_the_operator_has_changed_stays(files: MemoryFiles, edited: MetaProperties) -> None:
    files.replace("/d/meta.properties", edited.format())
    assert heal_identity(files, "/d", node_id=edited.node_id) == []


def test_a_scrub_writes_nothing_to_a_bare_mount_point() -> None:
    files = MemoryFiles()
    (damage,) = asyncio.run(scrub_identity(files, "/d", WRITTEN))
    assert not damage.is_repaired
    assert files.list("/d") == []


@pytest.mark.parametrize("number", [errno.EACCES, errno.EMFILE], ids=["EACCES", "EMFILE"])
def test_an_error_of_the_process_is_no_damage(files: MemoryFiles, number: int) -> None:
    def fail(operation: str, path: str) -> None:
        if path.endswith(".json"):
            raise StorageError(f"can't {operation} {path}") from OSError(number, "")

    files.on_operation = fail
    with pytest.raises(StorageError, match="can't read"):
        heal_identity(files, "/d", node_id=1)
    assert files.list("/d") == ["meta.properties", "raftlog-directory.json"]
