"""The small text files of a data directory, in Kafka's formats.

Each `parse` raises ValueError; `read` names the path in a StorageError.
"""

from __future__ import annotations

import asyncio
import json
import logging
import uuid
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final, NamedTuple, TypeVar

from raftlog.core.log.checkpoint_text import format_checkpoint, format_lines, parse_checkpoint, with_checksum
from raftlog.core.log.epochs import EpochCache
from raftlog.environment import Buffer, Files
from raftlog.errors import StorageError
from raftlog.ids import NO_BROKER_EPOCH, NO_UUID, BrokerEpoch, LeaderEpoch, NodeId, Offset, TopicId, TopicPartition, format_uuid, parse_uuid
from raftlog.text.properties import parse_properties

RECOVERY_POINTS: Final = "recovery-point-offset-checkpoint"
HIGH_WATERMARKS: Final = "replication-offset-checkpoint"
LOG_STARTS: Final = "log-start-offset-checkpoint"
CLEANED_OFFSETS: Final = "cleaner-offset-checkpoint"
SEGMENT_COUNTS: Final = "raftlog-segments-checkpoint"  # Ours, in the same format: see segment_counts.py.
TOPIC_IDS: Final = "raftlog-topic-ids-checkpoint"  # Ours, too: a copy of each partition.metadata, as a number.
LEADER_EPOCHS: Final = "leader-epoch-checkpoint"
PARTITION_METADATA: Final = "partition.metadata"
META_PROPERTIES: Final = "meta.properties"
CLEAN_SHUTDOWN: Final = ".kafka_cleanshutdown"
LOCK: Final = ".lock"

LOGS_WITHOUT_PAUSE_MAX: Final = 500

Content = TypeVar("Content")

logger = logging.getLogger(__name__)


class RebuiltFile(NamedTuple):
    """A file that was damaged, and that was built again from the others."""

    path: str
    reason: str


def read(files: Files, path: str, parse: Callable[[str], Content]) -> Content:
    """Return the parsed content of a file. Raises StorageError, which names the path."""
    try:
        return parse(files.read(path).decode())
    except ValueError as error:
        raise StorageError(f"{path} can't be read: {error}") from None


def replace_unsynced(files: Files, path: str, content: Buffer) -> None:
    """Replace a small file that can be rebuilt. This is atomic if the process crashes, but not after a power loss or if a file is held."""
    if not files.try_rename(write_temporary(files, path, content), path):
        _write(files, path, content)  # In a log's directory, the next start removes the temporary file.


def write_temporary(files: Files, path: str, content: Buffer) -> str:
    """Write what is to replace `path` beside it, and return where."""
    temporary = path + ".tmp"
    _write(files, temporary, content)
    return temporary


def _write(files: Files, path: str, content: Buffer) -> None:
    file = files.open(path, create=True)
    try:
        if file.size():  # Left over from a crash. ext4 writes a file to disk when it is closed after a truncation to 0.
            file.truncate(0)
        file.write_at(0, (content,))
    finally:
        file.close()


async def pause_if_many(log_count: int) -> None:
    """Let the event loop turn between two passes over many logs. Each pass over 10,000 takes about 4 ms."""
    if log_count > LOGS_WITHOUT_PAUSE_MAX:
        await asyncio.sleep(0)


def format_offsets(offsets: Mapping[TopicPartition, Offset]) -> bytes:
    lines = [f"{name[0]} {name[1]} {offsets[name]}" for name in sorted(offsets)]  # 9,000 logs: 4 ms.
    return with_checksum(format_lines(lines)).encode()


def format_epochs(entries: Iterable[tuple[LeaderEpoch, Offset]]) -> bytes:
    return with_checksum(format_checkpoint(entries)).encode()


def read_epochs(files: Files, path: str) -> EpochCache:
    """Return the content of a leader-epoch-checkpoint, which is empty if there is none. Raises StorageError."""
    return read(files, path, EpochCache.from_text) if files.exists(path) else EpochCache()


def parse_offsets(text: str) -> dict[TopicPartition, Offset]:
    return {TopicPartition(topic, int(partition)): int(offset) for topic, partition, offset in parse_checkpoint(text)}


