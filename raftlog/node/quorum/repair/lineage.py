"""Tells a recovered metadata log from the former log, and keeps a copy of the former one.

A recovered log begins with a snapshot far beyond all earlier offsets. So each offset encodes two
numbers. The generation counts the recoveries of the quorum. The lineage combines the generation
with the id of the node on which the quorum was recovered.

No offset is used twice, and therefore no broker epoch is used twice.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import Files
from raftlog.base.ids import NodeId, Offset
from raftlog.node.quorum.repair import kept_files
from raftlog.node.storage.side_files.file_damage import read_content

# Enough for 100 records a second, for three years. Clusters write far fewer.
LINEAGE_OFFSETS: Final = 10**10
LINEAGES: Final = 100  # The number of lineages in one generation.
COPY_PREFIX: Final = "before-recovery-"


def lineage_of(offset: Offset) -> int:
    return offset // LINEAGE_OFFSETS if generation_of(offset) else 0


def generation_of(offset: Offset) -> int:
    return offset // (LINEAGE_OFFSETS * LINEAGES)


def next_lineage_offset(offset: Offset, node_id: NodeId) -> Offset:
    """Return the start offset after a recovery on this node, for a log that ends at `offset`."""
    return ((generation_of(offset) + 1) * LINEAGES + node_id % LINEAGES) * LINEAGE_OFFSETS


def copy_path(directory: str, end_offset: Offset) -> str:
    """Return where the copy of a log is kept.

    It is inside the log's directory, because Kafka refuses unknown directories beside it.
    """
    return f"{directory}/{COPY_PREFIX}{end_offset}"


def keep_copy(files: Files, directory: str, end_offset: Offset) -> str:
    """Copy the files of a metadata log, and return where.

    It can be repeated after a failure. Raises StorageError.
    """
    target = copy_path(directory, end_offset)
    files.make_directory(target)
    copy_files(files, directory, target)
    files.sync_directory(directory)
    return target


def copy_files(files: Files, source: str, target: str) -> None:
    """Copy the files of a log. Blocks that the disk can't read become zeros."""
    for name in file_names(files, source):
        files.replace(f"{target}/{name}", read_content(files, f"{source}/{name}").data)


def file_names(files: Files, directory: str) -> list[str]:
    """Return the names in the directory of a log, without the folders that keep former files."""
    return [
        name
        for name in files.list(directory)
        if not name.startswith((COPY_PREFIX, kept_files.PREFIX))
    ]
