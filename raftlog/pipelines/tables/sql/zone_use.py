"""PURE: tells from its syntax whether the result of a query may depend on the time zone.

A moment, which is a `timestamptz`, is the same in all zones. To select, compare, sort or subtract
moments needs no zone. Anything else that is done with one counts as needing it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from ..query_uses import Node, nodes_in

MOMENT_TYPES: Final = frozenset({"timestamptz", "timestamp with time zone"})
# Some of these are written without parentheses, and then look like columns.
NEW_MOMENTS: Final = frozenset(
    {"now", "current_timestamp", "transaction_timestamp", "get_current_timestamp", "to_timestamp"}
)
LOCAL_TIMES: Final = frozenset(
    {"current_date", "today", "current_time", "localtime", "localtimestamp", "make_timestamptz"}
)
# These return one of their arguments, or a list of them.
CHOOSING: Final = frozenset(
    {"min", "max", "least", "greatest", "nullif", "ifnull", "any_value", "first", "last"}
    | {"lag", "lead", "first_value", "last_value", "nth_value", "array_agg", "list", "unnest"}
)
BY_ORDER: Final = frozenset({"arg_min", "arg_max", "min_by", "max_by"})
WITHOUT_ZONE: Final = frozenset({"count", "epoch", "epoch_ms", "epoch_us", "epoch_ns"})
RANGE_ENDS: Final = ("EXPR_PRECEDING_RANGE", "EXPR_FOLLOWING_RANGE")  # Ends with an offset.
WITH_OFFSET: Final = re.compile(r"(?i):[\d.]+ ?(z|[+-][\d:]+|[a-z][\w/+-]{2,})$|infinity$")
SHORT_UNIT: Final = re.compile(r"(?i)(micro|milli)?seconds?|minutes?")  # Zones agree on these.
TIME_UNIT: Final = re.compile(r"(?i)hour|min|sec|\d ?[hms]s?\b|\d:\d")
# A day has 23 or 25 hours in some zones.
CALENDAR_UNIT: Final = re.compile(r"(?i)day|week|mon|year|quarter|decade|centur|\d ?[dwy]\b")


def depends_on_zone(
    nodes: Sequence[Node],
    moment_columns: Iterable[str],
    *,
    date_columns: Iterable[str] = (),
    timestamp_columns: Iterable[str] = (),
) -> bool:
    """`nodes` are all parts of the query, each after its own parts."""
    dates = {name.lower() for name in date_columns}
    moments = _Moments(
        {name.lower() for name in moment_columns} | NEW_MOMENTS,
        local_names=dates | {name.lower() for name in timestamp_columns},
    )
    try:
        moments.add_aliases(nodes)
        return any(map(moments.needs_zone, nodes)) or _truncates_date(nodes, dates)
    except RecursionError:
        return True


def _truncates_date(nodes: Sequence[Node], dates: set[str]) -> bool:
    """PostgreSQL truncates a date to a moment. Only a cast takes its zone away again."""
    casts = (node for node in nodes if node.get("class") == "CAST")
    local = {id(cast["child"]) for cast in casts if _name_of(cast) in ("date", "timestamp")}
    calls = (node for node in nodes if _name_of(node) == "date_trunc" and id(node) not in local)
    times = (each for call in calls for each in _operands_of(call)[1:] if each["class"] != "CAST")
    return any(_name_of(part) in dates for each in times for part in nodes_in(each))


class _Moments:
    """Knows columns only by their names, in whatever table they are."""

    def __init__(self, names: set[str], *, local_names: set[str]) -> None:
        self._names = names
        self._local_names = local_names  # The names of the date and timestamp columns.
        self._ambiguous_names = names & local_names  # Tables differ in the types of these.

    def add_aliases(self, nodes: Sequence[Node]) -> None:
        aliases = [(name.lower(), value) for node in nodes for name, value in _aliases_in(node)]
        while new := {name for name, value in aliases if self._may_be(value)} - self._names:
            self._names |= new

    def _may_be(self, value: Node | None) -> bool:
        return value is None or self._is(value)

    def _is(self, node: Node) -> bool:
        """True if an expression may be a moment."""
        kind = node.get("class")
        name = _name_of(node)
        if kind == "COLUMN_REF":
            return name in self._names
        if kind == "CAST":
            return name in MOMENT_TYPES
        if kind == "SUBQUERY":
            return any(map(self._is, _values_at(node["subquery"]["node"], 0)))
        operands = _operands_of(node)
        if _is_short_truncation(node):
            return self._is(operands[-1])
        if name in BY_ORDER:
            return any(map(self._is, operands[:1]))
        if name == "timezone":  # AT TIME ZONE turns a moment into a local time, and back.
            return len(operands) == 2 and not self._is(operands[1])
        if name in ("+", "-"):
            return sum(map(self._is, operands)) == 1
        if _is_choice(node):
            return any(map(self._is, operands))
        return name in NEW_MOMENTS

    def needs_zone(self, node: Node) -> bool:
        kind = node.get("class")
        name = _name_of(node)
        if kind == "CAST":
            return not self._is_fixed(node["child"]) if self._is(node) else self._is(node["child"])
        if self._mixes_parts(node) or self._has_frame_of_days(node):
            return True
        operands = _operands_of(node)
        is_since_today = name == "age" and len(operands) == 1
        if name in LOCAL_TIMES or is_since_today:
            return True
        if not any(map(self._is, operands)) or name in WITHOUT_ZONE | BY_ORDER:
            return False
        if _is_short_truncation(node):
            return False
        if name in ("+", "-"):
            return not all(self._is(each) or _is_duration(each) for each in operands)
        if name == "timezone":
            return len(operands) == 1
        if name == "date_part":
            return _text_of(operands[0]).lower() != "epoch"
        if name in ("lag", "lead", "nth_value"):
            return not all(map(self._is_fixed, operands[2:]))  # The default becomes a moment.
        if kind in ("FUNCTION", "WINDOW") and name not in CHOOSING:
            return True
        return not all(map(self._is_fixed, operands))  # The others become moments.

    def _mixes_parts(self, node: Node) -> bool:
        """True for a UNION or a USING in which a moment meets a local time."""
        if self._ambiguous_names.intersection(map(str.lower, node.get("using_columns", ()))):
            return True
        selects = _selects_of(node) if node.get("type") == "SET_OPERATION_NODE" else []
        return any(
            any(map(self._is, values)) and any(map(self._may_be_local, values))
            for values in zip(*selects, strict=False)
        )

    def _may_be_local(self, node: Node) -> bool:
        # The name of a union's first part also counts as a moment, because the result is one.
        return _name_of(node) in self._local_names or not self._is_fixed(node)

    def _has_frame_of_days(self, node: Node) -> bool:
        if node.get("class") != "WINDOW":
            return False
        ends = [node[f"{end}_expr"] for end in ("start", "end") if node[end] in RANGE_ENDS]
        is_by_moment = any(self._is(order["expression"]) for order in node["orders"])
        return is_by_moment and not all(map(_is_duration, ends))

    def _is_fixed(self, node: Node) -> bool:
        """True if an expression gives the same moment in all zones."""
        if node.get("class") != "CONSTANT":
            return self._is(node)
        return node["literal"]["kind"] != "STRING" or bool(WITH_OFFSET.search(_text_of(node)))


def _aliases_in(node: Node) -> Iterator[tuple[str, Node | None]]:
    """Yield each name that a part of a query gives, with its expression if that is known."""
    if node.get("class") and node.get("alias"):
        yield node["alias"], node
    # A list names columns by their places, and so does the first part of a union.
    query = node.get("query_node") or (node.get("subquery") or {}).get("node") or node
    selects = _selects_of(query)
    names = node.get("aliases") or node.get("column_name_alias")
    if query is node and len(selects) > 1:
        names = [each.get("alias") or _name_of(each) for each in selects[0]]
    has_star = any(each["class"] == "STAR" for row in selects for each in row)
    is_unknown = node.get("type") == "BASE_TABLE" or (has_star and query is not node)
    for place, name in enumerate(names or ()):
        values = [None] if is_unknown else _values_at(query, place)
        yield from ((name, value) for value in values if name)


def _selects_of(query: Node) -> list[list[Node]]:
    """Return the expressions of each SELECT of a union, or of each row of VALUES."""
    if "select_list" in query:
        return list(query["from_table"].get("values") or [query["select_list"]])
    if not str(query.get("type")).endswith("_NODE"):
        return []
    parts = query.get("children") or [query[key] for key in ("left", "right") if key in query]
    return [row for part in parts for row in _selects_of(part)]


def _values_at(query: Node, place: int) -> list[Node]:
    return [row[place] for row in _selects_of(query) if place < len(row)]


def _name_of(node: Node) -> str:
    """Return the name of a column, of a function, or of the type of a cast."""
    if node.get("class") == "COLUMN_REF":
        return str(node["column_names"][-1]).lower()
    if node.get("class") == "CAST":
        return str((node.get("type_expr") or {}).get("type_name", "")).lower()
    return str(node.get("function_name", "")).lower()


def _is_choice(node: Node) -> bool:
    is_operator = node.get("type") in ("CASE_EXPR", "OPERATOR_COALESCE", "ARRAY_EXTRACT")
    return is_operator or _name_of(node) in CHOOSING


def _is_short_truncation(node: Node) -> bool:
    operands = _operands_of(node) if _name_of(node) == "date_trunc" else []
    return len(operands) == 2 and bool(SHORT_UNIT.fullmatch(_text_of(operands[0])))


def _operands_of(node: Node) -> list[Node]:
    kind = node.get("class")
    if kind == "SUBQUERY" and node.get("child"):  # IN or ANY.
        return [node["child"], *_values_at(node["subquery"]["node"], 0)]
    if kind in ("FUNCTION", "WINDOW"):
        return [each["expression"] for each in node.get("arguments", ())]
    if kind == "CASE":
        return [*(each["then_expr"] for each in node["case_checks"]), node["else_expr"]]
    if kind in ("COMPARISON", "BETWEEN"):
        return [node[key] for key in ("left", "right", "input", "lower", "upper") if key in node]
    return list(node["children"]) if kind == "OPERATOR" else []


def _text_of(node: Node) -> str:
    return str(node["literal"].get("text", "")) if node.get("class") == "CONSTANT" else ""


def _is_duration(node: Node) -> bool:
    """True for an interval that is written with hours or shorter units."""
    words = " ".join(f"{_name_of(each)} {_text_of(each)}" for each in nodes_in(node))
    is_interval = "interval" in words or "to_" in words
    return is_interval and bool(TIME_UNIT.search(words)) and not CALENDAR_UNIT.search(words)
