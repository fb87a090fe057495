"""PURE: the definitions of captured tables, and their records in the topic `PREFIX._definitions`.

Events can't describe an empty table, or say that a snapshot is complete. So a capture commits the
definition of each table in the same transactions as its events. The topic is compacted, and has
one partition. A key is a table's topic without `PREFIX.`, and a value is JSON. Later releases may
add fields, and raise the version only if this one would misunderstand them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

import msgspec
from msgspec import Struct

from raftlog.base.ids import DEFINITIONS_SUFFIX, Offset, TopicName
from raftlog.clients.connection.errors import ClientError

VERSION: Final = 1
RENAMING_VERSION: Final = 2
# The `t` that begins a snapshot has the snapshot's number in this header, as decimal digits. The
# `t` of a TRUNCATE does not. A reader may get the `t` before the definition with that number.
SNAPSHOT_HEADER: Final = "raftlog.snapshot"

# followed: the topic gets the table's changes.
# dropped, renamed: no table has this name any more. The topic keeps its last rows.
# stopped: the table exists, but the topic gets no changes. `difference` says why.
# removed: the capture was removed.
type Status = Literal["followed", "dropped", "renamed", "stopped", "removed"]


class ColumnDefinition(Struct, frozen=True):
    name: str  # As in PostgreSQL.
    field: str  # As in events. Avro does not allow every name.
    type: str  # As in the header `raftlog.columns`: a built-in type, such as `numeric(8,2)[]`.
    declared_type: str = ""  # As in the table. It may be a domain, an enum or an extension's type.
    is_nullable: bool = True
    number: int = 0  # A rename keeps it. No column of a table that is created again has it.
    base_type: str = ""  # The declared type without domains, arrays and sizes.
    labels: tuple[str, ...] = ()  # The values of that type in their order, if it is an enum.
    collation: str = ""  # The locale by which its text sorts. Empty if it sorts by code points.
    # How `upper` and `lower` work: only on `ascii`, by Unicode's `full` rules, or else by letter.
    casing: str = ""
    is_deterministic: bool = True  # False if its collation takes different texts as equal.


class Snapshot(Struct, frozen=True):
    """The latest reading of all rows of a table. The offsets are by partition.

    Once it is complete, the events from `start_offsets` on are enough to build the table, if they
    are read at least up to `end_offsets`. Changes come between its rows, and compaction removes a
    row that has changed since. So apply the events by key, and read to the end of the topic.
    """

    number: int  # It grows from one snapshot to the next, but not by one.
    # True if it begins with a `t` in each partition. Otherwise it is the first snapshot, or a
    # reread: the earlier events have the right keys, and each row comes again with its values.
    truncates: bool = False
    start_offsets: dict[int, Offset] = {}  # No event of the snapshot is before these.
    end_offsets: dict[int, Offset] | None = None  # Exclusive. None until it is complete.

    @property
    def is_complete(self) -> bool:
        return self.end_offsets is not None

    @property
    def is_emptied(self) -> bool:
        """True for the snapshot without events that replaces the rows of a dropped table."""
        return self.start_offsets == self.end_offsets

    def is_read_at(self, offsets: Mapping[int, Offset]) -> bool:
        """True if a reader whose next offsets are these has got all of the snapshot."""
        if self.end_offsets is None:
            return False
        return all(offsets.get(number, 0) >= end for number, end in self.end_offsets.items())


class Cut(Struct, frozen=True):
    """The offsets of a `t` or a snapshot, by partition. The table needs no earlier record."""

    time_ms: int
    offsets: dict[int, Offset]

    def covers(self, other: Cut) -> bool:
        """True if this cut deletes all that the other one does."""
        return all(offset <= self.offsets.get(n, -1) for n, offset in other.offsets.items())


class Erasure(Struct, frozen=True):
    """What the capture will remove from a topic. A time of 0 means never.

    The times say when each wait began. Its length follows from the topic's present configs.
    """

    is_on: bool = False  # True with --erase.
    cuts: tuple[Cut, ...] = ()  # The records before each are deleted, also without --erase.
    emptying: Cut | None = None  # The end of a dropped table's topic, if it will be emptied.
    stale_ms: int = 0  # Since when the topic has old values that only a snapshot removes.
    replaced: Cut | None = None  # The end of the rows of an earlier table that had this name.
    only_inserts_ms: int | None = None  # All events from this time on are inserts. None: unknown.
    awaits_compaction: bool = False  # True after a later key, until the topic is compacted.


class Definition(Struct, frozen=True, kw_only=True):
    """A table as the capture saw it last.

    The capture looks at the catalog every few seconds. So the newest events can have columns that
    are not here yet, and older events have the columns of their time.
    """

    version: int = VERSION
    capture: str  # The name of the capture.
    system_id: str = ""  # Identifies the PostgreSQL server.
    database: str = ""
    format: str = "json"  # Or "avro".
    schema: str
    table: str
    # The topic that this describes. A mirror's copy is in another cluster, and has another id.
    cluster_id: str = ""
    topic_id: str = ""
    columns: tuple[ColumnDefinition, ...]  # Those that events have, in the table's order.
    omitted: tuple[str, ...] = ()  # The names of the others: excluded or generated columns.
    # The present field for each one that events since the snapshot have under an earlier name.
    renamed_fields: dict[str, str] = {}
    key: tuple[str, ...] = ()  # Names of columns, not of fields.
    # Where the topic ended at a look at the catalog that found these columns. An event with other
    # columns is older than this definition if it is before these offsets, and else newer. Sinks
    # wait at a newer one, so the capture moves them on at its next look after any such event.
    checked_offsets: dict[int, Offset] = {}
    snapshot: Snapshot
    status: Status = "followed"
    renamed_to: str = ""  # SCHEMA.TABLE, if the status is "renamed".
    # Why the newest rows of the topic are not those of the table, and what to do. It is empty if
    # they are, and for a table that is gone. During a first snapshot it is empty, too.
    difference: str = ""
    is_repairing: bool = False  # True if the capture will end the difference without an operator.
    # True if the difference is only something that the topic leaves out, such as a column.
    has_right_values: bool = False
    # Where the capture has left the topic, if the status is "removed". Exclusive, by partition.
    final_offsets: dict[int, Offset] = {}
    erasure: Erasure = Erasure()
    # See checkpoints.py. An earlier release writes the definition again at its start, without this.
    has_checkpoints: bool = False
    time_zone: str = ""  # The zone of the application's sessions. Empty if it is not known.
    default_collation: str = ""  # The `collation` of text that is no column's, such as in JSON.
    # The tables that inherit from it on all levels, each with the topic that it has or would get.
    children: dict[str, TopicName] = {}

    @property
    def name(self) -> str:
        return f"{self.schema}.{self.table}"

    @property
    def key_fields(self) -> tuple[str, ...]:
        fields = {column.name: column.field for column in self.columns}
        return tuple(fields[name] for name in self.key)


class _Version(Struct):
    version: int


def version_for(renamed_fields: Mapping[str, str]) -> int:
    """A reader that knows only the first version would lose the values of a renamed field."""
    return RENAMING_VERSION if renamed_fields else VERSION


def definitions_topic(prefix: str) -> TopicName:
    """Return the topic with the definitions of a prefix. Rights to `PREFIX.*` include it."""
    return prefix + DEFINITIONS_SUFFIX


def is_definitions_topic(topic: TopicName) -> bool:
    return topic.endswith(DEFINITIONS_SUFFIX)


def key_of(prefix: str, topic: TopicName) -> bytes:
    return topic.removeprefix(f"{prefix}.").encode()


def places_of(topic: TopicName) -> list[tuple[TopicName, bytes]]:
    """Return each topic and key that may have the definition of PREFIX.SCHEMA.TABLE.

    There are several if one of the three names has a dot.
    """
    words = topic.split(".")
    return [
        (definitions_topic(".".join(words[:count])), ".".join(words[count:]).encode())
        for count in range(1, len(words) - 1)
    ]


def places_text(topic: TopicName) -> str:
    """Return the topics of `places_of`, for a message."""
    return " or ".join(dict.fromkeys(name for name, _ in places_of(topic)))


def encode_definition(definition: Definition) -> bytes:
    return msgspec.json.encode(definition)


def decode_definition(topic: TopicName, value: bytes) -> Definition:
    """Return the definition of the table in `topic`. Raises ClientError."""
    try:
        version = msgspec.json.decode(value, type=_Version).version
        if version not in (VERSION, RENAMING_VERSION):
            raise ClientError(
                f"the definition of {topic} has version {version}, and needs a newer raftlog"
            )
        definition = msgspec.json.decode(value, type=Definition)
    except msgspec.DecodeError, RecursionError, UnicodeError:
        definition = None
    if definition is None or set(definition.key) - {each.name for each in definition.columns}:
        raise ClientError(
            f"the definition of {topic} was not written by a capture; "
            "`raftlog jobs snapshot` makes the capture write it again"
        )
    return definition
