"""Reads segments, indexes, snapshots and checkpoints for `raftlog log dump`.

The node may be running, and may be one of Kafka's. Large files are read in pieces.
"""

from __future__ import annotations

import enum
import json
import os
import struct
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, BinaryIO, Final

from msgspec import Struct

from raftlog.base.errors import (
    CorruptMessage,
    MessageTooLarge,
    RaftlogError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    METADATA_TOPIC,
    REMOTE_METADATA_TOPIC,
    TopicName,
    format_uuid,
)
from raftlog.base.protocol.batches import BatchHeader, Compression, Record, verify
from raftlog.base.protocol.control_records import ControlType, control_type_of, coordinator_epoch_of
from raftlog.base.slices import at_once
from raftlog.base.system.files import absolute_path, native_path, open_file
from raftlog.node.core.archive import records as remote_records
from raftlog.node.core.archive.segments import SegmentState
from raftlog.node.core.coordinators.tenants import TENANTS
from raftlog.node.core.log.checkpoint_text import parse_checkpoint
from raftlog.node.core.log.placeholders import Placeholder, stands_for_damage
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.core.metadata import records as metadata_records
from raftlog.node.storage.damage.ranges import DAMAGE_FILE, DAMAGED_SUFFIX
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.producer_snapshots import SNAPSHOT_SUFFIX
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    CLEANED,
    DELETED,
    INDEX_SUFFIX,
    LAST_DELETED,
    LOG_SUFFIX,
    REPLACED,
    SWAP,
    TIME_INDEX_SUFFIX,
)
from raftlog.node.storage.side_files import checked_json
from raftlog.node.storage.side_files.checkpoints import FIRST_SEGMENTS, TOPIC_IDS
from raftlog.ops.datadir.unpacking import UNPACKED_MIB_MAX, unpack

type Entry = dict[str, Any]
"""One entry of a file.

Its `type` is batch, record, index, timeindex, aborted (transaction), producer, checkpoint, property
or damage.

A batch that is too large to unpack is followed by an entry of type `skipped`, which has the same
fields as one of type `damage`.
"""

# The types of entries that are errors, and the word for each.
UNREAD: Final = {"damage": "damaged", "skipped": "skipped"}
ENTRIES_BYTES: Final = 1 << 16  # The part of an index that is read at a time.
CHECKPOINT_SUFFIX: Final = ".checkpoint"
_TEXT_OFFSETS: Final = "-offset-checkpoint"
_TEXT_EPOCHS: Final = "leader-epoch-checkpoint"
_CHECKED_JSON: Final = (DAMAGE_FILE, "raftlog-scrub.json")
_TEXT_BYTES_MAX: Final = 1 << 26


class UnknownFile(RaftlogError):
    """The name of the file is not one that this module can read."""


class Decoder(enum.Enum):
    """The topic whose record format is used to decode a file."""

    AUTOMATIC = "by the directory's name"
    METADATA = METADATA_TOPIC
    OFFSETS = GROUP_METADATA_TOPIC
    NONE = ""


class Choice(Struct, frozen=True, kw_only=True):
    """Which entries of a log file to return. `from_offset` is inclusive."""

    records: bool = True
    decoder: Decoder = Decoder.AUTOMATIC
    from_offset: int = 0
    count_max: int | None = None
    batch_mib_max: int = UNPACKED_MIB_MAX


class _AnyObject(Struct):
    """Matches any JSON object."""


def files_at(paths: Iterable[str]) -> list[str]:
    """Return the files that these paths mean: a directory stands for its segments.

    Raises StorageError.
    """
    found: list[str] = []
    for path in paths:
        is_directory = os.path.isdir(native_path(path))
        segments = set_aside_logs.segments_in(OsFiles(), path) if is_directory else []
        found += segments or [path]
    return found


def dump(path: str, choice: Choice) -> Iterator[Entry]:
    """Yield the entries of a file.

    A damaged part is an entry of type `damage`. Raises UnknownFile, OSError.
    """
    entries = _entries(path, choice)
    return entries if choice.count_max is None else _limited(entries, choice.count_max)


def _limited(entries: Iterator[Entry], count: int) -> Iterator[Entry]:
    """Stop after `count` entries. Entries for damaged or skipped parts do not count."""
    while count > 0:
        entry = next(entries, None)
        if entry is None:
            return
        yield entry
        count -= entry["type"] not in UNREAD


def _damage(*, position: int, size: int, problem: str) -> Entry:
    return {"type": "damage", "position": position, "size": size, "problem": problem}


