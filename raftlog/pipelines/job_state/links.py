"""PURE: what a job reads and writes, and where the two differ."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Link:
    """One source of a job, and the target that the job writes from it.

    A capture reads a table, and a mirror a topic of another cluster. A sink writes a table. All
    others are topics of the job's cluster. `group` has the position of a sink or a query.
    `source_id` is the id that their source had at the time of the report.

    A sink also reports its table's next `offsets` by partition. With upserts,
    `caught_up_ms` is when the table was begun, or last had all records.
    """

    source: str
    target: str
    group: str | None = None
    source_id: str | None = field(default=None, compare=False)
    offsets: dict[int, int] = field(default_factory=dict, compare=False)
    caught_up_ms: int | None = field(default=None, compare=False)
    bad_count: int = field(default=0, compare=False)  # The rows in a sink's table of bad records.


@dataclass(frozen=True)
class Difference:
    """A table that differs from its source even when its job has caught up, and the reason."""

    table: str
    reason: str

    def __str__(self) -> str:
        return f"{self.table} differs from its source: {self.reason}"


@dataclass(frozen=True, kw_only=True, eq=False)
class Destination:
    """What a sink copies, and where to.

    In the status of a job, `place` has no password, and `${NAME}` for the value of a variable.
    Destinations are compared by their real places.
    """

    topics: str  # A topic, or a pattern.
    format: str  # delta, iceberg or postgres.
    place: str  # The value of --delta, --iceberg or --postgres.
    catalog: str | None = None
    table: str | None = None
    # How it chooses and verifies a database's server, such as `sslmode=require`.
    safeguards: str = field(default="", compare=False)
    # The `place_id` and the `scheme` of the real place, if `place` hides a part of it.
    digest: str | None = field(default=None, repr=False, metadata={"is_internal": True})
    real_scheme: str | None = field(default=None, repr=False, metadata={"is_internal": True})

    @property
    def scheme(self) -> str | None:
        """The scheme, such as `s3`, if the real place is a URL."""
        scheme, separator, _ = self.place.partition("://")
        return self.real_scheme or (scheme if separator else None)

    @property
    def place_id(self) -> str:
        return self.digest or hashlib.sha256(self.place.encode(errors="replace")).hexdigest()

    def _identity(self) -> tuple[str | None, ...]:
        return self.topics, self.format, self.place_id, self.catalog, self.table

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Destination) and self._identity() == other._identity()

    def __hash__(self) -> int:
        return hash(self._identity())


def database_of(place: str) -> dict[str, str]:
    """Return the parameters in the reported place of a sink into PostgreSQL."""
    pairs = re.findall(r"(\w+)=(?:'((?:\\.|[^'\\])*)'|(\S*))", place)
    return {name: re.sub(r"\\(.)", r"\1", quoted or plain) for name, quoted, plain in pairs}


def label_of(destination: Destination) -> str:
    """Return a place for people. A database is HOST:PORT/NAME, like the source of a capture."""
    is_database = destination.format == "postgres" and "://" not in destination.place
    parts = database_of(destination.place) if is_database else {}
    if "host" not in parts:
        return destination.place
    server = ":".join(parts[name] for name in ("host", "port") if name in parts)
    return f"{server}/{parts.get('dbname', '')}"
