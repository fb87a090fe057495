"""The options of a capture, and the names that follow from them. This needs no psycopg."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

from raftlog.clients.records.captured.values import Format
from raftlog.pipelines.jobs.runtime.consent import Consent

SCHEMA_DEFAULT: Final = "public"
SLOT_PREFIX: Final = "raftlog_"
SLOT_NAME_CHARS_MAX: Final = 40  # PostgreSQL allows 63. The rest is for the prefix and a checksum.
NOT_IN_TOPICS: Final = re.compile(r"[^A-Za-z0-9._-]")


@dataclass(frozen=True, kw_only=True)
class CaptureOptions(Consent):
    """What one capture copies.

    `tables` and `excluded_tables` are patterns for SCHEMA.TABLE, and `excluded` are patterns for
    SCHEMA.TABLE.COLUMN.
    """

    url: str = field(repr=False)
    name: str
    prefix: str
    tables: tuple[str, ...]
    excluded_tables: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    format: Format = "json"
    registry: str | None = None
    partition_count: int | None = None
    topic_configs: Mapping[str, str] = field(default_factory=dict)
    until_end: bool = False
    follows_migrations: bool = False  # Only a capture from before that feature needs this.
    erases: bool | None = None  # See erasure.py. None keeps the last choice, which begins as False.

    @property
    def slot(self) -> str:
        return slot_of(self.name)

    def wants(self, table: str) -> bool:
        return is_selected(table, self.tables, excluded=self.excluded_tables)

    def excludes(self, table: str, column: str) -> bool:
        return any(matches(f"{table}.{column}", pattern) for pattern in self.excluded)


def usual_topic(prefix: str, table: str) -> str:
    """Return the topic of SCHEMA.TABLE, as Debezium names it. Several tables can have this name."""
    return NOT_IN_TOPICS.sub("_", f"{prefix}.{table}")


def distinct_topic(prefix: str, table: str) -> str:
    """Return the topic of a table whose usual topic belongs to another one."""
    return f"{usual_topic(prefix, table)}_{zlib.crc32(table.encode()):08x}"


def truncation_topic(prefix: str) -> str:
    """Return the topic whose key subject has the Avro schema of truncations. It need not exist."""
    return f"{prefix}-truncation"


def slot_of(name: str) -> str:
    """Return the name of a capture's replication slot, which is also that of its publication."""
    allowed = re.sub(r"[^a-z0-9_]", "_", name.lower())[:SLOT_NAME_CHARS_MAX]
    # The checksum keeps `a-b` and `a.b` apart.
    checksum = "" if allowed == name else f"_{zlib.crc32(name.encode()):08x}"
    return SLOT_PREFIX + allowed + checksum


def qualified(typed: str, *, dot_count: int = 1) -> str:
    """Remove SQL's quotes from a name that the user gave, and add the default schema if needed."""
    name = typed.replace('"', "")
    return name if name.count(".") >= dot_count else f"{SCHEMA_DEFAULT}.{name}"


def matches(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def is_selected(table: str, patterns: Iterable[str], *, excluded: Iterable[str]) -> bool:
    is_excluded = any(matches(table, pattern) for pattern in excluded)
    return not is_excluded and any(matches(table, pattern) for pattern in patterns)
