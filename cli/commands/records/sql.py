"""`raftlog sql`: query topics as tables."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer

from raftlog.admin.connected import connect
from raftlog.client.errors import ClientError, InvalidArgument
from raftlog.extras import needed_for
from raftlog.tables import SAMPLE_DEFAULT

from ...command import CommandSession, command
from ...terminal.signals import check_interrupted, raising_on_hangup
from .table_options import TypesOption
from .table_output import FORMS, Warnings, print_batches, save_batches

REGISTRY_HELP: Final = "The schema registry: a URL, `local`, `config` or `none`. Default: that of the client properties, or else `local`."


def register(app: typer.Typer) -> None:
    command(
        app,
        "sql",
        'sql "describe orders"',
        'sql "select city, sum(total) from orders where _timestamp > now() - interval 1 hour group by city"',
        "sql \"select * from orders join 'cities.csv' using (city)\" --output orders.parquet",
        'sql "select count(*) from customers" --latest customers',
    )(sql)


def sql(
    session: CommandSession,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="One SELECT, DESCRIBE or SUMMARIZE, in DuckDB's SQL.")],
    form: Annotated[str | None, typer.Option("--format", help="How to print the rows: table, csv or json. Default: table.")] = None,
    output: Annotated[Path | None, typer.Option("--output", metavar="FILE", help="Write the rows to this new .parquet or .csv file.")] = None,
    latest: Annotated[
        list[str] | None, typer.Option("--latest", metavar="TOPIC", help="This topic has only the last record of each key. Can be repeated.")
    ] = None,
    sample: Annotated[int, typer.Option("--sample", min=1, help="Infer the columns of plain JSON from this number of records.")] = SAMPLE_DEFAULT,
    types: TypesOption = None,
    registry: Annotated[str | None, typer.Option("--registry", metavar="URL", help=REGISTRY_HELP)] = None,
) -> None:
    """Query topics with SQL. A topic is a table of its committed records, and can be joined with other topics and with local files.

    The fields of the values are columns, and so are _partition, _offset, _timestamp, _key and _headers. A topic whose name has a dot or a
    hyphen needs double quotes. `raftlog docs tables` has the details.
    """
    if form is not None and form not in FORMS:
        raise InvalidArgument(f"--format must be table, csv or json, not {form!r}")
    if (form is not None and output is not None) or (session.as_json and form not in (None, "json")):
        raise InvalidArgument(f"--format {form} and {'--json' if output is None else '--output'} exclude each other")
    with needed_for("raftlog sql", extra="tables"):
        from raftlog.tables import files
        from raftlog.tables.client import TableClient
        from raftlog.tables.sql import query as run_query
    if output is not None:
        files.check_new(output)
    status = session.status()

    def show(report: object) -> None:
        status.show(str(report))

    try:
        with (
            raising_on_hangup(),
            connect(TableClient, session) as client,
            run_query(
                client,
                query,
                warn=Warnings(status).warn,
                progress=show,
                check=check_interrupted,
                registry=registry,
                sample=sample,
                latest=latest or (),
                types=types or (),
            ) as rows,
        ):
            if output is None:
                print_batches(rows, "json" if session.as_json else form or "table", status)
            else:
                save_batches(output, rows.schema, rows, status, as_json=session.as_json)
    except ClientError:
        check_interrupted()  # A signal can arrive in any Python code that DuckDB calls, and DuckDB keeps only the text of the traceback.
        raise
    finally:
        status.clear()
