"""Refuses a query that compares times in strings as text, if that gives a row the wrong answer.

Plain JSON has no type for times. As text, `2027-01-09T10:00:00Z` is after `2027-01-09 10:30`.
Columns are identified by name only.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.connection.errors import InvalidArgument

from ..query_uses import Node, constant_of
from .text import quoted_name

type Test = Callable[[Any, Any], bool]

TIME: Final = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")
# The tests for a column on the left and on the right. An opposite test goes wrong for the same row.
TESTS: Final[dict[str, tuple[Test, Test]]] = {
    "COMPARE_EQUAL": (operator.eq, operator.eq),
    "COMPARE_NOTEQUAL": (operator.eq, operator.eq),
    "COMPARE_LESSTHAN": (operator.lt, operator.gt),
    "COMPARE_GREATERTHANOREQUALTO": (operator.lt, operator.gt),
    "COMPARE_GREATERTHAN": (operator.gt, operator.lt),
    "COMPARE_LESSTHANOREQUALTO": (operator.gt, operator.lt),
}


class TimeComparison(NamedTuple):
    """A comparison of a column with a string that has a date and a time of day."""

    column: Sequence[str]  # The parts of its name.
    test: Test
    text: str
    time: datetime

    @property
    def name(self) -> str:
        return ".".join(map(quoted_name, self.column))

    @property
    def advice(self) -> str:
        return f"write try_cast({self.name} as timestamptz) to compare times"

    def check(self, topic: str, batch: pa.RecordBatch) -> None:
        """Raise InvalidArgument if a row has another answer as text than as a time."""
        for cells in _texts_named(self.column[-1].lower(), batch.schema.names, batch.columns):
            for cell in self._near(cells):
                if self._is_wrong_for(cell):
                    raise InvalidArgument(
                        f"{topic}: {self.name} is text, so comparing {cell!r} with {self.text!r} "
                        f"would give a wrong answer; {self.advice}. A time without a zone is then "
                        "in the zone of the query"
                    )

    def _near(self, cells: pa.Array) -> list[str]:
        """On other days, the date decides, whatever the form and the zone are."""
        margin = timedelta(days=bool(self.time.tzinfo))
        day = self.time.date()
        is_near = pc.and_(
            pc.greater(cells, f"{day - margin}"), pc.less(cells, f"{day + margin}\x7f")
        )
        return list(cells.filter(is_near).unique().to_pylist())

    def _is_wrong_for(self, cell: str) -> bool:
        try:
            time = datetime.fromisoformat(cell)
        except ValueError:
            return False
        if (time.tzinfo is None) != (self.time.tzinfo is None):  # The user means the shown time.
            time = time.replace(tzinfo=self.time.tzinfo)
        return self.test(cell, self.text) != self.test(time, self.time)


def time_comparisons(nodes: Sequence[Node]) -> list[TimeComparison]:
    """Return those of a parsed query, except for names that it gives to its own expressions."""
    computed = {
        node["alias"].lower()
        for node in nodes
        if node.get("alias") and node.get("class") not in (None, "COLUMN_REF")
    }
    found = []
    for column, test, other in (each for node in nodes for each in _comparisons_in(node)):
        names = column.get("column_names")
        text = constant_of(other, "STRING") or ""
        if names and names[-1].lower() not in computed and TIME.match(text):
            with suppress(ValueError):
                time = datetime.fromisoformat(text)
                if datetime.min.year < time.year < datetime.max.year:
                    found.append(TimeComparison(names, test, text, time))
    return found


def _comparisons_in(node: Node) -> Iterator[tuple[Node, Test, Node]]:
    if node.get("class") == "BETWEEN":
        yield node["input"], operator.lt, node["lower"]
        yield node["input"], operator.gt, node["upper"]
    elif node.get("class") == "COMPARISON" and (tests := TESTS.get(node["type"])):
        yield node["left"], tests[0], node["right"]
        yield node["right"], tests[1], node["left"]


def _texts_named(
    wanted: str, names: Sequence[str], columns: Sequence[pa.Array]
) -> Iterator[pa.Array]:
    for name, cells in zip(names, columns, strict=True):
        if pa.types.is_struct(cells.type):
            yield from _texts_named(wanted, cells.type.names, cells.flatten())
        elif name.lower() == wanted and cells.type == pa.string():
            yield cells
