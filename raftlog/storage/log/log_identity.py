"""Decides which topic a log belongs to, when it is opened.

A topic can be deleted and created again, so its name proves nothing. Three files name its id:
partition.metadata, the log's leader-epoch-checkpoint, and the directory's recovery points. A wrong
one is overruled by the other two. The last two name no id if Apache Kafka has written them.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from raftlog.errors import StorageError
from raftlog.ids import NO_UUID, TopicId
from raftlog.storage.disk.handles import PartitionDirectory
from raftlog.storage.side_files import checkpoints

logger = logging.getLogger("raftlog.storage.log_identity")  # Operators set its level by this name.


class LogIdentity(NamedTuple):
    """Each id is NO_UUID if it is unknown."""

    topic_id: TopicId
    stated_id: TopicId  # What partition.metadata says.


def identify(directory: PartitionDirectory, *, clean_shutdown: bool, tag: str = "") -> LogIdentity:
    """Read a log's topic id. `tag` is that of its recovery point. Raises StorageError."""
    path = directory.file(checkpoints.PARTITION_METADATA)
    if not directory.files.exists(path):
        return LogIdentity(_id_of_epochs(directory), NO_UUID)
    try:
        content = directory.files.read(path)
    except StorageError:
        copied_id = _id_of_epochs(directory)
        if copied_id == NO_UUID and not clean_shutdown:
            raise  # An error of the disk is not what a crash leaves.
        return LogIdentity(copied_id, NO_UUID)

    try:
        stated_id = checkpoints.parse_partition_metadata(content.decode())
    except ValueError as error:
        copied_id = _id_of_epochs(directory)
        if copied_id == NO_UUID and not clean_shutdown:
            logger.warning(
                "the topic id of a new partition was lost in the crash: %s can't be read: %s",
                path,
                error,
            )
            directory.remove(checkpoints.PARTITION_METADATA)
        return LogIdentity(copied_id, NO_UUID)

    if checkpoints.is_other_topic(tag, stated_id):
        copied_id = _id_of_epochs(directory)
        if checkpoints.tag_of(copied_id) == tag:
            return LogIdentity(copied_id, stated_id)
    return LogIdentity(stated_id, stated_id)


def _id_of_epochs(directory: PartitionDirectory) -> TopicId:
    path = directory.file(checkpoints.LEADER_EPOCHS)
    if not directory.files.exists(path):
        return NO_UUID
    try:
        return checkpoints.read(directory.files, path, checkpoints.topic_id_of_epochs)
    except StorageError:
        return NO_UUID
