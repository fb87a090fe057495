"""The small text files of a log directory, in Kafka's formats.

Each `parse` function raises ValueError. `read` turns that into a StorageError that names the path.

A checkpoint is valid only for the topic id that it was written for, because the topic may have
been deleted and created again since. So each offset is followed by a *tag*: a part of the topic id,
encoded as white space. The leader epochs carry the whole id. Files from Apache Kafka or an earlier
release have no tags, and are valid for any id.
"""

from __future__ import annotations

import asyncio
import json
import logging
import uuid
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import lru_cache
from itertools import repeat
from types import MappingProxyType
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer, Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import (
    NO_BROKER_EPOCH,
    NO_UUID,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
    TopicId,
    TopicPartition,
    format_uuid,
    parse_uuid,
)
from raftlog.base.text.properties import parse_properties
from raftlog.node.core.log.checkpoint_text import (
    as_white_space,
    entry_lines,
    format_lines,
    from_white_space,
    tags_in,
    with_checksum,
)
from raftlog.node.core.log.epochs import EpochCache

RECOVERY_POINTS: Final = "recovery-point-offset-checkpoint"
HIGH_WATERMARKS: Final = "replication-offset-checkpoint"
LOG_STARTS: Final = "log-start-offset-checkpoint"
CLEANED_OFFSETS: Final = "cleaner-offset-checkpoint"
# Only raftlog has this file. It has the base offset of each log's first segment, times the factor.
# Earlier releases add a number of segments, which is ignored.
FIRST_SEGMENTS: Final = "raftlog-segments-checkpoint"
FIRST_SEGMENT_FACTOR: Final = 1_000_000
# Only raftlog has this file. It repeats the topic id of each `partition.metadata`, as a number.
TOPIC_IDS: Final = "raftlog-topic-ids-checkpoint"
LEADER_EPOCHS: Final = "leader-epoch-checkpoint"
PARTITION_METADATA: Final = "partition.metadata"
META_PROPERTIES: Final = "meta.properties"
CLEAN_SHUTDOWN: Final = ".kafka_cleanshutdown"
LOCK: Final = ".lock"

LOGS_WITHOUT_PAUSE_MAX: Final = 500
TAG_BITS: Final = 32
TOPIC_ID_BITS: Final = 128
TAGS_KEPT_MAX: Final = 50_000
NO_TAGS: Final[Mapping[TopicPartition, str]] = MappingProxyType({})
OF_ANOTHER_TOPIC: Final = "it was written for another topic with the same name"


logger = logging.getLogger(__name__)


class RebuiltFile(NamedTuple):
    """A file that was damaged, and that was built again from the others."""

    path: str
    reason: str


def read[Content](files: Files, path: str, parse: Callable[[str], Content]) -> Content:
    """Return the parsed content of a file. Raises StorageError, which names the path."""
    try:
        return parse(files.read(path).decode())
    except ValueError as error:
        raise StorageError(f"{path} can't be read: {error}") from None


def replace_unsynced(files: Files, path: str, content: Buffer) -> None:
    """Replace a small file that can be rebuilt, without syncing it.

    This is atomic if the process crashes. It is not atomic after a power loss, or if another
    program has the file open.
    """
    # If another program has the file open, overwrite it in place.
    if not files.try_rename(write_temporary(files, path, content), path):
        # In a log's directory, the next start removes the temporary file.
        _write(files, path, content)


def write_temporary(files: Files, path: str, content: Buffer) -> str:
    """Write the next content of `path` to a temporary file beside it, and return that path."""
    temporary = path + ".tmp"
    _write(files, temporary, content)
    return temporary


def _write(files: Files, path: str, content: Buffer) -> None:
    with closing(files.open(path, create=True)) as file:
        # The file may have content, for example from before a crash. Truncate it only then, because
        # ext4 flushes a file when it is closed after a truncation to 0.
        if file.size():
            file.truncate(0)
        file.write_at(0, (content,))


async def pause_if_many(log_count: int) -> None:
    """Let the event loop turn between two passes over many logs.

    Each pass over 10,000 takes about 4 ms.
    """
    if log_count > LOGS_WITHOUT_PAUSE_MAX:
        await asyncio.sleep(0)


