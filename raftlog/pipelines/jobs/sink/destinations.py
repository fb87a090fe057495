"""Tells which topics a sink copies, and which table each one has. Start with `Tables`.

Under a pattern, a table is named like the last word of its topic. The word before that is its
schema, unless it is `public`. So `shop.public.orders` becomes `orders`, and `shop.sales.orders`
becomes `sales.orders`, or the directory `sales_orders`. No list of names is stored: each table has
the name of its topic, and is found by that among the few names that it can have.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from glob import glob
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.extras import needed_for, require
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.admin.bookkeeping import is_read_by
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Unreachable
from raftlog.clients.records.captured.definitions import is_definitions_topic
from raftlog.pipelines.jobs.runtime.job_file import NAME
from raftlog.pipelines.jobs.runtime.work import Destination

if TYPE_CHECKING:
    from raftlog.pipelines.tables.client import TableClient

    from .postgres.store import Database
    from .stores.store import Store

DEFAULT_SCHEMA: Final = "public"
# A directory with such files is a Delta table or an Iceberg table.
TABLE_FILES: Final = ("_delta_log/*.json", "metadata/*.metadata.json")
UNDERSCORES_MAX: Final = 2  # A name that another table has gets an underscore.
# After this wait for a lock, a sink reports it, and the other tables of a pattern get their turns.
LOCK_WAIT_MS_MAX: Final = 5000


class TableName(NamedTuple):
    namespace: str  # It may be empty.
    name: str


ANY_TABLE: Final = TableName("", "TABLE")  # For checks that do not depend on the name.


def matching(pattern: str, topics: Iterable[str]) -> list[str]:
    """Return the topics that a pattern names, without definitions and internal topics."""
    return [
        topic
        for topic in topics
        if is_read_by(topic, pattern)
        and (pattern.startswith("_") or not topic.startswith("_"))
        and not is_definitions_topic(topic)
    ]


def table_name(pattern: str, topic: str) -> TableName:
    """Return the name of a new table. It has all words in which the pattern's topics differ."""
    *words, last = (word or "_" for word in topic.split("."))
    fixed_count = len(list(takewhile(lambda word: not is_pattern(word), pattern.split("."))))
    # PREFIX.SCHEMA.TABLE keeps its schema, so that another pattern gives it the same name.
    start = min(fixed_count, len(words) - 1) if len(words) > 1 else fixed_count
    return TableName("" if words[start:] == [DEFAULT_SCHEMA] else "_".join(words[start:]), last)


def job_name_of(destination: Destination) -> str:
    """Return the default name under which the sink of a pattern reports."""
    if destination.format == "postgres":
        _require_postgres()
        from raftlog.pipelines.jobs.capture.connections import parse_url

        # The capture of a database has that database's name.
        name = parse_url(destination.place).get("dbname", "postgres") + "-copy"
    else:
        name = re.split(r"[/\\]", published(destination).place.partition("?")[0].rstrip("/"))[-1]
    name = re.sub(r"[^A-Za-z0-9._-]", "_", name).lstrip("._-")
    return name if NAME.fullmatch(name) else destination.format


def published(destination: Destination) -> Destination:
    """Return a destination for a job's status: without secrets, and valid in any directory."""
    place = destination.place
    if destination.format == "postgres":
        _require_postgres()
        from raftlog.pipelines.jobs.capture.addresses import safeguards_of
        from raftlog.pipelines.jobs.capture.connections import address_of

        return replace(destination, place=address_of(place), safeguards=safeguards_of(place))
    is_local = destination.catalog is None and "://" not in place
    return replace(
        destination, place=os.path.abspath(place) if is_local else without_passwords(place, place)
    )


def _require_postgres() -> None:
    for extra in ("postgres", "tables"):
        require("--postgres", extra=extra)