def _entries(path: str, choice: Choice) -> Iterator[Entry]:
    """Choose the reader for a file by its name. Raises UnknownFile."""
    name = os.path.basename(path)
    if name.endswith(DAMAGED_SUFFIX):
        name = name.removesuffix(DAMAGED_SUFFIX).rpartition(".")[0]  # Without the time.
    for stage in (CLEANED, SWAP, REPLACED, LAST_DELETED, DELETED):
        name = name.removesuffix(stage)
    base, suffix = os.path.splitext(name)

    if suffix in (LOG_SUFFIX, CHECKPOINT_SUFFIX):
        topic = _topic_of(path, choice.decoder, is_snapshot=suffix == CHECKPOINT_SUFFIX)
        return _dump_log(path, choice, topic)
    if base.isdigit() and suffix == INDEX_SUFFIX:
        return _dump_fixed(path, struct.Struct(">ii"), partial(_index_entry, base))
    if base.isdigit() and suffix == TIME_INDEX_SUFFIX:
        return _dump_fixed(path, struct.Struct(">qi"), partial(_time_index_entry, base))
    if base.isdigit() and suffix == ABORTED_INDEX_SUFFIX:
        return _dump_fixed(path, struct.Struct(">hqqqq"), _aborted_entry)
    if base.isdigit() and suffix == SNAPSHOT_SUFFIX:
        return _dump_producers(path)
    if name == _TEXT_EPOCHS:
        return _dump_checkpoint(path, ("epoch", "start_offset"))
    if name.endswith(_TEXT_OFFSETS):
        return _dump_checkpoint(path, ("topic", "partition", "offset"))
    if name in (FIRST_SEGMENTS, TOPIC_IDS):
        return _dump_checkpoint(path, ("topic", "partition", "value"))
    if name in _CHECKED_JSON or suffix == CHECKSUMS_SUFFIX:
        return _dump_checked_json(path)
    if name in ("partition.metadata", "meta.properties"):
        return _dump_properties(path, ": " if name == "partition.metadata" else "=")
    if name in ("quorum-state", "raftlog-sync-mark", ".kafka_cleanshutdown") or suffix == ".json":
        return _dump_json(path)
    raise UnknownFile(f"{path} is not a segment, index, snapshot or checkpoint")


def _topic_of(path: str, decoder: Decoder, *, is_snapshot: bool) -> TopicName:
    if decoder is not Decoder.AUTOMATIC:
        return str(decoder.value)
    directory = os.path.basename(os.path.dirname(absolute_path(path)))
    if set_aside_logs.is_aside(directory):
        directory = directory.removeprefix(set_aside_logs.PREFIX).rpartition(".")[0]
    return METADATA_TOPIC if is_snapshot else directory.rpartition("-")[0]


# --- batches --------------------------------------------------------------------------------------


def _dump_log(path: str, choice: Choice, topic: TopicName) -> Iterator[Entry]:
    with open(path, "rb", opener=open_file) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        scan = Scan(0, size_bytes, crc=False)
        while (wanted := scan.wanted()) is not None:
            for position, header, batch in scan.feed(_read_at(file, *wanted)):
                if header.end_offset <= choice.from_offset:
                    continue
                problem = _problem_of(batch)
                yield _batch_entry(position, header, problem)
                if problem is not None:
                    yield _damage(position=position, size=len(batch), problem=problem)
                elif choice.records:
                    yield from _record_entries(header, batch, choice, topic, position)
        if scan.problem is not None:
            left_bytes = size_bytes - scan.position
            yield _damage(position=scan.position, size=left_bytes, problem=scan.problem)


def _read_at(file: BinaryIO, position: int, size_bytes: int) -> bytes:
    file.seek(position)
    return file.read(size_bytes)


def _problem_of(batch: memoryview) -> str | None:
    try:
        verify(batch)
    except (CorruptMessage, UnsupportedForMessageFormat) as error:
        return str(error)
    return None