def tag_of(topic_id: TopicId) -> str:
    """Return the tag that follows this topic's offsets in a checkpoint. It is empty for NO_UUID."""
    return _tag_of(topic_id.int)


@lru_cache(TAGS_KEPT_MAX)
def _tag_of(number: int) -> str:
    return as_white_space(number, bits=TAG_BITS) if number else ""


def is_other_topic(tag: str, topic_id: TopicId) -> bool:
    """True if the tag belongs to another topic id. False if the tag or the id is unknown."""
    return bool(tag) and tag_of(topic_id) not in (tag, "")


def format_offsets(
    offsets: Mapping[TopicPartition, Offset], tags: Mapping[TopicPartition, str] = NO_TAGS
) -> bytes:
    # The name is (topic, partition). It is read by index for speed: 9,000 logs take 5 ms.
    lines = [f"{name[0]} {name[1]} {offsets[name]}{tags.get(name, '')}" for name in sorted(offsets)]
    return with_checksum(format_lines(lines)).encode()


def format_epochs(entries: Iterable[tuple[LeaderEpoch, Offset]], topic_id: TopicId) -> bytes:
    lines = [f"{epoch} {start_offset}" for epoch, start_offset in entries]
    if lines and topic_id != NO_UUID:
        lines[0] += as_white_space(topic_id.int, bits=TOPIC_ID_BITS)
    return with_checksum(format_lines(lines)).encode()


def topic_id_of_epochs(text: str) -> TopicId:
    """Return the id that a leader-epoch-checkpoint was written for, or NO_UUID."""
    tags = tags_in(entry_lines(text)[:1], bits=TOPIC_ID_BITS)
    return uuid.UUID(int=from_white_space(tags[0])) if tags and tags[0] else NO_UUID


def parse_epochs(text: str, topic_id: TopicId) -> EpochCache:
    epochs = EpochCache.from_text(text)
    if topic_id != NO_UUID and topic_id_of_epochs(text) not in (topic_id, NO_UUID):
        raise ValueError(OF_ANOTHER_TOPIC)
    return epochs


def read_epochs(files: Files, path: str, topic_id: TopicId) -> EpochCache:
    """Return the content of a leader-epoch-checkpoint, which is empty if there is none.

    Raises StorageError.
    """
    if not files.exists(path):
        return EpochCache()
    return read(files, path, lambda text: parse_epochs(text, topic_id))


def parse_offsets(text: str) -> dict[TopicPartition, Offset]:
    return TaggedOffsets.parse(text).offsets


class TaggedOffsets(NamedTuple):
    """The content of a checkpoint of a log directory."""

    offsets: dict[TopicPartition, Offset]
    tags: dict[TopicPartition, str]

    @classmethod
    def parse(cls, text: str) -> TaggedOffsets:
        lines = entry_lines(text)
        fields = text.split()[2:]
        if len(fields) != 3 * len(lines):
            raise ValueError("an entry does not have three fields")
        # Converting whole columns, without TopicPartition's constructor, takes a third of the time.
        pairs = zip(fields[0::3], map(int, fields[1::3]), strict=True)
        names = map(tuple.__new__, repeat(TopicPartition), pairs)
        offsets = dict(zip(names, map(int, fields[2::3]), strict=True))
        tags = tags_in(lines, bits=TAG_BITS)
        is_unique = len(tags) == len(offsets)  # Only a manual edit lists a log twice.
        return cls(offsets, dict(zip(offsets, tags, strict=True)) if is_unique else {})