class Tables:
    """The tables of one sink. They share their connections. All methods raise ClientError."""

    def __init__(
        self, destination: Destination, *, warn: Callable[[str], None] | None = None
    ) -> None:
        """With `warn`, the search for a table may also repair what a power cut has left."""
        self._warn = warn
        self.destination = destination
        self.is_pattern = is_pattern(destination.topics)
        self._database: Database | None = None
        self._catalogs: dict[str, Any] = {}
        # The topic that each free place was given to. Its table may not exist yet.
        self._claims: dict[str, str] = {}
        if destination.format == "postgres":
            _require_postgres()
            with needed_for("--postgres", extra="tables"):
                from .postgres import store as postgres_store
            self._database = postgres_store.Database(
                destination.place, lock_wait_ms=LOCK_WAIT_MS_MAX
            )

    def close(self) -> None:
        """Close the connection of the calling thread."""
        if self._database is not None:
            self._database.close()

    def log_in(self) -> None:
        """Open the connection of the calling thread now, if the tables are in a database."""
        if self._database is not None:
            _ = self._database.connection

    def check_place(self) -> None:
        """Raise ClientError if a library is missing, or no table can have this place."""
        if self.is_pattern:
            self.named(ANY_TABLE)
            self._refuse_table_as_directory()
        else:
            self.store_of(self.destination.topics)

    def _refuse_table_as_directory(self) -> None:
        """The clean-up of a table would take the tables inside it for orphan files."""
        place = self.destination.place
        is_directory = self._database is None and self.destination.catalog is None
        if is_directory and any(glob(files, root_dir=place) for files in TABLE_FILES):
            raise InvalidArgument(
                f"{place} is a table; with a pattern, name the directory for all tables"
            )

    def topics(self, client: TableClient) -> list[str]:
        """Return the topics that the sink copies now."""
        topics = self.destination.topics
        return matching(topics, client.topic_names()) if self.is_pattern else [topics]

    def store_of(self, topic: str) -> Store:
        """Return the table that has a topic, or else the one to create. Load it before use."""
        destination = self.destination
        last_word = topic.rpartition(".")[2]
        if not self.is_pattern:
            table = last_word if destination.table is None else destination.table
            return self._open(destination.place if self._database is None else table)

        namespace, name = table_name(destination.topics, topic)
        own = [TableName(namespace, name + "_" * count) for count in range(UNDERSCORES_MAX + 1)]
        # The sink of this one topic may have made the table.
        earlier = [TableName("", last_word)]
        if self._database is None and destination.catalog is None:
            earlier.append(TableName("", topic))
        for each in dict.fromkeys([*own, *earlier]):
            try:
                store = self._loaded(each)
            except Unreachable:
                raise
            except ClientError:
                if each == own[0]:
                    raise  # It may be this topic's table, which must not be created twice.
                continue
            if store.state is not None and store.state.topic_name == topic:
                return self.named(each)
        for each in own:
            store = self._loaded(each)
            if _is_free(store) and self._claims.setdefault(store.place, topic) == topic:
                if each != own[0] and self._warn is not None:
                    taken = self.named(own[0]).place
                    self._warn(f"{topic} gets the table {store.place}, because {taken} is taken")
                return self.named(each)
        raise ClientError(f"{topic}: other topics have the table {self.named(own[0]).place}")

    def _loaded(self, name: TableName) -> Store:
        store = self.named(name)
        store.on_recovery = self._warn
        store.load("")
        return store

    def named(self, table: TableName) -> Store:
        """Return a table of a pattern."""
        destination = self.destination
        if self._database is not None:
            from .postgres.store import NAMING

            return self._open(".".join(NAMING.shortened(each) for each in table if each))
        if destination.catalog is not None:
            namespace = "_".join(filter(None, [destination.place, table.namespace]))
            return self._open(f"{namespace}.{table.name}")
        # A subdirectory for the schema could be another table, whose vacuum would delete this one.
        return self._open(f"{destination.place.rstrip('/')}/{'_'.join(filter(None, table))}")

    def _open(self, place: str) -> Store:
        if self._database is not None:
            from .postgres.store import PostgresStore

            store = PostgresStore(self._database, place)
            store.creates_schema = self.is_pattern
            store.outwaits_locks = not self.is_pattern
            return store
        if self.destination.format == "delta":
            with needed_for("--delta", extra="delta"):
                from .stores.delta import DeltaStore
            return DeltaStore(place)
        with needed_for("--iceberg", extra="iceberg"):
            from .stores.iceberg import IcebergStore
        return IcebergStore(place, self.destination.catalog, self._catalogs)


def _is_free(store: Store) -> bool:
    """True unless a loaded table has another topic, or bad records."""
    from .stores.layout import Layout

    # The tables of early releases do not name their topic.
    state = store.state
    return state is None or (state.topic_name is None and state.layout != Layout())
