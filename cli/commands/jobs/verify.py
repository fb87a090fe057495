"""`raftlog jobs verify`: compare the tables of a sink, or a view, with PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import chdir, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.base.extras import require
from raftlog.base.text.display import counted
from raftlog.base.text.pasting import tidied
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command
from ...common_options import Given
from ...exits import EXIT_FAILED, EXIT_OK, EXIT_WARNINGS
from ...options import option
from ...terminal.output import print_json, print_table, print_text, print_warning, progress_bar
from ...terminal.waiting import waiting
from .command import app

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.verify.results import TableResult
    from raftlog.pipelines.jobs.verify.sources import Urls


@command(
    app,
    "verify",
    "jobs verify lake",
    "jobs verify lake --source postgresql://cdc@db/shop",
    "jobs verify revenue --file jobs.toml",
)
def verify(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the sink or view.")],
    source_url: Annotated[
        str | None,
        option("--source", "URL", "The source database. Default: where its capture last was."),
    ] = None,
    file: Annotated[
        Path | None,
        option("--file", "FILE", "The file of jobs, for its passwords and the text of a view."),
    ] = None,
    text: Annotated[str | None, option("--query", "SQL", "For a view: its text.")] = None,
) -> int:
    """Compare each table of a sink, or a view, with its source in PostgreSQL, row by row.

    The source may be written to meanwhile. Differences are checked again after the job has caught
    up. The exit status is 1 if a table differs or can't be compared, and 4 if rows are undecided
    because they keep changing.
    """
    for extra in ("postgres", "tables"):
        require("raftlog jobs verify", extra=extra)
    from raftlog.clients.children.variables_file import variables_of
    from raftlog.pipelines.jobs.verify.sources import Urls

    if file is None:
        tables = _verified(session, name, text, Urls(source_url))
    elif text is not None:
        raise InvalidArgument("give either --file or --query")
    else:
        with variables_of(file, print_warning):
            text = _query_in(file, name, session)
            tables = _verified(session, name, text, Urls(source_url, _urls_in(file)))
    if session.as_json:
        print_json({"name": name, "tables": [asdict(table) for table in tables]})
    else:
        _print_report(tables)

    results = {table.result for table in tables}
    if results & {"differs", "failed"} or results == {"skipped"}:
        return EXIT_FAILED
    return EXIT_WARNINGS if "undecided" in results else EXIT_OK


def _verified(
    session: CommandSession, name: str, text: str | None, urls: Urls
) -> list[TableResult]:
    from raftlog.pipelines.jobs.verify.verification import verify_sink

    with (
        Brokers(session) as brokers,
        progress_bar(total=1) as show_bar,
        waiting("connecting to the source and the copy") as set_activity,
    ):

        def show(part: float, activity: str) -> None:
            show_bar(part, activity)
            set_activity(activity)

        if text is None:
            return verify_sink(brokers, name, urls=urls, on_progress=show)
        from raftlog.pipelines.jobs.verify.view_verification import verify_view

        return [verify_view(brokers, name, text, urls=urls, on_progress=show)]


def _urls_in(path: Path) -> dict[str, str]:
    """Return the database of each capture and sink whose variables are set."""
    from raftlog.pipelines.jobs.runtime.job_file import read_file, with_variables

    urls = {}
    for job in read_file(path).jobs:
        given = job.values.get("capture") or job.values.get("postgres")
        if isinstance(given, list):
            with suppress(InvalidArgument):
                urls[job.name] = with_variables(given[0])
    return urls


def _query_in(path: Path, name: str, session: CommandSession) -> str | None:
    """Return the text of a job, or None if it is not a query."""
    from raftlog.pipelines.jobs.runtime.job_file import read_file

    from .tasks import task_of

    file = read_file(path)
    job = next((each for each in file.jobs if each.name == name), None)
    if job is None:
        file.refuse_mistakes()
        raise InvalidArgument(f"{path} has no job {name}")
    with chdir(path.absolute().parent):
        return task_of(job, Given(bootstrap_servers=session.bootstrap_servers)).query or None


def _print_report(tables: list[TableResult]) -> None:
    columns = ["table", "result", "rows", "missing", "extra", "changed", "undecided"]
    print_table(columns, [_row_of(table) for table in tables])
    for table in tables:
        for line in _details_of(table):
            print_text(tidied(f"{table.source or table.topic}: {line}"))


def _row_of(table: TableResult) -> list[object]:
    rows = table.rows
    counts = [table.source_rows, rows.missing, rows.extra, rows.changed, rows.undecided]
    is_compared = table.source_rows is not None
    return [table.source or table.topic, table.result, *(counts if is_compared else [None] * 5)]


def _details_of(table: TableResult) -> Iterator[str]:
    if table.reason is not None:
        yield table.reason
    for column in table.missing_columns:
        yield f"the copy lacks the column {column}"
    for column, count in table.rows.changed_columns.items():
        yield f"the column {column} differs in {counted(count, 'row')}"
    for example in sorted(table.rows.examples, key=lambda example: example.kind):
        key = ", ".join(f"{column}={value}" for column, value in example.key.items())
        columns = f" ({', '.join(example.columns)})" if example.columns else ""
        yield f"{example.kind}: {key}{columns}"