class OffsetCheckpoints:
    """The files of one log directory that hold an offset for each of its logs.

    The offset of a deleted log must never be applied to a new log with the same name. The tags show
    such an offset at startup, and `forget` removes it before the name is used again.

    Each file is replaced atomically and synced. `write` and `restore` run one at a time, but
    `forget` blocks and may run while one of them waits. `_replace` then writes its file again.
    """

    def __init__(
        self,
        files: Files,
        directory: str,
        *,
        tags: Callable[[], Mapping[TopicPartition, str]] = dict,
        replace: Callable[[str, bytes], Awaitable[None]] | None = None,
    ) -> None:
        """Read nothing yet. `tags` returns the tags of the logs that are open.

        `replace` takes the place of `Files.replace_later`.
        """
        self._files = files
        self._replace_file = replace or (lambda path, content: files.replace_later(path, content))
        self._directory = directory
        self._tags = tags
        # The tags that were read from each checkpoint file. Clear them when the logs are open.
        self.read_tags: dict[str, Mapping[TopicPartition, str]] = {}
        # These files are written again even if their offsets stay the same.
        self._mistagged: set[str] = set()
        self._written: dict[str, dict[TopicPartition, Offset]] = {}  # The content of each file.
        # The files whose last write has not completed, with the logs that it removes from them.
        self._unfinished: dict[str, set[TopicPartition]] = {}
        self._pending: dict[int, dict[TopicPartition, Offset]] = {}  # See `pending`.
        # The offsets that `freeze` keeps, by log and file. Remove a log from here to unfreeze it.
        self.frozen: dict[TopicPartition, dict[str, Offset]] = {}
        self.rebuilt: list[RebuiltFile] = []  # The repair reports them, and empties the list.
        self._writing = asyncio.Lock()  # If one file is written twice, the later write must win.

    def read(self, name: str) -> Mapping[TopicPartition, Offset]:
        """Return the offsets in a file, or none if it is missing or damaged. Raises StorageError.

        A node can start without any of these files, and then writes them again from its logs.
        """
        path = f"{self._directory}/{name}"
        if not self._files.exists(path):
            self._written[name] = {}
            return {}
        try:
            self._written[name], self.read_tags[name] = read(self._files, path, TaggedOffsets.parse)
        except StorageError as error:
            logger.warning("a damaged checkpoint is written again: %s", error)
            self.rebuilt.append(RebuiltFile(path, "it can't be read, or differs from its checksum"))
            return {}
        return self._written[name]

    def read_topic_ids(self) -> Mapping[TopicPartition, int]:
        """Return the topic ids of the last clean stop. Raises StorageError.

        A topic may have been created again since then. That is no damage, so neither `restore` nor
        `reject_others` compares this file with the open logs.
        """
        topic_ids = self.read(TOPIC_IDS)
        self._written.pop(TOPIC_IDS, None)
        self.read_tags.pop(TOPIC_IDS, None)
        return topic_ids

    def reject_others(
        self, log: TopicPartition, topic_id: TopicId, *, is_damage: bool = True
    ) -> list[str]:
        """Return the files whose offset for this log was written for another topic id.

        The next write replaces these files. With `is_damage`, they are also reported as rebuilt.
        """
        names = [
            name
            for name, tags in self.read_tags.items()
            if is_other_topic(tags.get(log, ""), topic_id)
        ]
        if is_damage:
            paths = [f"{self._directory}/{name}" for name in names if name not in self._mistagged]
            self.rebuilt += [RebuiltFile(path, OF_ANOTHER_TOPIC) for path in paths]
        self._mistagged.update(names)
        return names

    def retag(self) -> None:
        """Make the next write replace each file, because a log has a new topic id."""
        self._mistagged.update(self._written)

    async def restore(self) -> None:
        """Rewrite each file that differs from what was last written to it. Raises StorageError."""
        for name in list(self._written):
            async with self._writing:
                path = f"{self._directory}/{name}"
                tags = self._tags()
                await pause_if_many(len(tags))
                if name in self._unfinished or self._has(path, self._written[name], tags):
                    continue
                self.rebuilt.append(RebuiltFile(path, "it differs from what this node has written"))
                await self._replace(name, self._written[name])

    def _has(
        self,
        path: str,
        offsets: Mapping[TopicPartition, Offset],
        tags: Mapping[TopicPartition, str],
    ) -> bool:
        """True if the file is readable, and has these offsets and no tag of another topic."""
        if not self._files.exists(path):
            return not offsets
        try:
            if self._files.read(path) == format_offsets(offsets, tags):
                return True
            stored = read(self._files, path, TaggedOffsets.parse)
        except StorageError:
            return False
        is_mistagged = any(
            tag and tags.get(log, "") not in (tag, "") for log, tag in stored.tags.items()
        )
        return stored.offsets == offsets and not is_mistagged

    def freeze(self, log: TopicPartition) -> None:
        """Keep a log's current offsets in the files, whatever later writes contain.

        A restart then finds the log as it would after a crash at this moment.
        """
        self.frozen[log] = {
            name: offsets[log] for name, offsets in self._written.items() if log in offsets
        }

    @contextmanager
    def pending(self, offsets: dict[TopicPartition, Offset]) -> Iterator[None]:
        """Let `forget` also remove logs from these offsets, which wait to be written.

        Otherwise a deleted log's offset would be written with the tag of the new log of its name.
        """
        self._pending[id(offsets)] = offsets
        try:
            yield
        finally:
            del self._pending[id(offsets)]

    async def write(self, name: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        """Replace the content of a file, unless it is up to date. Raises StorageError."""
        async with self._writing:
            if self.frozen:
                frozen = {log: kept[name] for log, kept in self.frozen.items() if name in kept}
                offsets = {**offsets, **frozen}
            is_outdated = name in self._mistagged or name in self._unfinished
            if is_outdated or self._written.get(name) != offsets:
                await self._replace(name, offsets)

    async def _replace(self, name: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        path = f"{self._directory}/{name}"
        # Until the write completes, `forget` must know both versions that may be on disk.
        removed = self._written.get(name, {}).keys() - offsets.keys()
        self._unfinished.setdefault(name, set()).update(removed)
        written = self._written[name] = dict(offsets)
        tags = self._tags()
        self._mistagged.discard(name)
        # `forget` may run during this pause or during the write. The loop below handles both.
        await pause_if_many(len(written))
        await self._replace_file(path, format_offsets(written, tags))
        while written is not self._written[name]:
            # `forget` has removed a log, and the thread may have put it back.
            self._unfinished[name].update(written.keys() - self._written[name].keys())
            written = self._written[name]
            await self._replace_file(path, format_offsets(written, tags))
        del self._unfinished[name]

    def forget(self, topic_partition: TopicPartition, *, known: Container[TopicPartition]) -> None:
        """Remove a deleted log from the files that name it. Blocks. Raises StorageError.

        These files also lose every other log that is neither `known` nor frozen.

        A write is rarely needed: only if the topic was created again before the files were updated.
        The files are synced, so that a crash can't leave a torn one.
        """
        for offsets in self._pending.values():
            offsets.pop(topic_partition, None)
        for name, offsets in self._written.items():
            if topic_partition in offsets or topic_partition in self._unfinished.get(name, ()):
                kept = {
                    log: offset
                    for log, offset in offsets.items()
                    if log in known or log in self.frozen
                }
                self._files.replace(f"{self._directory}/{name}", format_offsets(kept, self._tags()))
                self._written[name] = kept


def format_partition_metadata(topic_id: TopicId) -> bytes:
    return f"version: 0\ntopic_id: {format_uuid(topic_id)}".encode()


def parse_partition_metadata(text: str) -> TopicId:
    pairs = dict(line.split(": ", 1) for line in text.splitlines())
    if pairs.get("version") != "0" or "topic_id" not in pairs:
        raise ValueError("not partition metadata of version 0")
    return parse_uuid(pairs["topic_id"])


def broker_epoch_in(mark: bytes) -> BrokerEpoch:
    """Return the broker epoch in a clean shutdown file, or -1 if it has none, as in Kafka 3."""
    try:
        return int(json.loads(mark)["brokerEpoch"])
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return NO_BROKER_EPOCH


class MetaProperties(NamedTuple):
    """The content of `meta.properties`, version 1: the cluster and node that own a directory."""

    cluster_id: str
    node_id: NodeId
    directory_id: uuid.UUID

    def format(self) -> bytes:
        lines = (
            f"cluster.id={self.cluster_id}",
            f"directory.id={format_uuid(self.directory_id)}",
            f"node.id={self.node_id}",
            "version=1",
        )
        return ("\n".join(lines) + "\n").encode()

    @classmethod
    def parse(cls, text: str) -> MetaProperties:
        pairs = parse_properties(text)
        if pairs.get("version") != "1":
            raise ValueError(f"version {pairs.get('version')} is not supported; 1 is needed")
        try:
            directory_id = parse_uuid(pairs["directory.id"]) if "directory.id" in pairs else NO_UUID
            return cls(pairs["cluster.id"], int(pairs["node.id"]), directory_id)
        except KeyError as missing:
            raise ValueError(f"{missing.args[0]} is missing") from None
