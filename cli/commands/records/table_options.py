"""The options --types, --interval and --exact-text, and those of `raftlog produce --csv`."""

from __future__ import annotations

import csv
from typing import Annotated, Final

import typer

from raftlog.clients.admin.checked_calls import seconds_of

INTERVAL_S_MAX: Final = 86_400

TypesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--types",
        metavar="TYPES",
        help=(
            "Declare the types of columns: `price=double,code=string`, a schema file, "
            "or `subject:NAME` of the registry. Can be repeated."
        ),
    ),
]
CsvTypesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--types",
        metavar="TYPES",
        help=(
            "The types of a CSV's columns: `auto` infers them from the whole file. Or declare "
            "them: `price=double,code=string`, a schema file, or `subject:NAME` of the registry. "
            "Can be repeated."
        ),
    ),
]
ExactTextOption = Annotated[
    bool,
    typer.Option(
        "--exact-text",
        help="In CSV, put no apostrophe before text that a spreadsheet would run as a formula.",
    ),
]
DelimiterOption = Annotated[
    str | None,
    typer.Option(
        "--delimiter",
        metavar="TEXT",
        help=(
            "With --csv: the character between the columns, such as ; or tab. Default: recognised."
        ),
    ),
]
ColumnsOption = Annotated[
    str | None,
    typer.Option(
        "--columns",
        metavar="NAMES",
        help=(
            "With --csv: the names of the columns, such as id,name, "
            "if the table does not have them."
        ),
    ),
]
HeaderLineOption = Annotated[
    int | None,
    typer.Option(
        "--header-line",
        min=1,
        metavar="N",
        help="With --csv: the line that names the columns. The text above it is left out.",
    ),
]
ShortRowsOption = Annotated[
    bool,
    typer.Option(
        "--short-rows",
        help=(
            "With --csv: accept rows with fewer fields than there are columns. "
            "The missing ones are empty."
        ),
    ),
]
DecimalMarkOption = Annotated[
    str | None,
    typer.Option(
        "--decimal-mark",
        metavar="NAME",
        help=(
            "With --csv and types or a schema: `comma` or `point`. "
            "Needed only for numbers with two meanings, such as 1,234."
        ),
    ),
]


def parse_columns(text: str | None) -> list[str] | None:
    return None if text is None else [name.strip() for name in next(csv.reader([text]))]


def parse_interval(seconds: float) -> float:
    """Check the time between the commits of a sink or a query."""
    return seconds_of(seconds, "--interval", minimum=0.01, maximum=INTERVAL_S_MAX)