def _batch_entry(position: int, header: BatchHeader, problem: str | None) -> Entry:
    compression: str | int = header.compression
    if header.compression in list(Compression):
        compression = Compression(header.compression).name.lower()
    entry: Entry = {
        "type": "batch",
        "position": position,
        "size": header.size_bytes,
        "base_offset": header.base_offset,
        "last_offset": header.last_offset,
        "count": header.record_count,
        "leader_epoch": header.leader_epoch,
        "timestamp_type": "LogAppendTime" if header.is_log_append_time else "CreateTime",
        "max_timestamp": header.max_timestamp_ms,
        "compression": compression,
        "crc": header.crc,
        "valid": problem is None,
    }
    if header.producer_id >= 0:
        entry |= {"producer_id": header.producer_id, "producer_epoch": header.producer_epoch}
        entry |= {"base_sequence": header.base_sequence, "last_sequence": header.last_sequence}
    if header.delete_horizon_ms is not None:
        entry["delete_horizon"] = header.delete_horizon_ms
    if stands_for_damage(header):
        entry["placeholder"] = Placeholder(header.base_timestamp_ms).name.lower()
    flags = {"transactional": header.is_transactional, "control": header.is_control}
    return entry | {name: True for name, is_set in flags.items() if is_set}


def _record_entries(
    header: BatchHeader, batch: memoryview, choice: Choice, topic: TopicName, position: int
) -> Iterator[Entry]:
    try:
        for record in unpack(header, batch, mib_max=choice.batch_mib_max):
            if record.offset >= choice.from_offset:
                yield _record_entry(header, record, topic)
    except (CorruptMessage, MessageTooLarge) as error:
        yield {
            "type": "damage" if isinstance(error, CorruptMessage) else "skipped",
            "position": position,
            "size": len(batch),
            "problem": str(error),
        }


def _record_entry(header: BatchHeader, record: Record, topic: TopicName) -> Entry:
    entry: Entry = {"type": "record", "offset": record.offset, "timestamp": record.timestamp_ms}
    entry |= _control(record) if header.is_control else _content(record, topic)
    if record.headers:
        entry["headers"] = [[name, plain(value)] for name, value in record.headers]
    return entry


def _control(record: Record) -> Entry:
    try:
        number = control_type_of(record)
        if number in (ControlType.ABORT, ControlType.COMMIT):
            return {
                "control": ControlType(number).name.lower(),
                "coordinator_epoch": coordinator_epoch_of(record),
            }
    except CorruptMessage as error:
        return {"control": str(error)}
    if number in list(ControlType):
        return {"control": ControlType(number).name.lower().replace("_", " ")}
    return {"control": f"type {number}"}


def _content(record: Record, topic: TopicName) -> Entry:
    """Return the key and the value, decoded if the topic's format is known.

    If decoding fails, they are returned as they are, and the field `undecoded` has the reason.
    """
    undecoded = {"key": plain(record.key), "value": plain(record.value)}
    try:
        if topic == METADATA_TOPIC and record.value is not None:
            decoded = metadata_records.decode(record.value)
            return {"value": {"record": type(decoded).__name__} | plain(decoded)}
        if topic == REMOTE_METADATA_TOPIC and record.value is not None:
            remote = remote_records.decode(record.value)
            state = (
                remote.state
                if isinstance(remote, remote_records.PartitionDeleted)
                else SegmentState(remote.state).name
            )
            return {"value": {"record": type(remote).__name__} | plain(remote) | {"state": state}}
        if topic in TENANTS and record.key is not None:
            found = TENANTS[topic].decode(record.key, record.value)
            if found is not None:
                key, value = found
                if isinstance(key, str):
                    return {"key": key, "value": plain(value)}
                return {"key": {"record": type(key).__name__} | plain(key), "value": plain(value)}
    except (RaftlogError, ValueError, IndexError, struct.error) as error:
        return {**undecoded, "undecoded": str(error) or type(error).__name__}
    return undecoded


def plain(value: Any) -> Any:
    """Convert a value for JSON.

    Bytes are text or, if they are not printable, `0x…`. Ids are written as in Kafka.
    """
    if isinstance(value, bytes):
        try:
            text = value.decode()
        except UnicodeDecodeError:
            return "0x" + value.hex()
        return text if text.isprintable() else "0x" + value.hex()
    if isinstance(value, uuid.UUID):
        return format_uuid(value)
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, Struct):
        return {name: plain(getattr(value, name)) for name in value.__struct_fields__}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return {name: plain(part) for name, part in value._asdict().items()}
    if isinstance(value, Mapping):
        return {str(name): plain(part) for name, part in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(part) for part in value]
    return value


# --- the other files ------------------------------------------------------------------------------


def _index_entry(base_offset: str, fields: tuple[Any, ...]) -> Entry:
    relative_offset, position = fields
    return {"type": "index", "offset": int(base_offset) + relative_offset, "position": position}


