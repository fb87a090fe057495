"""Long lists: the server searches and sorts them, and sends one page.

The address has the choices: `?search=log&sort=-size&page=2`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from starlette.requests import Request

ROWS_PER_PAGE: Final = 50


class Column(NamedTuple):
    """A sortable column. The first click sorts text ascending, and numbers descending."""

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
        """Return the value of `sort` after a click on the header of a column."""
        first = f"-{column}" if self.columns[column].is_number else column
        if self.sort != first:
            return first
        return column if first.startswith("-") else f"-{column}"

    def direction_of(self, column: str) -> str:
        """The value of `aria-sort`."""
        if self.sort == column:
            return "ascending"
        return "descending" if self.sort == f"-{column}" else "none"


def listed(
    request: Request,
    rows: Iterable[Any],
    columns: Mapping[str, Column],
    *,
    name: Callable[[Any], str] = lambda row: str(row[0]),
    sort: str = "name",
    size: int = ROWS_PER_PAGE,
) -> Listing:
    """Return the page of a list that the request's query parameters select.

    `name` returns the text of a row that is searched. The words of the search may be in any order.
    Rows without a value in the sorted column come last.
    """
    everything = list(rows)
    search = request.query_params.get("search", "").strip()
    words = search.lower().split()
    found = (
        [row for row in everything if all(word in name(row).lower() for word in words)]
        if words
        else everything
    )

    chosen_sort = request.query_params.get("sort", sort)
    if chosen_sort.removeprefix("-") not in columns:
        chosen_sort = sort
    value = columns[chosen_sort.removeprefix("-")].value
    with_value = sorted(
        (row for row in found if value(row) is not None),
        key=value,
        reverse=chosen_sort.startswith("-"),
    )
    found = with_value + [row for row in found if value(row) is None]

    pages = max(1, -(-len(found) // size))
    wanted = request.query_params.get("page", "1")
    page = min(max(int(wanted), 1), pages) if wanted.isdecimal() and len(wanted) < 10 else 1
    return Listing(
        found[(page - 1) * size : page * size],
        columns,
        search,
        chosen_sort,
        page,
        pages,
        len(found),
        len(everything),
    )
