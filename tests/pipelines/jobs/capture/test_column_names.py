"""Each short series of migrations between two surveys, with a write at each point of it."""

import operator
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from raftlog.pipelines.jobs.capture.column_names import (
    ambiguous_names,
    former_names,
    numbers_by_name,
)
from raftlog.pipelines.jobs.capture.state import ColumnShape, SentColumns, Shape, TableState

TEXT, INTEGER = 25, 23
TYPES: Any = SimpleNamespace(are_alike=operator.eq, may_convert_in_place=operator.eq)
FIRST = Shape({1: ColumnShape("a", TEXT, 0), 2: ColumnShape("b", TEXT, 0)}, last_number=2)


def migrations(shape: Shape) -> Iterator[tuple[str, Shape]]:
    columns, last = shape.columns, shape.last_number
    free = sorted(set("abc") - {each.name for each in columns.values()})
    for name in free:
        for oid in (TEXT, INTEGER):
            yield (
                "add",
                Shape(columns | {last + 1: ColumnShape(name, oid, 1)}, last_number=last + 1),
            )
    for number, column in columns.items():
        yield "drop", Shape({n: columns[n] for n in columns if n != number}, last_number=last)
        for name in (column.name, *free):
            altered = columns | {number: ColumnShape(name, column.type_oid, 1)}
            yield "rename" if name in free else "alter", Shape(altered, last_number=last)


def histories(kinds: set[str], shapes: list[Shape]) -> Iterator[tuple[set[str], list[Shape]]]:
    yield kinds, shapes
    if len(shapes) <= 4:
        for kind, shape in migrations(shapes[-1]):
            yield from histories(kinds | {kind}, [*shapes, shape])


def test_trusted_names_give_each_column_its_own_values() -> None:
    before = TableState("public", "t", "t", shape=FIRST)
    for kinds, shapes in histories(set(), [FIRST]):
        last = shapes[-1]
        former = former_names(before, last, may_rename=True)
        known = TableState("public", "t", "t", shape=last, former_names=former)
        targets = {name: n for name, n in numbers_by_name(known).items() if n in last.columns}
        dropped = set(range(1, last.last_number + 1)) - last.columns.keys()
        for written in (shape.columns for shape in shapes):
            columns = tuple((each.name, each.type_oid) for each in written.values())
            sent = SentColumns(columns, FIRST.columns, FIRST.last_number)
            if ambiguous_names(sent, known, dropped, TYPES):
                assert "rename" in kinds or {"add", "drop"} <= kinds, shapes
            else:
                copied = {
                    n: targets[each.name] for n, each in written.items() if each.name in targets
                }
                assert copied == {n: n for n in written if n in last.columns}, shapes