def _time_index_entry(base_offset: str, fields: tuple[Any, ...]) -> Entry:
    timestamp_ms, relative_offset = fields
    offset = int(base_offset) + relative_offset
    return {"type": "timeindex", "timestamp": timestamp_ms, "offset": offset}


def _aborted_entry(fields: tuple[Any, ...]) -> Entry:
    _version, *transaction = fields
    return {"type": "aborted"} | AbortedTransaction(*transaction)._asdict()


def _dump_fixed(
    path: str, layout: struct.Struct, entry_of: Callable[[tuple[Any, ...]], Entry]
) -> Iterator[Entry]:
    """Yield entries of a fixed size, up to the zeros that Kafka reserves at the end of an index."""
    size_bytes_max = ENTRIES_BYTES // layout.size * layout.size
    with open(path, "rb", opener=open_file) as file:
        position = 0
        while data := file.read(size_bytes_max):
            whole = len(data) // layout.size * layout.size
            for place, fields in enumerate(layout.iter_unpack(data[:whole])):
                is_first = position == 0 and place == 0
                if not any(fields) and not is_first:
                    return
                yield entry_of(fields)
            position += whole
            if whole < len(data):
                yield _damage(
                    position=position, size=len(data) - whole, problem="an entry is cut off"
                )


def _dump_producers(path: str) -> Iterator[Entry]:
    with open(path, "rb", opener=open_file) as file:
        content = file.read()  # The CRC covers all of it.
    try:
        states = at_once(ProducerStates.from_snapshot(content, end_offset=0, now_ms=0))
    except ValueError as error:
        yield _damage(position=0, size=len(content), problem=str(error))
        return
    for producer_id, state in states.all():
        last = state.batches[-1] if state.batches else None
        transaction_start = -1 if state.transaction_start is None else state.transaction_start
        yield {
            "type": "producer",
            "producer_id": producer_id,
            "producer_epoch": state.epoch,
            "coordinator_epoch": state.coordinator_epoch,
            "last_timestamp": state.last_timestamp_ms,
            "last_sequence": state.last_sequence,
            "last_offset": last.last_offset if last else -1,
            "transaction_start_offset": transaction_start,
        }


def _dump_checkpoint(path: str, names: tuple[str, ...]) -> Iterator[Entry]:
    content = _small(path)
    lines = content.decode(errors="replace").splitlines()
    if len(lines) < 2 or lines[0] != "0" or not lines[1].isdigit():
        yield _damage(position=0, size=len(content), problem="not a checkpoint of version 0")
        return

    _, count_line, *entry_lines = lines
    for line in entry_lines:
        parts = line.split()
        if len(parts) != len(names):
            problem = f"not {len(names)} fields: {line!r}"
            yield _damage(position=content.find(line.encode()), size=len(line), problem=problem)
            continue
        yield {"type": "checkpoint"} | {
            name: int(part) if part.lstrip("-").isdigit() else part
            for name, part in zip(names, parts, strict=True)
        }
    if len(entry_lines) != int(count_line):
        problem = f"there are {len(entry_lines)} lines, but the header says {count_line}"
        yield _damage(position=len(content), size=0, problem=problem)
        return

    # The node's own parser is stricter: it also verifies the checksum.
    try:
        parse_checkpoint(content.decode())
    except ValueError as error:
        yield _damage(position=0, size=len(content), problem=str(error))


def _dump_properties(path: str, separator: str) -> Iterator[Entry]:
    for line in _small(path).decode(errors="replace").splitlines():
        if line.strip() and line.strip()[0] not in "#!":
            name, _, value = line.partition(separator)
            yield {"type": "property", "name": name, "value": value}


def _dump_json(path: str) -> Iterator[Entry]:
    content = _small(path)
    try:
        found = json.loads(content)
        if not isinstance(found, dict):
            raise ValueError("an object is expected")
    except (ValueError, RecursionError) as error:
        yield _damage(position=0, size=len(content), problem=f"not JSON: {error}")
        return
    yield from ({"type": "property", "name": name, "value": value} for name, value in found.items())


def _dump_checked_json(path: str) -> Iterator[Entry]:
    content = _small(path)
    try:
        checked_json.decode(content, _AnyObject)
    except ValueError as error:
        yield _damage(position=0, size=len(content), problem=str(error))
        return
    found = json.loads(content.partition(b"\n")[0])
    yield from ({"type": "property", "name": name, "value": value} for name, value in found.items())


def _small(path: str) -> bytes:
    with open(path, "rb", opener=open_file) as file:
        return file.read(_TEXT_BYTES_MAX)
