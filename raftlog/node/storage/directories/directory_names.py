"""The names in a log directory: partitions, and Kafka's suffixes for logs that are not in use."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import METADATA_TOPIC, TopicPartition
from raftlog.node.storage.side_files import checkpoints

DELETED_SUFFIX: Final = "-delete"
STRAY_SUFFIX: Final = "-stray"
FUTURE_SUFFIX: Final = "-future"  # A log that is being copied from another directory.
FILE_NAME_CHARACTERS_MAX: Final = 255
UNIQUE_CHARACTERS: Final = 32  # The hex digits before an ending.
_PARTITION: Final = r"(?P<topic>[a-zA-Z0-9._-]+)-(?P<partition>\d+)"
_PARTITION_DIRECTORY: Final = re.compile(_PARTITION)
_DELETED_DIRECTORY: Final = re.compile(rf".+\.[0-9a-f]+{DELETED_SUFFIX}")
_FUTURE_DIRECTORY: Final = re.compile(rf"{_PARTITION}\.[0-9a-f]{{32}}{FUTURE_SUFFIX}")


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
        # Cut a long name at its end. With a shortened topic and the whole partition number, a
        # startup would take the log for that of another topic.
        return str(name)[:room]
    partition = f"-{name.partition}"
    return name.topic[: room - len(partition)] + partition


def find_partitions(
    files: Files, directory: str, names: Iterable[str]
) -> tuple[list[TopicPartition], dict[TopicPartition, str]]:
    """Return the partitions among a log directory's names, and the paths of the future logs."""
    found = []
    futures = {}
    for name in names:
        path = f"{directory}/{name}"
        match = None if is_trash(files, directory, name) else _PARTITION_DIRECTORY.fullmatch(name)
        if (
            match is not None
            and match["topic"] != METADATA_TOPIC
            and not _is_plain_file(files, path)
        ):
            found.append(TopicPartition(match["topic"], int(match["partition"])))
        elif future := _FUTURE_DIRECTORY.fullmatch(name):
            futures[TopicPartition(future["topic"], int(future["partition"]))] = path
    return found, futures


def log_paths(files: Files, directory: str) -> list[str]:
    """Return the paths of a log directory's partitions, and of its readable stray logs."""
    names = files.list(directory)
    partitions, _ = find_partitions(files, directory, names)
    paths = [f"{directory}/{name}" for name in partitions]
    for name in names:
        with suppress(StorageError):
            if name.endswith(STRAY_SUFFIX) and files.list(f"{directory}/{name}"):
                paths.append(f"{directory}/{name}")
    return paths


def _is_plain_file(files: Files, path: str) -> bool:
    if files.exists(f"{path}/{checkpoints.PARTITION_METADATA}"):
        return False
    try:
        files.list(path)
    except StorageError:
        return not files.exists(f"{path}/")
    return False
