"""Runs one query again and again, each time over other records of its topic."""

from __future__ import annotations

import hashlib
import json
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.retries import pause
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.changes.meanings import Meanings
from raftlog.pipelines.tables.changes.open_decimals import doubles_warning
from raftlog.pipelines.tables.columns import (
    KEY,
    OF_RECORD,
    OFFSET,
    PARTITION,
    TIMESTAMP,
    TOMBSTONE,
    distinct,
)
from raftlog.pipelines.tables.declared import Wanted, wanted_by_topic
from raftlog.pipelines.tables.duckdb_types import check_exportable, with_json
from raftlog.pipelines.tables.formats.nested_casts import cast_rows
from raftlog.pipelines.tables.formats.places import simple_types
from raftlog.pipelines.tables.query_uses import function_of, name_in_query
from raftlog.pipelines.tables.sql import text as sql_text
from raftlog.pipelines.tables.sql.captured.queries import Captured, OtherAnswer
from raftlog.pipelines.tables.sql.csv import FileView, with_bignums_as_text
from raftlog.pipelines.tables.sql.engine import NO_COLUMN, OFFLINE
from raftlog.pipelines.tables.sql.files import file_calls
from raftlog.pipelines.tables.sql.other_answers import (
    declaration_warnings,
    refuse_lacking_children,
    zone_warning,
)
from raftlog.pipelines.tables.sql.scopes import Column, columns_of
from raftlog.pipelines.tables.sql.tables import (
    check_doubts,
    converted_text,
    files_in,
    register_views,
    rewritten,
    tables_in,
    topics_among,
    topics_named,
    views_of_files,
)
from raftlog.pipelines.tables.sql.times_in_text import time_comparisons
from raftlog.pipelines.tables.text_numbers import TextNumber
from raftlog.pipelines.tables.traced_types import TracedType

from . import syntax
from .file_versions import QUIET_S, SHORT_QUIET_S, is_overwritten, is_unfinished, versions_of
from .grid import HOUR_MS, Grid
from .options import BEYOND_MEMORY, UTC, WINDOW_START, Options, errors_topic_of, group_of
from .output import WRITTEN_COLUMNS, Reasons
from .own_columns import SURPLUS, starred_positions, with_own_column, with_surplus
from .plans import check_per_record, may_reorder, refuse_null_words
from .position import Position
from .stored_rows import StoredRows, numbered_names

DECLARE_FIELD: Final = "\nIf no record has this field yet, declare it with --types."
# Once the query is bound, only a record causes these errors, as with an unknown time zone or a
# text that is cast to a number. The others are those of the machine.
RECORD_ERRORS: Final = (duckdb.DataError, duckdb.ProgrammingError, duckdb.NotSupportedError)
# With these, a scan would not list the columns of a filter, or of a join with an empty file.
HIDING_OPTIMIZERS: Final = "filter_pushdown,statistics_propagation,empty_result_pullup"
# A query works with these types as with the usual ones. They test where a column comes from.
OTHER_TYPES: Final = pa.schema({OFFSET: pa.int32(), TIMESTAMP: pa.timestamp("us")})
# These words make a time whose hour and day depend on the time zone.
ZONE_WORDS: Final = frozenset(
    {"timestamptz", "to_timestamp", "make_timestamptz", "strptime", "zone"}
)
FILE_MARKS: Final = frozenset("./")  # A table that is no topic and has one of these is a file.


class Result(NamedTuple):
    rows: pa.Table
    failures: Reasons  # The records that were left out, because the query fails at them.


class Plan(NamedTuple):
    text: str  # DuckDB's JSON.
    names: list[str]  # The columns of the result, in lower case.

    @property
    def repeated_count(self) -> int:
        return len(self.names) - len(set(self.names))


class Earlier(NamedTuple):
    """The first records of a window, which earlier steps have computed already."""

    record_count: int
    failures: Reasons


NO_EARLIER: Final = Earlier(0, {})


