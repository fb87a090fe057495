"""The cluster's metadata in the archive.

A *state*, below `raftlog/state/`, has the metadata of the whole cluster. A *note*, below
`raftlog/deleted/`, has the metadata of one deleted topic. The object with the highest stamp is the
current one.

Both have the same format. The envelope's content is a zlib stream of length-prefixed items: first
the `Head` as MessagePack, then Kafka's metadata records.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.config.archive import CLAIM_SETTING
from raftlog.base.config.node import KEYS, Settings, key_of
from raftlog.base.config.types import text_of
from raftlog.base.environment import Buffer
from raftlog.base.errors import InvalidTopic, ObjectDamaged, RaftlogError
from raftlog.base.ids import (
    AUTOMATIC_MINIMUM_CONFIG,
    CLAIM_CONFIG_PREFIX,
    METADATA_TOPIC,
    Offset,
    TopicId,
    TopicName,
)
from raftlog.node.core.archive.envelope import seal, unseal
from raftlog.node.core.archive.progress import Progress
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import EMPTY, Topic
from raftlog.node.core.metadata.image import NOTHING, MetadataImage, partition_record
from raftlog.node.core.metadata.replay import Replay

STATES: Final = "raftlog/state/"
DELETED: Final = "raftlog/deleted/"
VERSION: Final = 1
RECORDS_PER_SLICE: Final = 50  # About a millisecond.
INFLATED_BYTES: Final = 2**16  # The amount that is decompressed at a time.
# The largest item is the head of a note, with about 500 bytes for each partition.
ITEM_BYTES_MAX: Final = 64 * 2**20
ITEMS_BYTES_MAX: Final = 2**30  # A partition needs about 150 bytes.

# A state carries the settings that concern records, groups and permissions. It leaves out those
# that concern the machines and the number of replicas.
_CARRIED: Final = re.compile(
    r"(log|offsets?|transaction(al)?|group|share|compression|errors|remote|producer|message"
    r"|unclean|authorizer|super|schema)\..*"
    r"|num\.partitions|auto\.create\..*|delete\.topic\..*|allow\.everyone\..*"
    r"|archive\.(interval|history|exclude|deleted|schemas)\..*"
)
_NOT_CARRIED: Final = re.compile(r"log\.dirs?|.*\.replication\.factor|.*\.min\.isr")

_LENGTH: Final = struct.Struct(">I")
_STAMP: Final = "([0-9]{10})-([0-9]{20})-([0-9]{20})"
_STATE_KEY: Final = re.compile(re.escape(STATES) + _STAMP)
_NOTE_KEY: Final = re.compile(re.escape(DELETED) + _STAMP + "-([0-9a-f]{32})")


class Stamp(NamedTuple):
    """The position of an object in the order of all writes.

    Stamps sort by the owner's generation and link, then by the offset of the metadata log.
    """

    generation: int
    link: int
    offset: Offset

    def __str__(self) -> str:
        return f"{self.generation:010d}-{self.link:020d}-{self.offset:020d}"


class Head(Struct, frozen=True, kw_only=True):
    cluster_id: str
    stamp: Stamp
    written_ms: int
    left_out: tuple[str, ...] = ()  # The names of the dynamic broker configs that are secret.
    # In a state: the writer's settings that a restored cluster needs, except for defaults.
    settings: dict[str, str] = {}
    # In a state: all brokers keep what the restore points in the archive need.
    has_moments: bool = False
    # In a note: a request has deleted the topic. Otherwise it is only missing, and its objects
    # stay.
    is_deleted: bool = False
    # In a note: the brokers' last reports on the topic, which they soon delete.
    progress: tuple[Progress, ...] = ()


class ArchivedState(NamedTuple):
    """The metadata of a cluster, without its controllers and its secret broker configs."""

    head: Head
    image: MetadataImage


class DeletedTopic(NamedTuple):
    """A topic that has left the cluster, as it was last seen.

    It has no partitions if it can't be restored any more.
    """

    head: Head
    topic: Topic
    configs: Mapping[str, str]

    @property
    def key(self) -> str:
        return f"{DELETED}{self.head.stamp}-{self.topic.topic_id.hex}"


def state_key(stamp: Stamp) -> str:
    return f"{STATES}{stamp}"


def state_stamp(key: str) -> Stamp | None:
    match = _STATE_KEY.fullmatch(key)
    return None if match is None else Stamp(*map(int, match.groups()))


def note_topic_id(key: str) -> TopicId | None:
    match = _NOTE_KEY.fullmatch(key)
    if match is None:
        return None
    *_stamp, topic_id = match.groups()
    return UUID(topic_id)


# --- Writing ---


def is_archived(name: str) -> bool:
    """Return True if states have this dynamic broker config.

    As in Kafka, a config with an unknown name is treated as a password, and so is left out.
    """
    if name == AUTOMATIC_MINIMUM_CONFIG:
        return True
    key = key_of(name)
    return key is not None and not key.is_sensitive and name != CLAIM_SETTING


def is_carried(name: str) -> bool:
    """Return True if states have this setting."""
    return (
        name in KEYS
        and is_archived(name)
        and _CARRIED.fullmatch(name) is not None
        and _NOT_CARRIED.fullmatch(name) is None
    )


def carried_settings(settings: Settings) -> dict[str, str]:
    """Return the value for `Head.settings`."""
    values = (
        (name, getattr(settings, key.field), key.default)
        for name, key in KEYS.items()
        if key.field and is_carried(name)
    )
    return {name: text_of(value) or "" for name, value, default in values if value != default}


def encode_state(head: Head, image: MetadataImage) -> Generator[None, None, bytes]:
    """Return the content of a state. Works in slices."""
    names = {
        name
        for node in ("", *map(str, image.brokers))
        for name in image.configs.get((r.RESOURCE_BROKER, node), EMPTY)
    }
    left_out = sorted(
        name
        for name in names
        if not is_archived(name)
        and name != CLAIM_SETTING
        and not name.startswith(CLAIM_CONFIG_PREFIX)
    )
    return _encode(replace(head, left_out=tuple(left_out)), _state_records(image))


def encode_note(note: DeletedTopic) -> Generator[None, None, bytes]:
    """Return the content of a note. Works in slices."""
    return _encode(note.head, _topic_records(note.topic, note.configs))


def _state_records(image: MetadataImage) -> Iterator[r.MetadataRecord]:
    """Yield the records of a state.

    Unlike in a snapshot, topics and configs are not sorted: that would take too long for one slice.
    """
    yield from replace(
        image, controllers=EMPTY, topics=NOTHING, configs=EMPTY, transaction=None
    ).snapshot_records()
    for topic in image.topics.values():
        yield from _topic_records(topic, EMPTY)
    for (kind, resource), values in image.configs.items():
        for name, value in values.items():
            if kind != r.RESOURCE_BROKER or is_archived(name):
                yield r.ConfigRecord(
                    resource_type=kind, resource_name=resource, name=name, value=value
                )


def _topic_records(topic: Topic, configs: Mapping[str, str]) -> Iterator[r.MetadataRecord]:
    yield r.TopicRecord(name=topic.name, topic_id=topic.topic_id)
    for index, partition in topic.partitions.items():
        yield partition_record(topic.topic_id, index, partition)
    for name, value in configs.items():
        yield r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC, resource_name=topic.name, name=name, value=value
        )


def _encode(head: Head, records: Iterable[r.MetadataRecord]) -> Generator[None, None, bytes]:
    deflater = zlib.compressobj(1)
    first = msgspec.msgpack.encode(head)
    content = bytearray(deflater.compress(_LENGTH.pack(len(first)) + first))
    for count, record in enumerate(records, 1):
        item = r.encode(record)
        content += deflater.compress(_LENGTH.pack(len(item)) + item)
        if count % RECORDS_PER_SLICE == 0:
            yield
    return seal(content + deflater.flush(), version=VERSION)


# --- Reading ---


def is_topic_name(name: str) -> bool:
    """Return True if a cluster can have a topic of this name."""
    try:
        check_topic_name(name)
    except InvalidTopic:
        return False
    return name != METADATA_TOPIC


def decode_state(
    key: str, sealed: Buffer, *, only: Callable[[TopicId], bool] | None = None
) -> Generator[None, None, ArchivedState]:
    """Read a state. Works in slices.

    With `only`, the image has nothing but the topics that this function accepts.
    Raises ObjectDamaged, NewerFormat.
    """
    items = _items(unseal(key, sealed, version=VERSION))
    replay = Replay(MetadataImage())
    kept: set[TopicId | TopicName] = set()

    def is_kept(record: r.MetadataRecord) -> bool:
        # The name becomes a part of paths and keys, so it must be checked.
        if isinstance(record, r.TopicRecord) and not is_topic_name(record.name):
            raise ObjectDamaged(f"{record.name!r} is not the name of a topic")
        if only is None:
            return True
        if isinstance(record, r.TopicRecord) and only(record.topic_id):
            kept.update((record.topic_id, record.name))
        if isinstance(record, r.ConfigRecord):
            return record.resource_type == r.RESOURCE_TOPIC and record.resource_name in kept
        return isinstance(record, r.TopicRecord | r.PartitionRecord) and record.topic_id in kept

    try:
        head = msgspec.msgpack.decode(next(items, b""), type=Head)
        # A dropped record is replaced by a no-op, so that it still counts towards the slice.
        skipped = r.NoOpRecord()
        yield from replay.add_in_slices(
            record if is_kept(record) else skipped for record in map(r.decode, items)
        )
    except (msgspec.DecodeError, zlib.error, RecursionError, RaftlogError) as error:
        raise ObjectDamaged(f"{key} in the archive can't be read: {error}") from None
    return ArchivedState(head, replay.image(offset=head.stamp.offset, epoch=0))


def decode_note(key: str, sealed: Buffer) -> Generator[None, None, DeletedTopic]:
    """Read a note. Works in slices. Raises ObjectDamaged, NewerFormat."""
    head, image = yield from decode_state(key, sealed)
    for topic in image.topics.values():
        note = DeletedTopic(head, topic, image.topic_configs(topic.name))
        if note.key == key:
            return note
    raise ObjectDamaged(f"{key} in the archive is damaged: it has the content of another object")


def _items(content: bytes) -> Iterator[bytes]:
    """Yield the items of a zlib stream, with bounded memory. Raises zlib.error."""
    inflater = zlib.decompressobj()
    rest = bytearray()
    size_bytes = 0
    for start in range(0, len(content), INFLATED_BYTES):
        part = content[start : start + INFLATED_BYTES]
        while inflated := inflater.decompress(part, INFLATED_BYTES):
            part = inflater.unconsumed_tail
            rest += inflated
            size_bytes += len(inflated)
            if len(rest) > ITEM_BYTES_MAX or size_bytes > ITEMS_BYTES_MAX:
                raise zlib.error("its content is too large")
            while len(rest) >= _LENGTH.size:
                (item_bytes,) = _LENGTH.unpack_from(rest)
                end = _LENGTH.size + item_bytes
                if len(rest) < end:
                    break
                yield bytes(rest[_LENGTH.size : end])
                del rest[:end]
    if rest or not inflater.eof:
        raise zlib.error("it ends too early")
