"""Runs a DuckDB query in which topics are tables. DuckDB downloads nothing.

Each attempt opens a new database, finds the tables in the parsed query, rewrites the text, and
registers the topics as data sets. If arithmetic overflows before the caller has seen a row, the
next attempt computes with a wider type. If a value after the sample does not fit its column, the
next attempt has it in its sample.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import datetime
from functools import cache, partial
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from raftlog.base.extras import require_version
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.progress import OnProgress
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import Place

from .. import SAMPLE_DEFAULT
from ..changes.completeness import checked_cut
from ..changes.latest import LatestRows
from ..client import TableClient
from ..columns import RAW_VALUE, UNDECODED, distinct
from ..conditions import cut_for
from ..confinement import confine
from ..declared import Wanted, wanted_by_topic
from ..duckdb_types import check_exportable, with_json
from ..formats.nested_casts import cast_rows
from ..late_values import LateValues, ReadAgain
from ..query_thread import QueryThread
from ..query_uses import ColumnUses, TableUses, name_in_query
from ..scan import count_of
from ..table import Cut, Misfits, TopicTable, progress_of
from ..text_numbers import NumbersInText, as_text_warning, with_one_spelling
from . import text as sql_text
from .captured.queries import Captured
from .csv import FileView, with_bignums_as_text
from .nested import replacements
from .other_answers import declaration_warnings, refuse_lacking_children, zone_of_databases
from .overflow import (
    HELD_BYTES_MAX,
    OVERFLOW,
    Operand,
    Operands,
    Overflow,
    held,
    spooled,
    warning_of,
)
from .pipes import is_pipe, with_copied_pipes
from .scopes import Column, columns_of
from .short_names import ShortNames
from .tables import (
    check_doubts,
    converted_text,
    register_views,
    rewritten,
    tables_in,
    topics_among,
    topics_named,
    views_of_files,
)
from .times_in_text import TimeComparison, time_comparisons

require_version("SQL", duckdb, extra="tables")

OFFLINE: Final = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
}
RESULT_ROWS: Final = 8192  # The size of a batch of the result.
ATTEMPTS_MAX: Final = 5  # Each attempt after an overflow widens one more column.
ANY_TOPIC: Final = ""  # It takes the declarations that name no topic.
WRONG_QUERY: Final = (duckdb.ParserException, duckdb.BinderException, duckdb.CatalogException)
OUT_OF_MEMORY: Final = "Out of Memory"
NO_TABLE: Final = re.compile(r"Catalog Error: Table with name (.+) does not exist!")
NO_COLUMN: Final = re.compile(
    r"Binder Error: (Referenced (column|table) .* not found|.* does not have a column named"
    r"|Could not find key|Column .* (not found|does not exist)|No matching columns"
    r"|Cannot extract field)"
)
WRONG_TYPE: Final = re.compile(
    r"Binder Error: (No function matches|Cannot (compare|mix))"
    r"|Conversion Error: Could not convert string"
)
NUMBER_AS_TEXT: Final = re.compile(
    r"Binder Error: No function matches .*\((BIGINT|DOUBLE|DECIMAL)\b(?s:.*)\(string VARCHAR"
)
NO_EXTENSION: Final = re.compile(r"(.* exists in the \w+ extension)\.\n")


class OutOfMemory(ClientError):
    """The query needs more memory than DuckDB may use."""


class Request(NamedTuple):
    """The arguments of `query` that all its attempts have in common."""

    text: str
    registry: str | None
    sample: int
    latest: Sequence[str]
    types: Sequence[str]
    is_one_of_several: bool
    confined_bytes: int | None
    latest_rows: Sequence[str]
    late: LateValues
    is_saved: bool
    all_versions: bool
    accepts_loss: bool


@contextmanager
def query(
    client: TableClient,
    text: str,
    *,
    warn: Callable[[str], None],
    progress: OnProgress = lambda report: None,
    check: Callable[[], None] = lambda: None,
    registry: str | None = None,
    sample: int = SAMPLE_DEFAULT,
    latest: Sequence[str] = (),
    latest_rows: Sequence[str] = (),
    all_versions: bool = False,
    accepts_loss: bool = False,
    types: Sequence[str] = (),
    is_one_of_several: bool = False,
    confined_bytes: int | None = None,
    late: LateValues | None = None,
) -> Iterator[pa.RecordBatchReader]:
    """Run one SELECT, and return its rows while they are computed.

    The end offsets of all topics are fixed first, so a topic has the same rows wherever the query
    names it.

    Args:
        check: Called for each batch, and several times a second while DuckDB computes. It may
            raise to end the query.
        latest: The topics that have only the last record of each key.
        latest_rows: The topics of changes to show as the resulting tables.
        all_versions: Do not add the targets of windows and views to `latest`.
        accepts_loss: Only warn of latest rows that may be missing or outdated.
        is_one_of_several: The options are for several queries, so this one need not read the
            topics in `latest`.
        confined_bytes: If given, the query can read only topics, and DuckDB has this much memory.
        late: Given by a caller that saves the rows to a file. They may then raise ReadAgain.

    Raises:
        ClientError: The query has failed. The rows can raise this too.
    """
    warn = cache(warn)  # Each attempt has the same warnings.
    request = Request(
        text,
        registry,
        sample,
        latest,
        types,
        is_one_of_several,
        confined_bytes,
        latest_rows,
        late or LateValues(),
        is_saved=late is not None,
        all_versions=all_versions,
        accepts_loss=accepts_loss,
    )
    widened: list[Operand] = []
    overflows: list[Overflow] = []
    with ExitStack() as stack:
        if _reads_pipe(request):
            request.late.forbid_restarts()
            request = request._replace(text=with_copied_pipes(text, stack))
        while True:
            try:
                rows = stack.enter_context(
                    _attempt(
                        client, request, widened, Scans(client, warn, progress, request.late), check
                    )
                )
                break
            except ReadAgain:
                continue
            except Overflow as overflow:
                overflows.append(overflow)
                operand = overflow.operand
                if (
                    operand is None
                    or not operand.may_widen
                    or len(overflows) == ATTEMPTS_MAX
                    or _reads_pipe(request)
                ):
                    raise overflows[0] from None
                widened.append(operand)
            except InvalidArgument:
                if not overflows:
                    raise
                raise overflows[0] from None  # A function does not take the wider type.
        for operand in widened:
            warn(warning_of(operand))
        yield rows


def check_options(
    client: TableClient, *, latest: Sequence[str], types: Sequence[str], registry: str | None
) -> None:
    """Raise ClientError if these arguments of `query` are wrong whatever the query is."""
    topics = client.topic_names()
    short = ShortNames(topics, latest)
    types = short.in_types(types)
    for name in short.in_option(latest):
        if not topics_among([[name]], topics):
            raise InvalidArgument(
                f"the latest records of {name!r} are wanted, but there is no such topic"
            )
    named = {text.partition(":")[0] for text in types}.intersection(topics)
    for topic in sorted(named) or [ANY_TOPIC]:
        wanted = wanted_by_topic(types, read=[topic], topics=topics)
        wanted[topic].resolve(lambda: client.registry(registry))


def _reads_pipe(request: Request) -> bool:
    """True if the query names a file that can be read only once."""
    names = [token.name for token in sql_text.tokens_of(request.text) if token.is_string]
    return request.confined_bytes is None and any(map(is_pipe, names))


@contextmanager
def _attempt(
    client: TableClient,
    request: Request,
    widened: Sequence[Operand],
    scans: Scans,
    check: Callable[[], None],
) -> Iterator[pa.RecordBatchReader]:
    """Run a query, which computes with wider types for the `widened` fields. Raises Overflow."""
    confined_bytes = request.confined_bytes
    request.late.begin_attempt()
    with ExitStack() as stack:
        spill = ""  # A confined query has no temporary directory.
        if confined_bytes is None:
            spill = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-sql-"))
        stack.callback(scans.warn_of_misfits)
        database = stack.enter_context(duckdb.connect(config={**OFFLINE, "temp_directory": spill}))

        def cancel() -> None:
            database.interrupt()
            scans.stop()

        thread = stack.enter_context(closing(QueryThread(cancel=cancel, check=check)))
        with scans.own_errors():
            database.execute("set enable_progress_bar = false").fetchall()
            if confined_bytes is not None:
                confine(database, memory_bytes_max=confined_bytes)
            text = _prepare(client, database, request, widened, scans, spill)
            result = thread.compute(lambda: with_bignums_as_text(database.sql(text)))
            check_exportable(result)
            sql_types = result.types
            rows = thread.compute(lambda: result.to_arrow_reader(RESULT_ROWS))

        @stack.callback
        def close_rows() -> None:
            # DuckDB waits for its threads when it closes a query, but does not interrupt them.
            thread.halt()
            rows.close()

        kinds = map(with_json, rows.schema.types, sql_types, strict=True)
        schema = pa.schema(
            zip(distinct(map(sql_text.as_written, rows.schema.names)), kinds, strict=True)
        )

        def computed() -> Iterator[pa.RecordBatch]:
            with scans.own_errors():
                while (batch := thread.compute(lambda: next(rows, None))) is not None:
                    yield cast_rows(batch.rename_columns(schema.names), schema)

        # A query can run again only while the caller has none of its rows. So if a type may change,
        # compute rows ahead: all of them into a file, or the first ones into memory.
        batches = computed()
        may_meet_odd_value = scans.is_guessing and not request.is_saved
        if spill and (scans.operands.has_wide_decimals or may_meet_odd_value):
            with scans.own_errors():
                batches = stack.enter_context(
                    spooled(schema, batches, Path(spill, "result.arrows"))
                )
        elif scans.operands or may_meet_odd_value:
            holds_many = bool(spill) and scans.operands.may_widen
            batches = held(batches, size_bytes_max=HELD_BYTES_MAX if holds_many else 0)
        if not request.is_saved:
            request.late.forbid_restarts()
        yield pa.RecordBatchReader.from_batches(schema, batches)


def _prepare(
    client: TableClient,
    database: Any,
    request: Request,
    widened: Sequence[Operand],
    scans: Scans,
    spill: str,
) -> str:
    """Register the files and topics of a query in the database, and return the text to run."""
    text = request.text
    topics = scans.topic_names = client.topic_names()
    if sql_text.is_show_tables(text):
        visible = sorted(topic for topic in topics if not topic.startswith("__"))
        text = sql_text.select_of_names(visible)
    is_confined = request.confined_bytes is not None
    tables = tables_in(database, text, topics, is_confined=is_confined)
    short = ShortNames(topics, (*request.latest, *request.latest_rows), has_files=not is_confined)
    if (full_text := short.in_query(text, tables)) != text:
        text = full_text
        tables = tables_in(database, text, topics, is_confined=is_confined)
    names = topics_among(tables.names, topics)

    views = []
    if spill:
        views = views_of_files(database, text, tables, topics, Path(spill), scans.warn)
    text = rewritten(database, text, tables, widened, {view.file: str(view) for view in views})

    latest, latest_rows = (
        topics_named(short.in_option(given), topics, topics if request.is_one_of_several else names)
        for given in (request.latest, request.latest_rows)
    )

    wanted = wanted_by_topic(short.in_types(request.types), read=names, topics=topics)
    json_names = sql_text.names_used_as_json(sql_text.tokens_of(text))
    names_partition = sql_text.names_partition(sql_text.tokens_of(text))
    way_to_accept = None if request.accepts_loss else "give `raftlog sql` the option --accept-loss"
    # Fix the end offsets of all topics before the first one is sampled.
    found = client.find_to_read(names, scans.warn)
    opened = []
    meanings = {}
    definitions = {}
    for topic in found:
        of_topic = replace(
            wanted[topic.name],
            json_names=json_names,
            uses=tables.uses.of_table(topic.name),
            query=text,
        )
        table: TopicTable
        cut = Cut(
            topic.offsets, is_latest=topic.name in latest_rows, is_by_partition=names_partition
        )
        if topic.name in latest_rows:
            table = LatestRows(
                client,
                topic,
                cut,
                scans,
                registry=request.registry,
                wanted=of_topic,
                way_to_accept=way_to_accept,
            )
            meanings[topic.name] = table.meanings
            definitions[topic.name] = table.definition
        else:
            is_chosen = request.all_versions or topic.name in latest
            cut, definitions[topic.name] = checked_cut(
                client,
                topic,
                cut,
                scans,
                is_latest=topic.name in latest if is_chosen else None,
                way_to_accept=way_to_accept,
            )
            table = client.open(
                topic,
                scans,
                registry=request.registry,
                sample=request.sample,
                within=cut,
                wanted=of_topic,
                is_for_sql=True,
                late=request.late,
            )
            scans.may_lack_fields |= table.may_lack_fields
            scans.is_guessing |= table.is_guessing
        opened.append(TopicDataset(table, scans, cut))

    described = {name: each for name, each in definitions.items() if each is not None}
    of_rows = {name: each for name, each in described.items() if name in latest_rows}
    # PostgreSQL compares its own text as text, too.
    scans.comparisons = dict.fromkeys(set(names) - set(of_rows), time_comparisons(tables.nodes))
    refuse_lacking_children(tables.nodes, of_rows)
    if zone := zone_of_databases(tables.nodes, described, latest_rows):
        database.execute("set TimeZone = ?", [zone]).fetchall()
    else:
        _check_time_zone(database, scans.warn)
    for warning in declaration_warnings(described, wanted, latest_rows):
        scans.warn(warning)
    traced_types = {view.file: view.traced_types for view in views}
    traced_types |= {each.table.topic.name: each.table.traced_types for each in opened}
    captured = Captured(meanings, scans.warn, collated=set())
    register = partial(
        _register, database, opened, views, captured, hides_bytes=tables.uses.hides_bytes
    )
    may_bind = not _reads_pipe(request)
    text = converted_text(
        database,
        text,
        traced_types,
        register,
        tables.uses,
        captured,
        may_bind=may_bind,
    )
    for view in views:
        check_doubts(database, text, view, scans.warn, may_bind=may_bind)
        view.report(scans.warn, is_saved=request.is_saved)
        _add_operands(database, view, tables.uses, widened, scans.operands)
    for name, dataset in zip(names, opened, strict=True):
        scans.operands.choose(name, dataset.table.schema, tables.uses, widened)
        _check_text(dataset.table, tables.uses.of_table(name), wanted[name], scans.warn)
    return text


def _register(
    database: Any,
    topics: Sequence[TopicDataset],
    views: Sequence[FileView],
    captured: Captured,
    *,
    hides_bytes: bool,
) -> dict[str, list[Column]]:
    """Register the tables, and return their columns by their names in lower case."""
    columns = register_views(database, views)
    for dataset in topics:
        table = dataset.table
        collations = captured.collations_of(table.topic.name)
        rows = _converted(database, dataset, collations, hides_bytes=hides_bytes)
        database.register(table.topic.name, rows)
        columns[table.topic.name.lower()] = columns_of(table.schema.names, table.traced_types)
    return columns


def _converted(
    database: Any, dataset: TopicDataset, collations: dict[Place, str], *, hides_bytes: bool
) -> Any:
    """Convert the columns of numbers in strings that need one type in the whole query."""
    conversions = dict(collations)
    if hides_bytes and RAW_VALUE in dataset.schema.names:
        conversions[(RAW_VALUE,)] = "null::blob"
    for place, traced in dataset.table.traced_types.items():
        if traced.form == "number":
            traced.may_narrow = True
            conversions[place] = traced.as_computed
    if not conversions:
        return dataset
    return database.from_arrow(dataset).project(replacements(conversions))


def _check_text(
    table: TopicTable, uses: TableUses, wanted: Wanted, warn: Callable[[str], None]
) -> None:
    """Refuse numbers that stay text although the query compares them. Warn if it may."""
    for place, traced in table.traced_types.items():
        if traced.form == "text" and traced.is_compared and not traced.is_text:
            raise NumbersInText(table.topic.name, place, wanted.option)
        if traced.form == "text" and uses.may_compare(name_in_query(place)):
            warn(as_text_warning(table.topic.name, place))


def _check_time_zone(database: Any, warn: Callable[[str], None]) -> None:
    """Warn if DuckDB's time zone is not the local one.

    DuckDB knows zones only by name. It uses UTC if the variable TZ is a path, or a rule like JST-9.
    """
    days = [datetime(datetime.now().year, month, 15) for month in (1, 7)]
    seconds = ", ".join(f"epoch(timestamptz '{day}')" for day in days)
    zone, *found = database.execute(f"select current_setting('TimeZone'), {seconds}").fetchall()[0]
    if found != [day.timestamp() for day in days]:
        warn(
            f"times without a zone are in {zone}, because DuckDB does not know the local zone; "
            "set TZ to a name such as Europe/Berlin"
        )


def _add_operands(
    database: Any, view: FileView, uses: ColumnUses, widened: Sequence[Operand], operands: Operands
) -> None:
    """Find the columns of a file that may overflow, and their largest values."""
    file = view.file
    rows = database.sql(f"from {view}")
    for column, traced in view.computed.items():
        quoted = sql_text.quoted_name(column)
        rows = rows.project(f"* replace (try_cast({quoted} as {traced.name}) as {quoted})")
    columns = zip(rows.columns, map(str, rows.types), strict=True)
    schema = pa.schema([(name, pa.int64()) for name, kind in columns if kind == "BIGINT"])
    operands.choose(file, schema, uses, widened)
    if names := operands.columns_of(file):
        selected = rows.project(", ".join(map(sql_text.quoted_name, names)))
        for batch in selected.to_arrow_reader(RESULT_ROWS):
            operands.add(file, batch)


class Scans(Events):
    """All scans of topics in one query.

    DuckDB runs them in its own threads, and keeps only the text of their errors. So this class
    keeps the first error, and `own_errors` raises it.
    """

    def __init__(
        self,
        client: TableClient,
        warn: Callable[[str], None],
        progress: OnProgress,
        late: LateValues,
    ) -> None:
        self._client = client
        self._late = late
        self._warn = warn
        self._progress = progress
        self.topic_names: Sequence[str] = ()  # These two are for the advice in errors.
        self.may_lack_fields = False
        self.is_guessing = False  # A value after the sample of a topic may change its columns.
        self.operands = Operands()
        self.comparisons: dict[str, Sequence[TimeComparison]] = {}  # By topic.
        self._open: list[Generator[pa.RecordBatch]] = []
        self._misfits: list[Misfits] = []
        self._failure: BaseException | None = None
        self._is_stopped = False
        self._lock = Lock()  # Only one scan runs at a time.
        self._completed = self._total = 0  # Numbers of offsets.

    def polling(self) -> None:
        if self._is_stopped:
            raise ClientError("the query has ended")

    def warn(self, problem: str) -> None:
        self._warn(problem)

    def stop(self) -> None:
        """End all scans."""
        # Set this before taking the lock. A scan that holds the lock then stops waiting for the
        # cluster, see `polling`.
        self._is_stopped = True
        with self._lock:
            while self._open:
                self._open.pop().close()

    def warn_of_misfits(self) -> None:
        if isinstance(self._failure, ReadAgain):  # The next attempt counts them again.
            return
        for text in dict.fromkeys(str(each) for each in self._misfits if each.count):
            self._warn(text)

    @contextmanager
    def own_errors(self) -> Iterator[None]:
        """Raise the error that has ended a scan, or else DuckDB's error as a ClientError."""
        try:
            yield
        except (duckdb.Error, OSError, pa.ArrowException) as error:
            if self._failure is not None:
                raise self._failure from None
            reason = str(error).partition("\n\nLINE ")[0]
            if OVERFLOW.search(reason):
                self._misfits = []  # Their count is incomplete, and the next attempt has its own.
                raise Overflow(reason, self.operands.most_extreme(reason)) from None
            may_be_late = WRONG_TYPE.match(reason) or NO_COLUMN.match(reason)
            if self.is_guessing and self._late.may_restart and may_be_late:
                # The sample may have missed a type or the field. A last attempt checks all
                # records first.
                self._misfits = []
                self._late.forbid_restarts()
                raise ReadAgain from None
            if reason.startswith(OUT_OF_MEMORY):
                raise OutOfMemory(reason) from None
            error_type = InvalidArgument if isinstance(error, WRONG_QUERY) else ClientError
            raise error_type(self._with_advice(reason)) from None

    def _with_advice(self, reason: str) -> str:
        """Return DuckDB's error text with advice that applies to topics."""
        if missing := NO_TABLE.match(reason):
            table = missing[1]
            if table in self.topic_names:
                return f"the topic {table} must be named in the query itself, and not in a string"
            # DuckDB would suggest one of its own tables.
            return (
                f"the topic {table} does not exist, or you may not see it; "
                "`raftlog topics list` shows the topics"
            )
        if missing := NO_EXTENSION.match(reason):  # DuckDB would advise INSTALL and LOAD.
            problem = missing[1]
            return (
                f"{problem}; `raftlog sql` loads no extensions, "
                "so use DuckDB itself with raftlog.read"
            )
        if NUMBER_AS_TEXT.match(reason):
            return f"{reason}\nFor a field whose numbers are codes, give --types FIELD=string."
        if NO_COLUMN.match(reason) and self.may_lack_fields:
            return (
                f"{reason}\nIf only few records have this field, the sample may have missed it: "
                "raise --sample."
            )
        return reason

    def start(
        self,
        table: TopicTable,
        columns: Sequence[str],
        condition: pc.Expression | None,
        cut: Cut,
    ) -> pa.RecordBatchReader:
        """Begin a scan that returns these columns of the rows that match the condition."""
        batches = self._batches(table, columns, condition, cut)
        self._open.append(batches)

        def pull() -> pa.RecordBatch | None:
            try:
                with self._lock:
                    self.polling()
                    return next(batches, None)
            except (Exception, KeyboardInterrupt) as error:
                self._failure = self._failure or error
                raise

        return pa.RecordBatchReader.from_batches(
            pa.schema(map(table.schema.field, columns)), iter(pull, None)
        )

    def _batches(
        self,
        table: TopicTable,
        columns: Sequence[str],
        condition: pc.Expression | None,
        cut: Cut,
    ) -> Generator[pa.RecordBatch]:
        misfits = Misfits(table.topic.name)
        self._misfits.append(misfits)
        # The last record of a key must be found among all records, before the condition.
        if not cut.is_latest:
            cut = cut_for(condition, table.schema, table.topic.offsets)
        cut = replace(
            cut, offsets=self._client.offsets_since(table.topic, cut.offsets, cut.since_ms)
        )
        self._total += count_of(cut.offsets)

        is_decoded = _needs_values(columns, condition)
        with closing(table.chunks(cut, self, is_decoded=is_decoded)) as chunks:
            for batch, offsets in chunks:
                # Count before filtering. A field that does not fit is null, so the condition may
                # leave out its row by mistake.
                misfits.add(batch)
                self.operands.add(table.topic.name, batch)
                for comparison in self.comparisons.get(table.topic.name, ()):
                    comparison.check(table.topic.name, batch)
                self._completed += count_of(offsets)
                self._progress(progress_of(table.topic, self._completed, self._total))
                if not len(batch):
                    continue
                # Arrow fails if a filter leaves no row of a batch with nested JSON. A table works.
                found = pa.Table.from_batches([_with_one_spelling(batch, table, columns)])
                if condition is not None:
                    found = found.filter(condition)
                yield from filter(len, found.select(columns).to_batches())


