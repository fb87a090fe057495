"""PURE: what a capture remembers, and its records in the topic `_capture.NAME`.

Partition 0 has the state, as the last committed value of each key. It is written in the same
transactions as the events. The values are JSON. Later releases may add fields and keys, and raise
the version only if this one would misunderstand them.

Partition 1 has the requests for snapshots. Each has a table as its key, and a random id.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from raftlog.base.ids import CAPTURE_TOPIC_PREFIX, Offset, TopicName, TopicPartition
from raftlog.clients.records.captured.definitions import (
    ColumnDefinition,
    Cut,
    Definition,
    Erasure,
    Snapshot,
    Status,
    version_for,
)
from raftlog.clients.records.captured.erasure import DAY_MS
from raftlog.clients.records.captured.values import Format
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .options import distinct_topic, usual_topic
from .pgoutput import Lsn, Transaction

VERSION: Final = 1
BATCH_AGE_MS_MAX: Final = 3600_000  # A record's timestamp is a little later than its batch's time.
CUTS_MAX: Final = 30  # For one topic. They only add up if it has a long erasure period, or none.
WARNINGS_MAX: Final = 3  # For one table. They all have the same fix.


class Identity(Struct, frozen=True):
    """Which capture this is, and which database it follows."""

    version: int
    capture_id: str  # A random id that marks its connections in the database.
    prefix: str
    format: Format
    generation: int = 0  # Each process that takes the capture over increments it.
    address: str = ""  # Where the database is, without secrets.
    system_id: str = ""
    timelines: tuple[tuple[int, Lsn], ...] = ()  # Each timeline that has ended, and where.
    publication_oid: int = 0
    publication_xmin: int = 0
    publication_owner_oid: int = 0
    database: str = ""
    server_version: int = 0
    tables: tuple[str, ...] = ()  # The names and patterns of its last start.
    excluded_tables: tuple[str, ...] = ()
    excluded_columns: tuple[str, ...] = ()
    # False for a capture of an earlier release that has not opted in. It writes no definitions,
    # reads no large values, and copies a table again only with a `t`.
    follows_migrations: bool = False
    erases: bool | None = None  # The last choice of --erase. None if an earlier release ran last.


class Position(Struct, frozen=True):
    """How far the WAL is delivered. All LSNs are 0 until the first snapshot begins."""

    lsn: Lsn = 0  # The transactions that committed before this are delivered.
    first_lsn: Lsn = 0  # Where the first snapshot was taken.
    last: Transaction | None = None  # The last transaction that has arrived.
    # The number of its changes that have arrived, if that is not all. It includes those that
    # gave no event, so that it does not depend on the options.
    change_count: int | None = None


class ColumnShape(Struct, frozen=True):
    name: str
    type_oid: int
    xmin: int  # The transaction that last changed the column's definition.


class KeyShape(Struct, frozen=True):
    """REINDEX changes only the file, and a new type without a rewrite only the constraint."""

    constraint_oid: int
    index_file: int


class Shape(Struct, frozen=True):
    """The parts of a table's definition whose change can alter rows without events."""

    columns: dict[int, ColumnShape] = {}  # By `attnum`.
    files: dict[int, int] = {}  # The `relfilenode` of the table or of each partition, by OID.
    labels: dict[int, str] = {}  # The labels of its enums, by OID.
    links: dict[int, int] = {}  # The transaction that attached each partition, by OID.
    last_number: int = 0  # The highest `attnum`, even if it was dropped. 0.3.0 did not store it.
    attributes: dict[int, tuple[int, ...]] = {}  # The `attnum`s of its composite types, by OID.
    toast_oid: int = 0  # Its TOAST table. It is 0 if there is none, or if that was not stored.
    partition_toast_oids: dict[int, int] = {}  # The same for each partition, by OID.
    # The transaction that put it into its schema. It is 0 if this and `keys` were not stored.
    schema_xid: int = 0
    keys: dict[int, KeyShape] = {}  # The primary key of each entry of `files`.

    def toast_oid_of(self, oid: int) -> int:
        """Return the TOAST table of an entry of `files`, or 0. A partitioned table has none."""
        return self.partition_toast_oids.get(oid, self.toast_oid)


class SentColumns(Struct, frozen=True):
    """The columns that the stream has announced for the next changes of a table."""

    columns: tuple[tuple[str, int], ...]  # The name and the type's OID of each, in order.
    surveyed: dict[int, ColumnShape]  # The columns of the survey before, by `attnum`.
    last_number: int  # The last column number in the same survey. See `Shape`.


class Description(Struct, frozen=True):
    """What the definition of a table has beyond the rest of its state. See `Definition`."""

    snapshot: Snapshot
    cluster_id: str = ""
    topic_id: str = ""
    columns: tuple[ColumnDefinition, ...] = ()
    omitted: tuple[str, ...] = ()
    renamed_fields: dict[str, str] = {}
    checked_offsets: dict[int, Offset] = {}
    status: Status = "followed"
    renamed_to: str = ""
    difference: str = ""
    is_repairing: bool = False
    has_right_values: bool = False
    erasure: Erasure = Erasure()
    time_zone: str = ""
    default_collation: str = ""
    children: dict[str, TopicName] = {}


