"""Finds Apache Kafka's old message formats v0 and v1, which raftlog's brokers can't read."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.files import native_path, open_file
from raftlog.node.storage.disk.files import OsFile
from raftlog.node.storage.segments.old_formats import file_has_old_format
from raftlog.ops.datadir.stored import Segment, partitions_in

NAMES_MAX: Final = 10
REMEDY: Final = (
    "While Apache Kafka runs, copy the records that you need to a new topic, "
    "and delete the old records or their topic"
)


class OldMessages(NamedTuple):
    """What `raftlog migrate` says about the partitions with old messages."""

    obstacles: list[str]
    notes: list[str]


def old_messages_in(directories: Sequence[str]) -> OldMessages:
    """Check the first message of each segment. Raises OSError, StorageError."""
    in_newest = []
    in_older = []
    for directory in directories:
        for log in partitions_in(Path(directory)):
            if not log.segments:
                continue
            *older, newest = log.segments
            if _is_old(newest):
                in_newest.append(log.name)
            elif any(map(_is_old, older)):
                in_older.append(log.name)

    found = OldMessages([], [])
    if in_newest:
        found.obstacles.append(
            f"the newest segment of {_listed(in_newest)} has the message format v0 or v1, "
            f"so raftlog can't open its log directory. {REMEDY}"
        )
    if in_older:
        found.notes.append(
            f"old segments of {_listed(in_older)} have the message format v0 or v1, which raftlog "
            "can't read. Readers stop there, and a start that has to read one fails its log "
            f"directory. {REMEDY}"
        )
    return found


def _is_old(segment: Segment) -> bool:
    descriptor = open_file(native_path(segment.path), os.O_RDONLY)
    with closing(OsFile(segment.path, descriptor)) as file:
        return file_has_old_format(file)


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more
