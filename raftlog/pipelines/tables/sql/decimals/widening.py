"""Adds casts to a query in which DuckDB would round decimals, or refuses it.

Only DuckDB knows the types of all expressions. So a copy of the query is bound, in which each
value that meets another one leaves its type in the plan. A cast changes the types of the
expressions around it, so this is repeated until the casts stay the same.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any, Final, NamedTuple

import duckdb

from raftlog.clients.connection.errors import InvalidArgument

from ...formats.types import DECIMAL_DIGITS_MAX
from ...query_uses import Node, constant_of, nodes_in
from ..text import quoted_name
from ..tree import Trees, overwrite
from .meetings import Meeting, meetings_in
from .plans import QUOTED_NUMBER, Plan, type_probe
from .scales import SqlType, parts_of, widened
from .stand_ins import StandIns, name_of

ADVICE: Final = "cast both to one type, such as decimal(38,12)"
UNCHECKED: Final = "decimals of different scales may be rounded in this query"
ROUNDS_MAX: Final = 20  # Each round settles at least one level of nested meetings.


class Slot(NamedTuple):
    """A value of a meeting."""

    key: str
    side: int
    column: int | str  # The place in a row of expressions, or the name in a query or a table.


type Casts = Mapping[Slot, str]


def with_all_digits(
    database: Any, text: str, warn: Callable[[str], None], way_to_widen: str | None = None
) -> str:
    """Return the query with the casts that keep the digits of its decimals.

    A query that an earlier release has stored has a `way_to_widen`, and gets no casts.
    Raises InvalidArgument if decimals would be rounded.
    """
    widening = _Widening(database, text)
    if not widening.has_meetings:
        return text
    written = widening.plan({})
    if not written.is_bound and widening.stand_ins.has_decimals:
        with suppress(duckdb.Error):  # A wrong query gets only its error, when it runs.
            database.sql(text)
            warn(f"{UNCHECKED}; {ADVICE}")
    if not written.rounded_names():
        return text
    casts = widening.casts()
    plan = widening.plan(casts)
    if not plan.is_bound:
        casts = {}
        plan = written
    if casts and way_to_widen:
        problem = "the query rounds decimals of different scales, as the release that stored it did"
        raise InvalidArgument(_about(written.rounded_names(), f"{problem}; {way_to_widen}"))
    if names := plan.rounded_names():
        problem = "decimals are rounded where they meet a type with fewer digits after the point"
        raise InvalidArgument(_about(names, f"{problem}; {ADVICE}"))
    return widening.text_with(casts) if casts else text


def warn_if_unchecked(database: Any, text: str, warn: Callable[[str], None]) -> None:
    """Use this for a query that reads a pipe, which DuckDB would empty to find its types."""
    trees = Trees(database)
    query = trees.query(text)
    if meetings_in(query) and StandIns(database, trees).has_topic_with_decimals(query):
        warn(f"{UNCHECKED}, because it reads a pipe; read a file instead")


def _about(names: list[str], problem: str) -> str:
    named = ", ".join(dict.fromkeys(filter(None, names)))
    return f"{named}: {problem}" if named else problem


class _Widening:
    def __init__(self, database: Any, text: str) -> None:
        self._database = database
        self._text = text
        self._trees = Trees(database)
        self._probes: dict[Slot, int] = {}
        self.stand_ins = StandIns(database, self._trees)
        query = self._trees.query(text)
        is_recursive = any("cte_name" in node for node in nodes_in(query))
        self.has_meetings = is_recursive or bool(meetings_in(query))

    def casts(self) -> Casts:
        meetings = meetings_in(self._trees.query(self._text))
        casts: Casts = {}
        for _ in range(ROUNDS_MAX):
            types = self.plan(casts, is_probed=True).probed_types()
            needed = {
                slot: kind for each in meetings for slot, kind in self._needed(each, types).items()
            }
            if needed == casts:
                break
            casts = needed
        return casts

    def plan(self, casts: Casts, *, is_probed: bool = False) -> Plan:
        query = self._trees.query(self._text)
        if casts or is_probed:
            self._name_columns(query)
        meetings = meetings_in(query)
        for node in nodes_in(query):
            if node.get("class") == "CAST":  # This tells them from the casts that nobody asked for.
                node["try_cast"] = True
        for meeting in meetings:
            self._edit(meeting, casts, is_probed=is_probed)
        return Plan(self._database, self.stand_ins.text_of(_shown_in(query)))

    def text_with(self, casts: Casts) -> str:
        query = self._trees.query(self._text)
        self._name_columns(query)
        for meeting in meetings_in(query):
            self._edit(meeting, casts, is_probed=False)
        return self._trees.text_of_query(query)

    def _name_columns(self, query: Node) -> None:
        """Keep the names that columns have from the text of their expressions."""
        items = [item for node in nodes_in(query) for item in node.get("select_list", ())]
        for item in items:
            has_star = any(each.get("class") == "STAR" for each in nodes_in(item))
            if not (item["alias"] or has_star) and meetings_in(item):
                item["alias"] = self._trees.text_of(item)

    def _edit(self, meeting: Meeting, casts: Casts, *, is_probed: bool) -> None:
        for place, side in enumerate(meeting.sides):
            own = {at.column: kind for at, kind in casts.items() if at[:2] == (meeting.key, place)}
            if isinstance(side, list):
                for column, expression in enumerate(side):
                    if is_probed and not _is_untyped(expression):
                        self._probe(expression, Slot(meeting.key, place, column))
                    if column in own:
                        self._trees.wrap(expression, f"_0::{own[column]}")
                continue
            if is_probed:
                number = self._number_of(Slot(meeting.key, place, "*"))
                self._select_from(
                    side, "*", f"raftlog_row where {type_probe(number, 'raftlog_row')}"
                )
            if own:
                names = {quoted_name(str(name)): kind for name, kind in own.items()}
                items = ", ".join(f"{name}::{kind} as {name}" for name, kind in names.items())
                self._select_from(side, f"* replace ({items})")

    def _number_of(self, slot: Slot) -> int:
        return self._probes.setdefault(slot, len(self._probes))

    def _probe(self, expression: Node, slot: Slot) -> None:
        # The second copy has no probes, or the text would double with each level.
        plain = deepcopy(expression)
        for node in nodes_in(plain):
            while node.get("is_probe"):
                overwrite(node, node["case_checks"][0]["then_expr"])
        condition = type_probe(self._number_of(slot), "_1")
        self._trees.wrap(expression, f"case when {condition} then _0 end", plain)
        expression["is_probe"] = True

    def _select_from(self, rows: Node, items: str, rest: str = "") -> None:
        """Replace a query or a table with a SELECT from it."""
        outer = self._trees.query(f"select {items} from (select 1) {rest}")
        if rows["type"].endswith("_NODE"):
            outer["from_table"]["subquery"]["node"] = dict(rows)
            overwrite(rows, outer)
            return
        table = self._trees.query("from (select 1)")["from_table"]
        outer["from_table"]["subquery"]["node"] = self._trees.query("from t") | {
            "from_table": dict(rows)
        }
        table["subquery"]["node"] = outer
        overwrite(rows, table | {"alias": name_of(rows)})

    def _needed(self, meeting: Meeting, types: Mapping[int, set[str]]) -> Casts:
        columns: dict[int | str, list[tuple[Slot, SqlType]]] = defaultdict(list)
        for place in range(len(meeting.sides)):
            for position, slot, kind in self._types_of(meeting, place, types):
                column = str(slot.column).lower() if meeting.is_by_name else position
                if not meeting.names or column in meeting.names:
                    columns[column].append((slot, kind))
        needed: dict[Slot, str] = {}
        for values in columns.values():
            kinds = [kind for _, kind in values]
            is_quoted = [_is_quoted(meeting, slot) for slot, _ in values]
            typed = [kind for kind, quoted in zip(kinds, is_quoted, strict=True) if not quoted]
            if any(is_quoted) and not any(each.id == "decimal" for each in typed):
                continue  # The literal is no decimal either.
            if any(is_quoted):  # It takes the type of the others, whatever its place is.
                values.sort(key=lambda value: _is_quoted(meeting, value[0]))
                kinds = [kind for _, kind in values]
            wider = widened(kinds, takes_first=meeting.takes_first or any(is_quoted))
            if wider != kinds:
                needed |= {slot: str(kind) for (slot, _), kind in zip(values, wider, strict=True)}
        return needed

    def _types_of(
        self, meeting: Meeting, place: int, types: Mapping[int, set[str]]
    ) -> list[tuple[int, Slot, SqlType]]:
        """Return the positions and types of one side's values, except for NULL."""
        side = meeting.sides[place]
        found = []
        columns: Sequence[int | str] = range(len(side)) if isinstance(side, list) else ["*"]
        for position, column in enumerate(columns):
            slot = Slot(meeting.key, place, column)
            kinds = list(map(self._database.sqltype, types.get(self._probes.get(slot, -1), ())))
            if isinstance(side, list):
                kinds += _quoted_types(side[position])
                found += [(position, slot, kind) for kind in kinds]
            else:
                for row in kinds:
                    named = enumerate(parts_of(row).items())
                    found += [(at, slot._replace(column=name), kind) for at, (name, kind) in named]
        return [each for each in found if each[2].id != "null"]


def _shown_in(query: Node) -> Node:
    """Return the query within DESCRIBE, whose own plan has only the answer."""
    shown: Node = query.get("from_table", {}).get("query") or query
    return shown


def _is_untyped(expression: Node) -> bool:
    return any(constant_of(expression, kind) is not None for kind in ("STRING", "NULL_LITERAL"))


def _is_quoted(meeting: Meeting, slot: Slot) -> bool:
    side = meeting.sides[slot.side]
    return isinstance(side, list) and _is_untyped(side[int(slot.column)])


def _quoted_types(expression: Node) -> list[SqlType]:
    """Return the decimal type of a number in quotes."""
    found = QUOTED_NUMBER.fullmatch(constant_of(expression, "STRING") or "")
    if not found or not 0 < len(found[1] + found[2]) <= DECIMAL_DIGITS_MAX:
        return []
    return [duckdb.decimal_type(len(found[1] + found[2]), len(found[2]))]