class TableState(Struct, frozen=True):
    """A table that has a topic. If it is not followed, its topic needs a new snapshot."""

    schema: str
    table: str
    topic: TopicName
    is_followed: bool = False
    snapshot: Literal["requested", "running", "done"] = "done"
    # A running snapshot continues after this row, or at the first one if it is empty.
    last_key: tuple[str, ...] | None = None
    oid: int = 0
    membership_oid: int = 0  # Its row in `pg_publication_rel`.
    key: tuple[str, ...] = ()
    key_form: str = ""  # See `Encoding.key_form`.
    # The number of partitions that the keys are spread over. Only a new snapshot changes it.
    partition_count: int = 1
    columns: tuple[str, ...] = ()
    hidden: tuple[str, ...] = ()  # The columns that are left out of events.
    shape: Shape = Shape()
    truncated_lsn: Lsn = 0  # A TRUNCATE with an event that `shape.files` may not show yet.
    warnings: tuple[str, ...] = ()  # They hold until the next snapshot.
    request_id: str = ""  # The last request for a snapshot that was taken up.
    # True if the topic may have keys that the table no longer has. Only a `t` removes those.
    needs_truncation: bool = False
    is_repair: bool = False  # True if the topic is wrong until the running snapshot is complete.
    doubted: tuple[str, ...] = ()  # The hidden columns that only may be excluded ones.
    description: Description | None = None  # None unless the capture follows migrations.
    # The `attnum` for each name that a column has lost since the snapshot. See column_names.py.
    former_names: dict[str, int] = {}
    unchecked: tuple[SentColumns, ...] = ()  # Those that no survey has explained yet.
    # The keys of the rows whose large values could not be read. See large_values.py.
    unfilled_keys: tuple[tuple[str, ...], ...] = ()
    must_unpublish: bool = False  # True until a table that is not wanted has left the publication.
    may_use_index: bool = False  # True if any unique index may become its key. See index_keys.py.
    is_successor: bool = False  # True if the snapshot has replaced another table of this name.
    # The partitions that have events, but that no survey has found. By OID, with a transaction.
    new_partitions: dict[int, int] = {}

    @property
    def name(self) -> str:
        return f"{self.schema}.{self.table}"


class HiddenColumns(Struct, frozen=True):
    """The columns that stay out of a table's events, whatever name the table gets."""

    names: frozenset[str] = frozenset()
    numbers: frozenset[int] = frozenset()  # Their `attnum`s, which a rename of a column keeps.


class LastRecord(Struct, frozen=True):
    """The last committed record of a partition. If it is gone, the log has lost records."""

    offset: Offset
    checksum: int
    is_tombstone: bool = False


class Remains(Struct, frozen=True):
    """What a topic still has of deleted data. A time of 0 means never. See erasure.py."""

    cuts: tuple[Cut, ...] = ()  # The last one of each day, in order.
    stale_ms: int = 0  # Since when the newest events of rows may have stale values.
    gone_ms: int = 0  # Since when the dropped table waits to be emptied.
    snapshot: int = 0  # The number of the snapshot at the last review.
    absent_count: int = 0  # The number of dropped and hidden columns at the last review.
    was_captured: bool = False  # True if the table was captured until it lost its name.
    deleted_ms: int = 0  # Only without a key: when the table last lost a value.
    replaced: Cut | None = None  # See `Erasure`, also for the next field.
    only_inserts_ms: int | None = None
    keyless: Cut | None = None  # The end of the events without a key, while compaction waits.

    def with_change(self, now_ms: int) -> Remains:
        """Note an event that is no insert."""
        # Rounded up, so that a busy table needs only one new definition a day.
        day = (now_ms + BATCH_AGE_MS_MAX) // DAY_MS + 1
        return msgspec.structs.replace(self, only_inserts_ms=day * DAY_MS)

    def with_stale_values(self, now_ms: int, *, has_key: bool) -> Remains:
        return msgspec.structs.replace(
            self, stale_ms=self.stale_ms or now_ms, deleted_ms=0 if has_key else now_ms
        )

    def with_cut(self, new: Cut) -> Remains:
        # An earlier cut with a higher offset is from before the topic has lost records.
        earlier = [
            cut
            for cut in self.cuts[:CUTS_MAX]
            if cut.time_ms // DAY_MS < new.time_ms // DAY_MS and new.covers(cut)
        ]
        later = [cut for cut in self.cuts if cut.time_ms > new.time_ms]
        return msgspec.structs.replace(self, cuts=(*earlier, new, *later))


