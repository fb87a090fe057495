"""Markdown on a terminal. A table that is too wide for it is shown as a list."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import ClassVar

from rich.console import Console, ConsoleOptions, RenderableType
from rich.markdown import Markdown, TableElement
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from raftlog.base.system.terminal import HAS_PAGER


def show_markdown(text: str, *, width: int) -> None:
    """Print the text in the pager if the system has one, in lines of this width."""
    console = Console(width=width)
    with console.pager(styles=True) if HAS_PAGER else nullcontext():
        console.print(Page(text, hyperlinks=False))


class _Table(TableElement):
    """A table, or a list of its rows if the words of the columns do not fit side by side."""

    def __rich_console__(
        self, console: Console, options: ConsoleOptions
    ) -> Iterator[RenderableType]:
        for table in super().__rich_console__(console, options):
            assert isinstance(table, Table)
            table.show_header = any(str(column.header) for column in table.columns)
            narrowest = Measurement.get(
                console, options.update(width=10 * options.max_width), table
            ).minimum
            if narrowest <= options.max_width:
                yield table
            else:
                yield from _list_rows(table)


class Page(Markdown):
    """A page whose tables keep their words whole."""

    elements: ClassVar = {**Markdown.elements, "table_open": _Table}


def _list_rows(table: Table) -> Iterator[RenderableType]:
    """Yield each row as its first cell, with the other cells and their headers below it.

    Empty cells are left out.
    """
    _, *headers = (column.header for column in table.columns)
    for first, *others in zip(*(column.cells for column in table.columns), strict=True):
        yield ""
        yield first
        facts = [
            Text.assemble(f"{header}: ", value)
            for header, value in zip(headers, others, strict=True)
            if str(value)
        ]
        yield Padding(Text(" · ").join(facts), (0, 0, 0, 4))