class OffsetCheckpoints:
    """The files of one log directory that hold an offset for each of its logs."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._written: dict[str, dict[TopicPartition, Offset]] = {}  # The content of each file.
        self.frozen: dict[TopicPartition, dict[str, Offset]] = {}  # See `freeze`. Remove a log from here to end that.
        self.rebuilt: list[RebuiltFile] = []  # The repair reports them, and empties the list.
        self._writing = asyncio.Lock()  # If one file is written twice, the later write must win.

    def read(self, name: str) -> Mapping[TopicPartition, Offset]:
        """Return the content of a file. It is empty if the file does not exist or is damaged. Raises StorageError.

        A node can start without each of these files, and then writes them again from its logs.
        """
        path = f"{self._directory}/{name}"
        if not self._files.exists(path):
            self._written[name] = {}
            return {}
        try:
            self._written[name] = read(self._files, path, parse_offsets)
        except StorageError as error:
            logger.warning("a damaged checkpoint is written again: %s", error)
            self.rebuilt.append(RebuiltFile(path, "it can't be read, or differs from its checksum"))
            return {}
        return self._written[name]

    async def restore(self) -> None:
        """Write the files again that do not have what was last written to them. Raises StorageError."""
        for name in list(self._written):
            async with self._writing:
                path = f"{self._directory}/{name}"
                await pause_if_many(len(self._written.get(name, ())))
                if name not in self._written or self._has(path, self._written[name]):
                    continue
                self.rebuilt.append(RebuiltFile(path, "it differs from what this node has written"))
                await self._replace(name, self._written[name])

    def _has(self, path: str, offsets: Mapping[TopicPartition, Offset]) -> bool:
        if not self._files.exists(path):
            return not offsets
        try:
            return self._files.read(path) == format_offsets(offsets) or read(self._files, path, parse_offsets) == offsets
        except StorageError:
            return False

    def freeze(self, log: TopicPartition) -> None:
        """Keep the offsets that the files have for a log, whatever is written later. A start then finds it as after a crash at this moment."""
        self.frozen[log] = {name: offsets[log] for name, offsets in self._written.items() if log in offsets}

    async def write(self, name: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        """Replace the content of a file if it is another. Raises StorageError."""
        async with self._writing:
            if self.frozen:
                offsets = {**offsets, **{log: kept[name] for log, kept in self.frozen.items() if name in kept}}
            if self._written.get(name) != offsets:
                await self._replace(name, offsets)

    async def _replace(self, name: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        path = f"{self._directory}/{name}"
        written = self._written[name] = dict(offsets)  # At once: `forget` must know what may be on disk.
        try:
            await pause_if_many(len(written))  # For `forget`, this is the same as a thread that begins late.
            await self._files.replace_later(path, format_offsets(written))
            if written is not self._written[name]:  # `forget` has removed a log, and the thread may have put it back.
                await self._files.replace_later(path, format_offsets(self._written[name]))
        except BaseException:
            del self._written[name]
            raise

    def forget(self, topic_partition: TopicPartition, *, known: Container[TopicPartition]) -> None:
        """Remove a deleted log, and all others that are not `known` or frozen, from the files that name it. Blocks. Raises StorageError.

        This is rare: the topic came back before the files were written again. They are synced, since a torn one would
        keep the node from starting.
        """
        for name, offsets in self._written.items():
            if topic_partition in offsets:
                kept = {log: offset for log, offset in offsets.items() if log in known or log in self.frozen}
                self._files.replace(f"{self._directory}/{name}", format_offsets(kept))
                self._written[name] = kept


def format_partition_metadata(topic_id: TopicId) -> bytes:
    return f"version: 0\ntopic_id: {format_uuid(topic_id)}".encode()


def parse_partition_metadata(text: str) -> TopicId:
    pairs = dict(line.split(": ", 1) for line in text.splitlines())
    if pairs.get("version") != "0" or "topic_id" not in pairs:
        raise ValueError("not partition metadata of version 0")
    return parse_uuid(pairs["topic_id"])


def broker_epoch_in(mark: bytes) -> BrokerEpoch:
    """Return the broker epoch in the mark of a clean shutdown, -1 if it has none, as in Kafka 3."""
    try:
        return int(json.loads(mark)["brokerEpoch"])
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
        return NO_BROKER_EPOCH


class MetaProperties(NamedTuple):
    """The content of `meta.properties`, version 1: which node of which cluster the directory belongs to."""

    cluster_id: str
    node_id: NodeId
    directory_id: uuid.UUID

    def format(self) -> bytes:
        lines = (f"cluster.id={self.cluster_id}", f"directory.id={format_uuid(self.directory_id)}", f"node.id={self.node_id}", "version=1")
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
