"""`raftlog sql`: query topics as tables."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.extras import needed_for
from raftlog.base.text.compression import lines_in
from raftlog.base.text.decoding import NotText
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.arguments import timestamp_of
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.librdkafka_producer.ignored_properties import warn_for_reader
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.clients.records.text.input import opened
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.runtime.work import Task
from raftlog.pipelines.tables import SAMPLE_DEFAULT

from ...command import CommandSession, command
from ...exits import EXIT_OK
from ...options import refuse_given
from ...terminal.output import print_error
from ...terminal.readers import only_printing
from ...terminal.signals import check_interrupted, raising_on_hangup
from ...work import Action, as_plain_command
from .continuous_sql import continuous_task, parse_key, parse_memory, parse_window, parse_zone
from .table_options import ExactTextOption, TypesOption, parse_interval
from .table_output import FORMS, Warnings, print_batches, save_batches

if TYPE_CHECKING:
    from raftlog.pipelines.tables.client import TableClient

# The records from which tab completion infers columns. They are few, because the user waits.
COMPLETION_SAMPLE: Final = 1000
REGISTRY_HELP: Final = (
    "The schema registry: a URL, `local`, `config` or `none`. Default: "
    "that of the client properties, or else `local`."
)
VERSIONS_HELP: Final = (
    "Read every record in the target of a window or a view. By default, a query that runs once "
    "reads its latest rows, and one with --into or --window needs --latest."
)
INTO_HELP: Final = "Keep running, and write the rows into this topic, each exactly once."
FOLLOW_HELP: Final = "Keep running, and show the rows. Nothing is stored."
FROM_HELP: Final = (
    "With --follow: start at this time, such as now or -10m. Default: at the oldest record."
)
WINDOW_HELP: Final = (
    "Run the query for each window of this length of the records' timestamps, such as 1m."
)
KEY_HELP: Final = (
    "This column of the result goes into the key. With --window, such columns must tell the rows "
    "of a window apart. Can be repeated."
)
MEMORY_HELP: Final = "The limit for the records of one window. Default: 1GiB."
INTERVAL_HELP: Final = (
    "With --into: the time between commits. Fewer commits spare the disk. Default: about 0.4."
)
UNTIL_END_HELP: Final = "With --into or --follow: end after the records that exist now."
LOSS_HELP: Final = (
    "Continue although records or the query's offsets were lost, or latest rows may be missing."
)
CHANGE_HELP: Final = (
    "Continue into the target of another query of the same source. Windows that the source still "
    "has whole are computed again, and older rows stay."
)
ZONE_HELP: Final = (
    "With --into or --follow: compute in this time zone, such as Europe/Berlin. Windows of days "
    "begin at its midnight. Default: UTC."
)


def register(app: typer.Typer) -> None:
    command(
        app,
        "sql",
        "sql",
        "sql --file report.sql",
        'sql "describe orders"',
        (
            'sql "select city, sum(total) from orders where _timestamp > now() - interval 1 '
            'hour group by city"'
        ),
        "sql \"select * from orders join 'cities.csv' using (city)\" --output orders.parquet",
        'sql "select count(*) from customers" --latest customers',
        'sql "select id, page from clicks where ms > 900" --into slow-clicks',
        'sql "select page, count(*) from clicks group by all" --window 1m --key page --into pages',
        'sql "select count(*) from clicks" --window 10s --follow --from -1m',
    )(as_plain_command(sql))


def sql(
    session: CommandSession,
    query: Annotated[
        str | None,
        typer.Argument(
            metavar="[QUERY]",
            help=(
                "One SELECT, DESCRIBE, SUMMARIZE or SHOW TABLES, in DuckDB's SQL. Default: "
                "a shell, or standard input."
            ),
        ),
    ] = None,
    file: Annotated[
        Path | None,
        typer.Option("--file", "-f", help="Run the statements in this file, until one fails."),
    ] = None,
    form: Annotated[
        str | None,
        typer.Option("--format", help="How to print the rows: table, csv or json. Default: table."),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", metavar="FILE", help="Write the rows to this new .parquet or .csv file."
        ),
    ] = None,
    exact_text: ExactTextOption = False,
    latest: Annotated[
        list[str] | None,
        typer.Option(
            "--latest",
            metavar="TOPIC",
            help="This topic has only the last record of each key. Can be repeated.",
        ),
    ] = None,
    latest_rows: Annotated[
        list[str] | None,
        typer.Option(
            "--latest-rows",
            metavar="TOPIC",
            help=(
                "Query a topic of `raftlog capture` or Debezium as the table of its source. "
                "Can be repeated."
            ),
        ),
    ] = None,
    all_versions: Annotated[bool, typer.Option("--all-versions", help=VERSIONS_HELP)] = False,
    sample: Annotated[
        int,
        typer.Option(
            "--sample", min=1, help="Infer the columns of plain JSON from this number of records."
        ),
    ] = SAMPLE_DEFAULT,
    types: TypesOption = None,
    registry: Annotated[
        str | None, typer.Option("--registry", metavar="URL", help=REGISTRY_HELP)
    ] = None,
    into: Annotated[str | None, typer.Option("--into", metavar="TOPIC", help=INTO_HELP)] = None,
    follow: Annotated[bool, typer.Option("--follow", help=FOLLOW_HELP)] = False,
    since: Annotated[str | None, typer.Option("--from", metavar="WHEN", help=FROM_HELP)] = None,
    window: Annotated[
        str | None, typer.Option("--window", metavar="DURATION", help=WINDOW_HELP)
    ] = None,
    key: Annotated[list[str] | None, typer.Option("--key", metavar="COLUMN", help=KEY_HELP)] = None,
    time_zone: Annotated[
        str | None, typer.Option("--time-zone", metavar="ZONE", help=ZONE_HELP)
    ] = None,
    memory: Annotated[
        str | None, typer.Option("--memory", metavar="SIZE", help=MEMORY_HELP)
    ] = None,
    interval: Annotated[
        float | None, typer.Option("--interval", metavar="SECONDS", help=INTERVAL_HELP)
    ] = None,
    until_end: Annotated[bool, typer.Option("--until-end", help=UNTIL_END_HELP)] = False,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help=LOSS_HELP)] = False,
    accept_change: Annotated[bool, typer.Option("--accept-change", help=CHANGE_HELP)] = False,
) -> Task | Action:
    """Query topics with SQL.

    A topic is a table of its committed records, and can be joined with other topics and with local
    files. The fields of the values are columns, and so are _partition, _offset, _timestamp, _key
    and _headers.

    A topic whose name has a dot or a hyphen needs double quotes. `raftlog docs sql-reference`
    has the details.

    With --into or --follow, the query keeps running: see `raftlog docs continuous-sql`.
    """
    check_format(form, output, as_json=session.as_json)
    check_query(query, file)
    if not follow:
        refuse_given("needs --follow", {"--from": since})
    if into is None:
        refuse_given(
            "needs --into", {"--accept-change": accept_change, "--interval": interval is not None}
        )
    if into is None and not follow:
        refuse_given(
            "needs --into or --follow",
            {"--window": window, "--key": key, "--memory": memory, "--time-zone": time_zone}
            | {"--until-end": until_end},
        )
        if not (latest or latest_rows):
            refuse_given(
                "needs --into, --follow, --latest or --latest-rows", {"--accept-loss": accept_loss}
            )
        return partial(
            run_once,
            session,
            query,
            file,
            form=form,
            output=output,
            exact_text=exact_text,
            latest=latest,
            latest_rows=latest_rows,
            all_versions=all_versions,
            accepts_loss=accept_loss,
            sample=sample,
            types=types,
            registry=registry,
        )

    refuse_given("is only for a query that runs once", {"--output": output})
    if into is not None:
        refuse_given(
            "and --into exclude each other",
            {"--format": form, "--follow": follow, "--exact-text": exact_text},
        )
    if query is None and file is None and is_typed():
        raise InvalidArgument("--into and --follow need a query")
    text, *others = statements_of(query, file)
    if others:
        raise InvalidArgument("--into and --follow need exactly one query")
    options = Options(
        text=text,
        target=into,
        since_ms=timestamp_of(since, "--from") if since else None,
        window_ms=parse_window(window),
        key=parse_key(key or (), has_windows=window is not None),
        types=tuple(types or ()),
        latest=tuple(latest or ()),
        latest_rows=tuple(latest_rows or ()),
        all_versions=all_versions,
        time_zone=parse_zone(time_zone),
        registry=registry,
        sample=sample,
        memory_bytes=parse_memory(memory),
        interval_s=0 if interval is None else parse_interval(interval),
        until_end=until_end,
        accepts_loss=accept_loss,
        accepts_change=accept_change,
    )
    return continuous_task(
        session, options, "json" if session.as_json else form or "table", is_exact=exact_text
    )


def run_once(
    session: CommandSession,
    query: str | None,
    file: Path | None,
    *,
    form: str | None,
    output: Path | None,
    exact_text: bool,
    latest: list[str] | None,
    latest_rows: list[str] | None,
    all_versions: bool,
    accepts_loss: bool,
    sample: int,
    types: list[str] | None,
    registry: str | None,
) -> int:
    with needed_for("raftlog sql", extra="tables"):
        from raftlog.pipelines.tables import files
        from raftlog.pipelines.tables.client import TableClient
        from raftlog.pipelines.tables.late_values import LateValues, with_restarts
        from raftlog.pipelines.tables.sql.engine import check_options
        from raftlog.pipelines.tables.sql.engine import query as run_query

    if output is not None:
        files.check_new(output)
    is_shell = query is None and file is None and is_typed()
    statements = [] if is_shell else statements_of(query, file)
    if output is not None and len(statements) != 1:
        raise InvalidArgument("--output needs exactly one query")
    status = session.status()

    def show(report: object) -> None:
        status.show(str(report))

    def run(text: str, late: LateValues | None = None, warnings: Warnings | None = None) -> None:
        try:
            with run_query(
                client,
                text,
                warn=(warnings or Warnings(status)).warn,
                progress=show,
                check=check_interrupted,
                registry=registry,
                sample=sample,
                latest=latest or (),
                latest_rows=latest_rows or (),
                all_versions=all_versions,
                accepts_loss=accepts_loss,
                types=types or (),
                is_one_of_several=len(statements) != 1,
                late=late,
            ) as rows:
                if output is None:
                    guard = CellGuard(exact_text)
                    print_batches(
                        rows, "json" if session.as_json else form or "table", status, guard
                    )
                    guard.report(print_error)
                else:
                    save_batches(
                        output,
                        rows.schema,
                        rows,
                        status,
                        as_json=session.as_json,
                        is_exact=exact_text,
                    )
        except ClientError:
            # A signal can arrive in any Python code that DuckDB calls, and DuckDB keeps only the
            # text of the traceback.
            check_interrupted()
            raise
        finally:
            status.clear()

    warn_for_reader(session.properties, print_error)
    printing = only_printing() if output is None else nullcontext()
    with printing, raising_on_hangup(), connect(TableClient, session) as client:
        if is_shell:
            named = [*(latest or ()), *(latest_rows or ())]
            check_options(client, latest=named, types=types or (), registry=registry)
            run_shell(client, run, registry=registry, sample=sample)
        for number, statement in enumerate(statements, 1):
            try:
                if output is None:
                    run(statement)
                else:
                    with_restarts(partial(run, statement, warnings=Warnings(status)))
            except ClientError:
                if len(statements) > 1:
                    print_error(f"statement {number} of {len(statements)} has failed")
                raise
            sys.stdout.flush()  # CSV is written past the buffer of the other forms.
    return EXIT_OK


def check_format(form: str | None, output: Path | None, *, as_json: bool) -> None:
    """Raise InvalidArgument if --format is unknown, or conflicts with --output or --json."""
    if form is None:
        return
    if form not in FORMS:
        raise InvalidArgument(f"--format must be table, csv or json, not {form!r}")
    if output is not None:
        raise InvalidArgument(f"--format {form} and --output exclude each other")
    if as_json and form != "json":
        raise InvalidArgument(f"--format {form} and --json exclude each other")


def check_query(query: str | None, file: Path | None) -> None:
    """Raise InvalidArgument if a query comes with --file, or is the name of a .sql file."""
    if query is None:
        return
    if file is not None:
        raise InvalidArgument("a query and --file exclude each other")
    if query.endswith(".sql") and os.path.isfile(query):
        raise InvalidArgument(
            f"{query} is a file; run its statements with: "
            f"{shell_command('raftlog', 'sql', '--file', query)}"
        )


def is_typed() -> bool:
    """True if the input comes from a terminal."""
    return sys.stdin.isatty()


def statements_of(query: str | None, file: Path | None) -> list[str]:
    """Return the query, or else the statements of the file or of standard input.

    Raises ClientError.
    """
    if query is not None and query != "-":
        return [query]
    with needed_for("raftlog sql", extra="tables"):
        from raftlog.pipelines.tables.sql.text import split_statements

    name = "the input" if file is None else str(file)
    with nullcontext(sys.stdin.buffer) if file is None else opened(file) as source:
        try:
            text = b"".join(lines_in(source, name)).decode()
        except (NotText, UnicodeDecodeError) as error:
            raise ClientError(f"{name} is not text in UTF-8 or UTF-16: {error}") from None
    statements, rest = split_statements(text)
    if not statements and not rest:
        raise InvalidArgument(f"{name} has no query")
    return [*statements, rest] if rest else statements


def run_shell(
    client: TableClient, run: Callable[[str], None], *, registry: str | None, sample: int
) -> None:
    from raftlog.pipelines.tables.sql.completion import Completer

    from .sql_shell import Shell

    def columns_of(topic: str) -> list[str]:
        table = client.open(
            client.find(topic), Silence(), registry=registry, sample=min(sample, COMPLETION_SAMPLE)
        )
        return list(table.schema.names)

    Shell(run, Completer(client.topic_names, columns_of)).run()


class Silence(Events):
    """Drops the warnings of a reader during tab completion."""

    def warn(self, problem: str) -> None:
        """A warning would be printed into the line that the user is typing."""