@dataclass
class State:
    """The state of a capture.

    Its values are replaced, never modified, so `records` can be compared with an earlier result.
    """

    identity: Identity | None = None
    position: Position = field(default_factory=Position)
    tables: dict[str, TableState] = field(default_factory=dict)  # By SCHEMA.TABLE.
    last_records: dict[TopicName, dict[int, LastRecord]] = field(default_factory=dict)
    # By the OID of the table, because another table can take over its name and its `TableState`.
    hidden_columns: dict[int, HiddenColumns] = field(default_factory=dict)
    remains: dict[TopicName, Remains] = field(default_factory=dict)

    def records(self) -> dict[str, Any]:
        return {
            "identity": self.identity,
            "position": self.position,
            "hidden_columns": self.hidden_columns,
            **{f"table/{name}": table for name, table in self.tables.items()},
            **{f"last/{topic}": last for topic, last in self.last_records.items()},
            **{f"remains/{topic}": each for topic, each in self.remains.items()},
        }

    def topic_of(self, name: str, *, prefix: str) -> TopicName:
        """Return the topic that a table has, or the one that it would get now."""
        if name in self.tables:
            return self.tables[name].topic
        usual = usual_topic(prefix, name)
        # Kafka refuses a topic that differs from another one only in `.` and `_`.
        taken = {table.topic.replace(".", "_") for table in self.tables.values()}
        is_taken = usual.replace(".", "_") in taken
        return distinct_topic(prefix, name) if is_taken else usual

    def change_table(self, name: str, **changes: Any) -> None:
        self.tables[name] = msgspec.structs.replace(self.tables[name], **changes)

    def change_remains(self, topic: TopicName, **changes: Any) -> None:
        self.remains[topic] = msgspec.structs.replace(self.remains.get(topic, Remains()), **changes)

    def forget_oids(self) -> None:
        """Call this on another server, where the same OIDs may belong to other tables."""
        self.hidden_columns = {}
        for name in self.tables:
            self.change_table(name, oid=0)

    @property
    def follows_migrations(self) -> bool:
        return self.identity is not None and self.identity.follows_migrations

    @property
    def erases(self) -> bool:
        return self.identity is not None and bool(self.identity.erases)

    def describe(self, name: str, **changes: Any) -> None:
        """Change the description of a table, if it has one."""
        old = self.tables[name].description
        if old is not None and (new := msgspec.structs.replace(old, **changes)) != old:
            self.change_table(name, description=new)

    def end_offsets(self, topic: TopicName) -> dict[int, Offset]:
        last_records = self.last_records.get(topic, {})
        return {number: last.offset + 1 for number, last in last_records.items()}

    def definition_of(self, table: TableState, *, capture: str) -> Definition | None:
        if self.identity is None or table.description is None:
            return None
        return Definition(
            version=version_for(table.description.renamed_fields),
            capture=capture,
            system_id=self.identity.system_id,
            database=self.identity.database,
            format=self.identity.format,
            schema=table.schema,
            table=table.table,
            key=table.key,
            **msgspec.structs.asdict(table.description),
        )

    def warn(self, name: str, warning: str) -> None:
        warnings = self.tables[name].warnings
        if warning not in warnings:
            self.change_table(name, warnings=(*warnings[-WARNINGS_MAX + 1 :], warning))


class _Version(Struct):
    version: int


def state_partition(name: str) -> TopicPartition:
    return TopicPartition(CAPTURE_TOPIC_PREFIX + name, 0)


def request_partition(name: str) -> TopicPartition:
    return TopicPartition(CAPTURE_TOPIC_PREFIX + name, 1)


def decode_state(topic: TopicName, values: Mapping[bytes, bytes]) -> State:
    """Return the state that these records hold. Raises Obstacle if they can't be read."""
    state = State()
    key = b"identity"
    if not values:
        return state
    try:
        version = msgspec.json.decode(values[key], type=_Version).version
        if version != VERSION:
            raise Obstacle(f"{topic} has version {version}, and needs a newer raftlog")
        for key, value in values.items():
            _decode_into(state, key.decode(errors="replace"), value)
    except msgspec.DecodeError, KeyError, RecursionError, UnicodeError:
        raise Obstacle(
            f"the record with the key {key.decode(errors='replace')} in {topic} is missing, or was "
            "not written by a capture; delete that topic, and then continue with --accept-loss"
        ) from None
    return state


def _decode_into(state: State, key: str, value: bytes) -> None:
    kind, _, name = key.partition("/")
    if kind == "identity":
        state.identity = msgspec.json.decode(value, type=Identity)
    elif kind == "position":
        state.position = msgspec.json.decode(value, type=Position)
    elif kind == "hidden_columns":
        state.hidden_columns = msgspec.json.decode(value, type=dict[int, HiddenColumns])
    elif kind == "table":
        state.tables[name] = msgspec.json.decode(value, type=TableState)
    elif kind == "remains":
        state.remains[name] = msgspec.json.decode(value, type=Remains)
    elif kind == "last":
        state.last_records[name] = msgspec.json.decode(value, type=dict[int, LastRecord])
