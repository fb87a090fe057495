"""The names in a log directory: which of them are partitions, and Kafka's endings for logs that are
not in use.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable
from typing import Final

from raftlog.environment import Files
from raftlog.errors import StorageError
from raftlog.ids import METADATA_TOPIC, TopicPartition
from raftlog.storage.side_files import checkpoints

DELETED_SUFFIX: Final = "-delete"
STRAY_SUFFIX: Final = "-stray"
FUTURE_SUFFIX: Final = "-future"  # A log that is being copied from another directory.
FILE_NAME_CHARACTERS_MAX: Final = 255
UNIQUE_CHARACTERS: Final = 32  # The hex digits before an ending.
_PARTITION_DIRECTORY: Final = re.compile(r"([a-zA-Z0-9._-]+)-(\d+)")
_DELETED_DIRECTORY: Final = re.compile(rf".+\.[0-9a-f]+{DELETED_SUFFIX}")
_FUTURE_DIRECTORY: Final = re.compile(rf"([a-zA-Z0-9._-]+)-(\d+)\.[0-9a-f]{{32}}{FUTURE_SUFFIX}")


def is_trash(files: Files, directory: str, name: str) -> bool:
    """True for the trash of a Linux desktop, such as .Trash-1000.

    A partition of the topic .Trash has the same name, and segments.
    """
    try:
        return name.startswith(".Trash-") and not any(
            file.endswith((".log", ".metadata")) for file in files.list(f"{directory}/{name}")
        )
    except StorageError:  # It belongs to another user.
        return True


def is_deleted(name: str) -> bool:
    return _DELETED_DIRECTORY.fullmatch(name) is not None


def unused_name(name: TopicPartition, unique: uuid.UUID, ending: str) -> str:
    """Return the name for a log that is not in use, with Kafka's ending for its state."""
    return f"{unused_stem(name, ending)}.{unique.hex}{ending}"


def unused_stem(name: TopicPartition, ending: str) -> str:
    """Return the part of `unused_name` before its last dot."""
    room = FILE_NAME_CHARACTERS_MAX - UNIQUE_CHARACTERS - len(f".{ending}")
    if ending == FUTURE_SUFFIX:
        return str(name)[:room]  # With its partition, a start would take it for another topic's.
    partition = f"-{name.partition}"
    return name.topic[: room - len(partition)] + partition


def find_partitions(
    files: Files, directory: str, names: Iterable[str]
) -> tuple[list[TopicPartition], dict[TopicPartition, str]]:
    """Return the partitions among the names in a log directory, and the paths of the future logs."""
    found = []
    futures = {}
    for name in names:
        match = None if is_trash(files, directory, name) else _PARTITION_DIRECTORY.fullmatch(name)
        if (
            match is not None
            and match[1] != METADATA_TOPIC
            and not _is_plain_file(files, f"{directory}/{name}")
        ):
            found.append(TopicPartition(match[1], int(match[2])))
        elif future := _FUTURE_DIRECTORY.fullmatch(name):
            futures[TopicPartition(future[1], int(future[2]))] = f"{directory}/{name}"
    return found, futures


def _is_plain_file(files: Files, path: str) -> bool:
    if files.exists(f"{path}/{checkpoints.PARTITION_METADATA}"):
        return False
    try:
        files.list(path)
    except StorageError:
        return not files.exists(f"{path}/")
    return False
