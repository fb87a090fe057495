"""Decides which topic a log belongs to, when the log is opened.

A topic can be deleted and created again, so its name proves nothing. Three files have its id:
partition.metadata, the log's leader-epoch-checkpoint, and the directory's recovery points. The last
one has it as a short tag. If one file is wrong, the other two overrule it. The last two files have
no id if Apache Kafka has written them.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_UUID, TopicId
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.side_files import checkpoints

logger = logging.getLogger(__name__)


class LogIdentity(NamedTuple):
    """The topic id of a log. Each field is NO_UUID if it is unknown."""

    topic_id: TopicId
    stated_id: TopicId  # What partition.metadata says.


def identify(directory: PartitionDirectory, *, clean_shutdown: bool, tag: str = "") -> LogIdentity:
    """Read a log's topic id. Raises StorageError.

    `tag` is the topic tag of the log's entry in the checkpoint of the recovery points.
    """
    path = directory.file(checkpoints.PARTITION_METADATA)
    if not directory.files.exists(path):
        return LogIdentity(_id_of_epochs(directory), NO_UUID)
    try:
        content = directory.files.read(path)
    except StorageError:
        epochs_id = _id_of_epochs(directory)
        if epochs_id == NO_UUID and not clean_shutdown:
            raise  # A crash can't explain a read error.
        return LogIdentity(epochs_id, NO_UUID)

    try:
        stated_id = checkpoints.parse_partition_metadata(content.decode())
    except ValueError as error:
        epochs_id = _id_of_epochs(directory)
        if epochs_id == NO_UUID and not clean_shutdown:
            logger.warning(
                "the topic id of a new partition was lost in the crash: %s can't be read: %s",
                path,
                error,
            )
            directory.remove(checkpoints.PARTITION_METADATA)
        return LogIdentity(epochs_id, NO_UUID)

    # partition.metadata is overruled only if the two other files agree with each other.
    if checkpoints.is_other_topic(tag, stated_id):
        epochs_id = _id_of_epochs(directory)
        if checkpoints.tag_of(epochs_id) == tag:
            return LogIdentity(epochs_id, stated_id)
    return LogIdentity(stated_id, stated_id)


def _id_of_epochs(directory: PartitionDirectory) -> TopicId:
    path = directory.file(checkpoints.LEADER_EPOCHS)
    if not directory.files.exists(path):
        return NO_UUID
    try:
        return checkpoints.read(directory.files, path, checkpoints.topic_id_of_epochs)
    except StorageError:
        return NO_UUID
