"""Long lists: the server searches and sorts them, and sends one page.

The address has the choices: `?search=log&sort=-size&page=2`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from starlette.requests import Request

ROWS_PER_PAGE: Final = 50


class Column(NamedTuple):
    """A column by which a list can be sorted. A text sorts upwards first, a number downwards."""

    title: str
    value: Callable[[Any], Any]
    is_number: bool = False
    help: str = ""


class Listing(NamedTuple):
    """One page of a list. `found` counts the rows that match the search, `total` all of them."""

    rows: Sequence[Any]
    columns: Mapping[str, Column]
    search: str
    sort: str
    page: int
    pages: int
    found: int
    total: int

    def sort_after_click(self, column: str) -> str:
        """The value of `sort` after a click on the head of a column."""
        first = f"-{column}" if self.columns[column].is_number else column
        return first if self.sort != first else column if first.startswith("-") else f"-{column}"

    def direction_of(self, column: str) -> str:
        """The value of `aria-sort`."""
        return (
            "ascending"
            if self.sort == column
            else "descending"
            if self.sort == f"-{column}"
            else "none"
        )


def listed(
    request: Request,
    rows: Iterable[Any],
    columns: Mapping[str, Column],
    *,
    name: Callable[[Any], str] = lambda row: str(row[0]),
    sort: str = "name",
    size: int = ROWS_PER_PAGE,
) -> Listing:
    """The page of a list that the address of a request chooses.

    `name` is the text of a row that the search is about.

    The words of the search may stand in any order. Rows without a value come last.
    """
    everything = list(rows)
    search = request.query_params.get("search", "").strip()
    words = search.lower().split()
    found = (
        [row for row in everything if all(word in name(row).lower() for word in words)]
        if words
        else everything
    )
    chosen = request.query_params.get("sort", sort)
    if chosen.removeprefix("-") not in columns:
        chosen = sort
    value = columns[chosen.removeprefix("-")].value
    known = sorted(
        (row for row in found if value(row) is not None), key=value, reverse=chosen.startswith("-")
    )
    found = known + [row for row in found if value(row) is None]
    pages = max(1, -(-len(found) // size))
    wanted = request.query_params.get("page", "1")
    page = min(max(int(wanted), 1), pages) if wanted.isdecimal() and len(wanted) < 10 else 1
    return Listing(
        found[(page - 1) * size : page * size],
        columns,
        search,
        chosen,
        page,
        pages,
        len(found),
        len(everything),
    )