class Query:
    """A query of a topic, tables and files. Call `bind` before `run`, and `close` at the end.

    `topic` is the stream. A view has none, so there it is the first of the `tables`.
    All methods raise ClientError.
    """

    def __init__(
        self,
        options: Options,
        topics: Sequence[str],
        *,
        warn: Callable[[str], None],
        on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        self._options = options
        self._warn = warn
        self._on_wait = on_wait
        self.is_bound = False  # It is False again when a table or a file has other columns.
        self.file_problem: str | None = None
        self.zone_note: str | None = None  # Set while its zone is not that of its database.
        self._definitions: Mapping[str, Definition] = {}
        self._table_rows: dict[str, pa.Table] = {}  # They are empty, and only tell the columns.
        self._stored: dict[str, StoredRows] = {}
        self.bind_count = 0  # After another `bind`, the same tables may give other rows.
        self._traced_types: dict[str, Mapping[Place, TracedType]] = {}
        # The warnings of another meaning. They hold until the next `bind`, so reports keep them.
        self.notes: dict[str, None] = {}
        self._warn_once = cache(warn)
        self._way_to_numbers: str | None = None  # Set if it has compared its tables' as text.
        self._captured = Captured(
            {}, self._note, after_edit=options.after_edit, keeps_order=not options.target
        )
        self._tokens = [each for each in sql_text.tokens_of(options.text) if each.text != ";"]
        self._names = {token.name.lower() for token in self._tokens}
        self._identifiers = {token.name.lower() for token in self._tokens if not token.is_string}
        with ExitStack() as stack, _own_errors():
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-sql-"))
            # For the few records of a step, more threads only cost time.
            config = {"temp_directory": folder, "threads": 1, **OFFLINE}
            self._database = stack.enter_context(duckdb.connect(config=config))
            self._database.execute(
                "set enable_progress_bar = false; set explain_output = 'all'; "
                f"set TimeZone = {sql_text.quoted_string(options.time_zone or UTC)}; "
                f"set memory_limit = '{_memory_limit(options)}B'"
            )
            self._tables = tables_in(self._database, options.text, topics, is_confined=False)
            self._choose_topics(topics)
            self._time_comparisons = time_comparisons(self._tables.nodes)
            self.uses_clock = syntax.clock_among(self._tables.nodes) is not None
            if options.target is not None and not self.is_view:
                syntax.refuse_clock(self._tables.nodes)
            self._folder = folder
            self._topics = topics
            self._files = files_in(options.text, self._tables, topics)
            self._file_versions = versions_of(self._files)
            self._load_files()
            read = list(dict.fromkeys([self.topic, *self.tables]))
            self.wanted_by_topic = {
                name: Wanted(
                    declared.declaration,
                    declared.option,
                    json_names=sql_text.names_used_as_json(self._tokens),
                    uses=self._tables.uses.of_table(name),
                    query=options.text,
                )
                for name, declared in wanted_by_topic(
                    options.types, read=read, topics=topics
                ).items()
            }
            self.wanted = self.wanted_by_topic[self.topic]
            self.close = stack.pop_all().close

    @property
    def fingerprint(self) -> str:
        """A hash of all that decides the rows. Spaces and comments do not count.

        Like the content of a file, the options that say how it is written may change.
        """
        options = self._options
        calls = [
            call for call in file_calls(options.text, self._tables.nodes) if not call.is_for_duckdb
        ]
        names = [call.replaced_by(sql_text.quoted_string(call.name)) for call in calls]
        tokens = sql_text.tokens_of(sql_text.edited(options.text, names))
        parts = [[each.text for each in tokens if each.text != ";"], options.window_ms, options.key]
        # Options of later releases count only if they are given, so stored hashes stay valid.
        later = {
            "time_zone": options.time_zone != UTC and options.time_zone,
            "latest": sorted(options.latest),
            "latest_rows": sorted(options.latest_rows),
        }
        given = [(name, value) for name, value in later.items() if value]
        return hashlib.sha256(json.dumps([*parts, options.types, *given]).encode()).hexdigest()[:16]

    def may_need_values(self, name: str) -> bool:
        """False if the query does not name this column, or says what stands in for it."""
        return self.has_word(name) and name.lower() not in syntax.coalesced_names(
            self._tables.nodes
        )

    def needed_among(self, places: frozenset[Place]) -> frozenset[Place]:
        """Return the innermost fields that the query may name, unless others stand in for them."""
        named = {at for at in places if self.has_word(at[0]) and self.has_word(at[-1])}
        outer = {at[:end] for at in named for end in range(len(at))}
        replaceable = syntax.names_within_coalesce(self._tables.nodes)
        return frozenset(at for at in named - outer if at[-1].lower() not in replaceable)

    def has_word(self, name: str) -> bool:
        """False if the query surely does not ask for a field by this name."""
        return name.lower() in self._names or name in self._options.key

    @property
    def names_partition(self) -> bool:
        """True if a key has a latest row in each of its partitions."""
        return sql_text.names_partition(self._tokens) or PARTITION in self._options.key

    @property
    def picks_unnamed_columns(self) -> bool:
        """True if the query may compute with a column without naming it."""
        nodes = self._tables.nodes
        has_pattern = any(node.get("class") == "STAR" and node.get("columns") for node in nodes)
        return has_pattern or syntax.uses_unnamed_columns(nodes)

    def copies(self, place: Place) -> bool:
        """True if the query at most copies a field to its target, so its type does not matter."""
        if self._options.target is None or self.picks_unnamed_columns or self.is_key(place):
            return False
        nodes = self._tables.nodes
        names = self.names_in_result(place)
        # A union casts what meets in a column to one type, and a record casts these parts.
        if syntax.may_meet_others(nodes, names | {*map(str.lower, place)}) or names & {
            TIMESTAMP,
            TOMBSTONE,
        }:
            return False
        # A window's query may also group or sort by the positions of its columns.
        if not self._is_per_record and (syntax.has_star(nodes) or any(map(self.has_word, place))):
            return False
        return syntax.used_names(nodes).isdisjoint(map(str.lower, place))

    def is_key(self, place: Place) -> bool:
        """True if the field may be a part of the keys of a stream's rows."""
        keys = map(str.lower, self._options.key if self._is_per_record else ())
        return not self.names_in_result(place).isdisjoint(keys)

    def names_in_result(self, place: Place) -> set[str]:
        """Return the names, in lower case, under which the result may have a field unchanged."""
        renamed = syntax.renamed_columns(self._tables.nodes)
        names = {name_in_query(place)}
        while more := {alias for alias, original in renamed if original in names} - names:
            names |= more
        return names - {alias for alias, original in renamed if original not in names}

    def may_use(self, column: str) -> bool:
        """False if the query surely does not need this column of the topic."""
        nodes = self._tables.nodes
        is_named = column.lower() in self._names or (column == TIMESTAMP and self._keeps_times)
        return is_named or syntax.has_star(nodes) or syntax.uses_unnamed_columns(nodes)

    @property
    def _keeps_times(self) -> bool:
        """True if each row becomes a record with the timestamp of the one that it comes from."""
        return self._options.target is not None and self._is_per_record

    @property
    def _written_columns(self) -> Sequence[str]:
        """The columns such as `_key` that become parts of the target's records."""
        if self.is_view:
            return (KEY,)
        return () if self._options.window_ms else WRITTEN_COLUMNS

    @property
    def has_own_times(self) -> bool:
        return self._keeps_times and syntax.defines(self._tables.nodes, TIMESTAMP)

    def _warn_of_zone(self, columns: pa.Schema) -> None:
        """Warn if the query may give other rows than it did when it ran once, in the local zone."""
        if self._options.time_zone or self.zone_note or not (time.timezone or time.daylight):
            return
        places = (at for at, kind in simple_types(pa.struct(columns)) if getattr(kind, "tz", None))
        uses_times = not self._identifiers.isdisjoint([*ZONE_WORDS, *map(name_in_query, places)])
        window_ms = self._options.window_ms or 1
        if uses_times or window_ms > HOUR_MS or time.timezone * 1000 % window_ms:
            self._warn(
                "the hours and days of this query are those of UTC, not of this machine's time "
                "zone; --time-zone chooses one, and `--time-zone UTC` ends this warning"
            )

    @property
    def _is_per_record(self) -> bool:
        return self._options.window_ms is None and not self.is_view

    def _choose_topics(self, topics: Sequence[str]) -> None:
        found = topics_among(self._tables.names, topics)
        ctes = {
            entry["key"].lower()
            for node in self._tables.nodes
            for entry in node.get("cte_map", {}).get("map", ())
        }
        names = [name for name in found if name.lower() not in ctes] or found
        if not names:
            raise InvalidArgument(
                "the query names no topic that exists and that you may see; "
                "`raftlog topics list` shows the topics"
            )
        options = self._options
        self.tables = sorted(
            set(topics_named([*options.latest, *options.latest_rows], topics, names))
        )
        streams = [name for name in names if name not in self.tables]
        if len(streams) > 1:
            raise InvalidArgument(
                f"a continuous query reads one topic as a stream, but this one reads "
                f"{' and '.join(streams)}. It can join local files, and the topics that --latest "
                "or --latest-rows name. For joins of streams, see `raftlog docs continuous-sql`"
            )
        if options.target and (own := {options.target, errors_topic_of(options.target)} & {*names}):
            raise InvalidArgument(f"the query would read its own rows from {min(own)}")
        self.topic = (streams or self.tables)[0]
        self.is_view = not streams
        if self.is_view and (options.window_ms or options.since_ms):
            raise InvalidArgument(
                "--window and --from need a stream, but the query reads only tables; "
                "leave them out, and group or filter by a column of time"
            )

    @property
    def database(self) -> duckdb.DuckDBPyConnection:
        return self._database

    @property
    def text(self) -> str:
        """The text that DuckDB runs, once the query is bound."""
        return self._text

    @property
    def selected(self) -> pa.Schema:
        """The columns of that text. `schema` lacks the surplus ones."""
        return self._selected

    def columns_of(self, table: str) -> list[str]:
        return list(self._table_rows[table].column_names)

    def use_table(
        self,
        name: str,
        rows: StoredRows,
        columns: pa.Schema,
        traced_types: Mapping[Place, TracedType],
    ) -> None:
        """Set where the rows of one of the `tables` are, and the columns that the query sees."""
        self.is_bound = (
            self.is_bound
            and columns == self._table_rows[name].schema
            and _traits_of(traced_types) == _traits_of(self._traced_types[name])
        )
        self._table_rows[name] = empty_table(columns)
        self._stored[name] = rows
        self._traced_types[name] = traced_types
        if not self.is_bound:
            self._register_stored(name)

    def _register_stored(self, name: str) -> None:
        text = self._stored[name].query_of(self.columns_of(name))
        self._database.register(name, self._database.sql(text))

    def use_meanings(self, name: str, meanings: Meanings) -> None:
        """Set what the columns of one of the `tables` are in PostgreSQL."""
        has_rows = any(function_of(node) == "row" for node in self._tables.nodes)
        if not (has_rows or self.has_word("desc")):  # A first null then changes no conversion.
            meanings = {at: replace(each, has_nulls=False) for at, each in meanings.items()}
        known = self._captured.meanings
        self.is_bound = self.is_bound and meanings == known.get(name)
        self._captured = self._captured._replace(meanings={**known, name: meanings})

    def use_definitions(self, definitions: Mapping[str, Definition]) -> None:
        """Raise OtherAnswer if the databases of these captured topics would give another answer.

        A time zone that the user has chosen may differ from theirs.
        """
        definitions = {**self._definitions, **definitions}
        if definitions == self._definitions:
            return
        options = self._options
        nodes = self._tables.nodes
        known = self.zone_note
        self.zone_note = zone_warning(
            nodes,
            definitions,
            zone=options.time_zone or UTC,
            way_to=self._way_to_zone,
        )
        if self.zone_note and not options.time_zone:
            raise OtherAnswer(f"{self.zone_note}. To compute in UTC, give --time-zone UTC")
        of_tables = {name: each for name, each in definitions.items() if name in self.tables}
        refuse_lacking_children(nodes, of_tables, after_edit=options.after_edit)
        self._definitions = definitions
        if self.zone_note and self.zone_note != known:
            self._warn(LogOnly(self.zone_note))
        for warning in declaration_warnings(definitions, self.wanted_by_topic, self.tables):
            self._warn(warning)

    @property
    def _missing_column_help(self) -> str:
        """The end of the error for an unknown column. A captured table has no undeclared ones."""
        lines = [
            f"\nThe table {table.name} has the columns "
            f"{', '.join(column.name for column in table.columns)}."
            for table in self._definitions.values()
        ]
        if not self._definitions.keys() >= self.wanted_by_topic.keys():
            lines.append(DECLARE_FIELD)
        return "".join(lines)

    def _way_to_zone(self, zone: str) -> str:
        options = self._options
        size_ms = options.window_ms
        moves_windows = size_ms and Grid.of(size_ms, zone) != Grid.of(size_ms, options.time_zone)
        if not (options.target and moves_windows):
            return "give " + options.with_new(f"--time-zone {zone}")
        advice = f"give --time-zone {zone} and a new target, because its windows move"
        if not options.decisions.job:
            return advice
        retire = shell_command("raftlog", "groups", "delete", names=[group_of(options.target)])
        return f"{advice}, and run `raftlog jobs reload` and then `{retire}`"

    def continue_from(self, stored: Position | None) -> None:
        """Keep the results of a query that an earlier release has stored."""
        edit = "edit the query" if self._options.decisions.job else "start it again"
        way = f"to correct them, {edit}{self._options.after_edit}"
        self._way_to_numbers = way if stored and not stored.facts.has_numbers else None
        captured = self._captured._replace(
            way_to_convert=way if stored and not stored.facts.has_meanings else None,
            way_to_widen=way if stored and not stored.facts.has_digits else None,
        )
        self.is_bound = self.is_bound and captured == self._captured
        self._captured = captured

    def _note(self, warning: str) -> None:
        self.notes[warning] = None
        self._warn_once(warning)

    def _warn_of_doubles(self) -> None:
        for table, traced_types in self._traced_types.items():
            for place, traced in traced_types.items():
                if traced.is_computed and place in self._captured.meanings.get(table, ()):
                    self._captured.warn(doubles_warning(table, place[0]))

    def _check_numbers(self) -> None:
        """Refuse to give other results than an earlier release did for numbers in strings."""
        for table in self._table_rows if self._way_to_numbers else ():
            for place, traced in self._traced_types[table].items():
                if isinstance(traced, TextNumber) and traced.is_used and not traced.has_words:
                    raise InvalidArgument(
                        f"the query has compared the numbers in {text_of_place(place)} of {table} "
                        f"as text; {self._way_to_numbers}"
                    )

    def _load_files(self) -> None:
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:
            self._views = self._read_files(self._topics, Path(folder))

    def _text_with_views(self) -> str:
        views = {view.file: str(view) for view in self._views}
        text = rewritten(self._database, self._options.text, self._tables, (), views)
        return sql_text.without_ending(text)

    def _plans(self) -> dict[str, str]:
        """Return DuckDB's plans, in which only `topic` is an Arrow table."""
        for name in self._stored.keys() - {self.topic}:
            self._register_stored(name)
        return dict(self._database.sql(f"explain (format json) {self._text}").fetchall())

    def _read_files(self, topics: Sequence[str], folder: Path) -> list[FileView]:
        """Copy each file into a table, and return the views that stand for them."""
        database = self._database
        views = views_of_files(
            database, self._options.text, self._tables, topics, folder, self._warn
        )
        known = {view.file for view in views}
        for number, file in enumerate(self._files):
            if file.text not in known and (file.function or not FILE_MARKS.isdisjoint(file.name)):
                names = database.sql(file.query).columns
                schema = f"raftlog_file_{number}"
                views.append(FileView(file.text, schema, file.alias, names, {}, file.query))
        for view in views:
            database.execute(f"create or replace table {view.schema}_rows as {view.query}")
        return [view._replace(query=f"from {view.schema}_rows") for view in views]

    def bind(self, columns: pa.Schema, numbers: Mapping[Place, TracedType] | None = None) -> None:
        """Check the query with these columns of the topic, and set the `schema` of its rows.

        `numbers` are the stream's fields of numbers in strings. They hold for later calls too.
        """
        if numbers is not None:
            self._traced_types[self.topic] = numbers
        of_stream = self._traced_types.get(self.topic, {})

        def register() -> dict[str, list[Column]]:
            self._database.register(self.topic, empty_table(columns))
            of_topic = {self.topic.lower(): columns_of(columns.names, of_stream)}
            of_tables = {
                name.lower(): columns_of(rows.column_names, self._traced_types[name])
                for name, rows in self._table_rows.items()
            }
            return register_views(self._database, self._views) | of_topic | of_tables

        traced_types = {view.file: view.traced_types for view in self._views} | self._traced_types
        self.notes = {}
        with _own_errors(self._missing_column_help):
            self._text = converted_text(
                self._database,
                self._text_with_views(),
                traced_types,
                register,
                self._tables.uses,
                self._captured,
                may_bind=True,
            )
            self._warn_of_doubles()
            self._check_numbers()
            for name in self._written_columns:
                if self._options.target and syntax.defines(self._tables.nodes, name):
                    self._text = with_own_column(self._database, self._text, name)
            result = with_bignums_as_text(self._database.sql(self._text))
            check_exportable(result)
            self._order_by = ""
            plans = self._plans()
            refuse_null_words(plans["logical_opt"])
            if self._is_per_record:
                plan = json.loads(plans["logical_plan"])[0]
                check_per_record(plan, self.topic)
                if may_reorder(plan):
                    self._keep_order(columns, result.columns)
            # The limit keeps it from running. Without records, `1 // count(*)` would fail.
            kinds = map(
                with_json, result.limit(0).to_arrow_table().schema.types, result.types, strict=True
            )
            names = distinct(map(sql_text.as_written, self._with_surplus(result.columns, columns)))
            for name in self._stored:  # The steps above have put empty tables in their places.
                self._register_stored(name)
            self.schema = pa.schema(zip(names, kinds, strict=True))
            self._check_names()
            self._warn_of_zone(columns)
            for view in self._views:
                check_doubts(self._database, self._text, view, self._warn)
                view.report(self._warn, is_saved=False)
            if self._keeps_times and TIMESTAMP not in self.schema.names:
                self._select_timestamp(columns)
        self._selected = self.schema
        self.schema = pa.schema(each for each in self._selected if SURPLUS not in each.name)
        self._columns = columns
        self.is_bound = True
        self.bind_count += 1

    def _with_surplus(self, names: list[str], columns: pa.Schema) -> list[str]:
        """A row gets the key and the time of the stream, or in a view those of the first table."""
        nodes = self._tables.nodes
        if not (self.tables and syntax.has_star(nodes)):
            return names
        defined = {each for each in OF_RECORD if syntax.defines(nodes, each)}
        source = self._table_rows if self.is_view else {self.topic: empty_table(columns)}
        return with_surplus(
            names,
            of_source=starred_positions(self._database, self._text, source),
            of_tables=starred_positions(self._database, self._text, self._table_rows),
            asked=syntax.selected_names(nodes) | defined,
        )

    def plan_with(self, columns: pa.Schema) -> Plan | None:
        """Return the plan for other columns of the topic, or None if the query fails with them."""
        database = self._database
        database.execute(f"set disabled_optimizers = '{HIDING_OPTIMIZERS}'")
        try:
            database.register(self.topic, empty_table(columns))
            names = [sql_text.as_written(name).lower() for name in database.sql(self._text).columns]
            plans = dict(database.sql(f"explain (format json) {self._text}").fetchall())
            refuse_null_words(plans["logical_opt"])
        except duckdb.Error, InvalidArgument:
            return None
        finally:
            database.execute("reset disabled_optimizers")
        has_key = all(name.lower() in distinct(names) for name in self._options.key)
        return Plan(plans["physical_plan"], names) if has_key else None

    def _keep_order(self, columns: pa.Schema, selected: Sequence[str]) -> None:
        """Sort the rows like their records, so that the last row of a key is its newest."""
        for column in self._spellings_of(OFFSET, columns):
            order_by = f" order by {column}"
            with suppress(duckdb.BinderException):
                self._database.sql(self._text + order_by)
                self._order_by = order_by
                return
        advice = self._advice_for(OFFSET, places="each subquery and each part of a union")
        if self._options.target and (self._options.key or KEY in map(str.lower, selected)):
            raise InvalidArgument(
                f"an old row of a key could be written after a newer one; {advice}"
                + self._options.after_edit
            )
        self._warn(
            f"the rows may be written in another order than their records; {advice} to keep it"
        )

    def _spellings_of(self, column: str, columns: pa.Schema) -> list[str]:
        """Return the ways to name a column of the topic, the most exact first.

        A file that was exported from a topic has such columns, too. The bare name may then be the
        file's, so it counts only if it is the topic's, or if the user has selected it.
        """
        nodes = self._tables.nodes
        aliases = syntax.aliases_of(nodes, self.topic)
        spellings = [f"{sql_text.quoted_name(alias)}.{column}" for alias in aliases]
        is_doubtful = self._lookup_with(column) and column not in syntax.selected_names(nodes)
        if not is_doubtful or self._is_of_topic(column, columns):
            spellings.append(column)
        return spellings

    def _is_of_topic(self, column: str, columns: pa.Schema) -> bool:
        """True if the bare name gets another type when the topic's column does."""
        text = sql_text.with_first_column(self._text, column)
        changed = columns.set(columns.get_field_index(column), OTHER_TYPES.field(column))
        try:
            return self._types_of(text, changed)[0] != self._types_of(text, columns)[0]
        except duckdb.Error:
            return False
        finally:
            self._database.register(self.topic, empty_table(columns))

    def _types_of(self, text: str, columns: pa.Schema) -> list[str]:
        self._database.register(self.topic, empty_table(columns))
        return list(map(str, self._database.sql(text).types))

    def _lookup_with(self, column: str) -> str | None:
        """Return a file or a table that has this column."""
        names = {view.file: view.names for view in self._views}
        names |= {table: rows.column_names for table, rows in self._table_rows.items()}
        return next((each for each in names if column in map(str.lower, names[each])), None)

    def _advice_for(self, column: str, *, places: str) -> str:
        """Return how a query can keep a column of the topic that its result has lost."""
        if lookup := self._lookup_with(column):
            return f"{lookup} has a column {column} too, so join it with the topic itself"
        return f"select {column} in {places}"

    def _select_timestamp(self, columns: pa.Schema) -> None:
        """Add the records' timestamps to the result.

        With the time of writing, a query that follows would put a whole backlog into one window.
        """
        self._database.register(self.topic, empty_table(columns))
        for column in self._spellings_of(TIMESTAMP, columns):
            text = sql_text.with_first_column(self._text, column)
            with suppress(duckdb.Error):
                kinds = self._database.sql(text).types
                # A subquery may have given this name to a text or a number.
                if len(kinds) > len(self.schema) and str(kinds[0]).startswith("TIMESTAMP"):
                    self._text = text
                    self.schema = self.schema.insert(0, columns.field(TIMESTAMP))
                    return
        advice = self._advice_for(TIMESTAMP, places="each subquery")
        raise InvalidArgument(
            f"the rows would lose the time of their records; {advice}{self._options.after_edit}"
        )

    def _check_names(self) -> None:
        names = [name for name in self.schema.names if SURPLUS not in name]
        if self._options.window_ms and WINDOW_START in map(str.lower, names):
            raise InvalidArgument(
                f"each row gets a column {WINDOW_START}; leave out or rename yours"
            )
        for name in self._options.key:
            if name not in names:
                raise InvalidArgument(
                    f"the result has no column {name!r} for --key; it has: {', '.join(names)}"
                )
        if self._options.target is not None:
            self._check_record_columns()

    def _check_record_columns(self) -> None:
        """Refuse columns that the user has asked for, and that the target would not get."""
        written = self._written_columns
        has_star = syntax.has_star(self._tables.nodes)
        asked = syntax.selected_names(self._tables.nodes) | (set(self._options.key) - {KEY})
        in_subqueries = syntax.names_in_any_select(self._tables.nodes)
        for field in self.schema:
            name = field.name
            keeps_order = name == OFFSET and bool(self._order_by)
            if keeps_order and "union" in self._names:
                continue  # A union needs this column to keep the order.
            if name in OF_RECORD and name not in written:
                problem = (
                    f"the target has a column {name} of its own; rename yours, as with "
                    f"`{name} as source{name}`"
                )
                if name in asked or not has_star:
                    raise InvalidArgument(problem)
                if name in in_subqueries and not keeps_order:  # Perhaps only the subquery needs it.
                    self._warn(f"{problem}, or the rows lack it")
            # A cast fails for one record only, which is then set aside.
            if name == TIMESTAMP and name in written and pa.types.is_string(field.type):
                raise InvalidArgument(f"the column {name} is text; cast it with ::timestamptz")

    def passes_deletes(self, columns: pa.Schema) -> bool:
        """True if the target may get tombstones. `columns` are those of the topic."""
        if not self._keeps_times or TOMBSTONE not in self.schema.names:
            return False
        if TOMBSTONE in syntax.selected_names(self._tables.nodes):
            return True
        # A star selects the column, but most filters drop a row of nulls. Try one. That proves
        # nothing for a filter by key or by time.
        nulls = [
            pa.array([True]) if each.name == TOMBSTONE else pa.nulls(1, each.type)
            for each in columns
        ]
        with suppress(*RECORD_ERRORS):
            if len(self._rows_of(pa.table(nulls, names=columns.names))):
                return True
        return TOMBSTONE not in self._identifiers and not self._identifiers.isdisjoint(OF_RECORD)

    def refresh_files(self) -> bool:
        """Read the files again if one has changed, and return True. A bad one changes nothing."""
        if not self.is_bound or (seen := versions_of(self._files)) == self._file_versions:
            return False
        # With half of a file, a join would drop records for good.
        pause(QUIET_S, self._on_wait)
        versions = versions_of(self._files)
        if is_unfinished(seen, versions):
            self.file_problem = (
                "a file is being written, so the query keeps its earlier rows; "
                "if it never stops growing, write it elsewhere, and rename a complete copy to the "
                "query's file, at most every 2 seconds"
            )
            return False
        earlier_views = self._views
        earlier_schema = self.schema
        changed = [path for path in versions if versions[path] != self._file_versions.get(path)]
        self._file_versions = versions
        self._database.begin()
        try:
            with _own_errors(self._missing_column_help):
                self._load_files()
                self.bind(self._columns)
            pause(SHORT_QUIET_S, self._on_wait)
            if is_overwritten(versions, versions_of(self._files)):
                raise ClientError("it was written while it was read; replace it by renaming")
            self._database.commit()
            self.file_problem = None
        except ClientError as error:
            self._database.rollback()
            self._views = earlier_views
            self.bind(self._columns)
            reason = str(error).removesuffix(self._missing_column_help)
            self.file_problem = (
                f"a file has changed, but the query keeps its earlier rows: {reason}; "
                f"correct {' or '.join(changed) or 'the file'}, which is then read again"
            )
        self.is_bound = self.schema == earlier_schema
        return True

    def check_times(self, topic: str, rows: pa.Table) -> None:
        """Raise Obstacle if a row would get a wrong answer, because its time is text."""
        if topic in self._options.latest_rows:  # PostgreSQL compares its own text as text, too.
            return
        for comparison in self._time_comparisons:
            try:
                for batch in rows.to_batches():
                    comparison.check(topic, batch)
            except InvalidArgument as error:
                self._warn(LogOnly(error))  # It quotes a value, which the status must not.
                raise Obstacle(
                    f"a time would be compared as text; {comparison.advice}"
                    + self._options.after_edit
                ) from None

    def run(self, records: pa.Table, earlier: Earlier = NO_EARLIER) -> Result:
        """Return the rows for these records, without the records at which the query fails."""
        self.check_times(self.topic, records[earlier.record_count :])
        # Always try all records first. A divisor that was 0 in the last step may be more by now.
        with suppress(*RECORD_ERRORS):
            return Result(self._rows_of(records), {})
        # An aggregate can fail for a good record alone, so suspect the earlier ones last.
        failures = earlier.failures | dict(self._failing(records[earlier.record_count :]))
        with suppress(*RECORD_ERRORS):
            return Result(self._rows_of(_without(records, failures)), failures)
        failures |= self._failing(_without(records, failures))
        try:
            return Result(self._rows_of(_without(records, failures)), failures)
        except RECORD_ERRORS as error:
            # It may quote a value, which the status must not.
            self._warn(LogOnly(_reason_of(error)))
            raise Obstacle(
                "the query fails, and no single record is the cause; its log has DuckDB's error"
            ) from None

    def _failing(self, records: pa.Table) -> Iterator[tuple[tuple[int, int], str]]:
        """Yield each record at which the query fails alone. An error names no row."""
        self._on_wait()
        try:
            self._rows_of(records)
        except RECORD_ERRORS as error:
            if len(records) > 1:
                # Quarters take as many runs as halves for one failing record, and fewer for many.
                size = -(-len(records) // 4)
                for start in range(0, len(records), size):
                    yield from self._failing(records[start : start + size])
            else:
                place = records[PARTITION][0].as_py(), records[OFFSET][0].as_py()
                yield place, f"the query fails: {_reason_of(error)}"

    def view_rows(self, scope: str | None = None) -> pa.Table:
        """Return a view's rows, or those that meet a condition on their `numbered_names`.

        It leaves no failing row out, so it raises RECORD_ERRORS.
        """
        if scope is None:
            return self._result_of(self._text)
        numbered = dict(zip(self.schema.names, numbered_names(len(self.schema)), strict=True))
        names = (numbered.get(name, f"surplus{n}") for n, name in enumerate(self._selected.names))
        return self._result_of(f"from ({self._text}\n) result({', '.join(names)}) where {scope}")

    def _rows_of(self, records: pa.Table) -> pa.Table:
        if not len(records):  # A total would have a row.
            return empty_table(self.schema)
        self._database.register(self.topic, records)
        return self._result_of(self._text + self._order_by)

    def _result_of(self, text: str) -> pa.Table:
        try:
            result = self._database.sql(text)
            rows = with_bignums_as_text(result).to_arrow_table()
        except RECORD_ERRORS:
            raise
        except duckdb.OutOfMemoryException:
            advice = BEYOND_MEMORY if self.tables else "raise --memory, or choose a shorter window"
            raise Obstacle(f"the query needs more memory; {advice}") from None
        except duckdb.Error as error:
            raise ClientError(f"the query fails: {_reason_of(error)}") from None
        rows = rows.rename_columns(self._selected.names).select(self.schema.names)
        return cast_rows(rows, self.schema)


def _traits_of(traced_types: Mapping[Place, TracedType]) -> object:
    return {at: (each.name, each.has_words, each.is_text) for at, each in traced_types.items()}


def _memory_limit(options: Options) -> int:
    """DuckDB needs room to compute beside the tables and a view's result, which it also keeps."""
    share_count = 3 if options.latest or options.latest_rows else 1
    return max(share_count * options.memory_bytes, 2**27)


def _without(records: pa.Table, failures: Reasons) -> pa.Table:
    partitions = records[PARTITION].to_numpy()
    offsets = records[OFFSET].to_numpy()
    is_kept = np.ones(len(records), bool)
    for row in np.flatnonzero(np.isin(offsets, [offset for _, offset in failures])):
        is_kept[row] = (int(partitions[row]), int(offsets[row])) not in failures
    return records.filter(is_kept)


def empty_table(schema: pa.Schema) -> pa.Table:
    """`Schema.empty_table` fails if a struct or a list has JSON."""
    return pa.Table.from_batches([], schema)


@contextmanager
def _own_errors(missing_column_help: str = DECLARE_FIELD) -> Iterator[None]:
    try:
        yield
    except duckdb.Error as error:
        reason = _reason_of(error)
        if NO_COLUMN.match(reason):
            reason += missing_column_help
        raise InvalidArgument(reason) from None


def _reason_of(error: Any) -> str:
    return str(error).partition("\n\nLINE ")[0]