def _with_one_spelling(
    batch: pa.RecordBatch, table: TopicTable, columns: Sequence[str]
) -> pa.RecordBatch:
    for place, traced in table.traced_types.items():
        if traced.is_json and place[0] in columns:
            index = batch.schema.get_field_index(place[0])
            batch = batch.set_column(index, place[0], with_one_spelling(batch[index], place[1:]))
    return batch


def _needs_values(columns: Sequence[str], condition: pc.Expression | None) -> bool:
    """True if the columns or the condition use a column that has to be decoded."""
    try:
        if condition is not None:
            UNDECODED.empty_table().filter(condition)
    except pa.ArrowInvalid:
        return True
    return not set(columns) <= set(UNDECODED.names)


class Scan(NamedTuple):
    """The part of Arrow's scanner that DuckDB uses.

    Arrow's own scanner reads ahead, so a LIMIT would not shorten the scan.
    """

    to_reader: Callable[[], pa.RecordBatchReader]


class TopicDataset(ds.Dataset):  # type: ignore[misc]
    """A topic for DuckDB.

    DuckDB asks for a new scanner for each place where the query names the topic, with the columns
    and the condition of that place.
    """

    def __init__(self, table: TopicTable, scans: Scans, cut: Cut) -> None:
        self.table = table
        self._scans = scans
        self._cut = cut

    @property
    def schema(self) -> pa.Schema:
        return self.table.schema

    def scanner(
        self, columns: Sequence[str] | None = None, filter: pc.Expression | None = None
    ) -> Scan:
        return Scan(
            lambda: self._scans.start(self.table, columns or self.schema.names, filter, self._cut)
        )
