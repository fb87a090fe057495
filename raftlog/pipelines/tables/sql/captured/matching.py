"""Finds the uses in known.py that an expression fits, and the type of its result."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from ...query_uses import Node, constant_of, function_of, operands_of
from ..tree import Trees, expressions_in
from . import known
from .known import FIXED, LITERALS, PLACEHOLDER, USES, Use

UNKNOWN: Final = ""  # The type of a stream's column, or of a use that is not listed. It fits all.
UNTYPED: Final = "literal"  # A string or NULL, which takes the type of its surroundings.
# The last placeholder of these stands for any number of operands.
REPEATING: Final = re.compile(
    r"COMPARE_IN|CONJUNCTION_\w+|CASE_EXPR|OPERATOR_COALESCE|ARRAY_CONSTRUCTOR"
    r"|greatest|least|concat(_ws)?"
)
SAME_OPERATIONS: Final = {
    "COMPARE_NOT_IN": "COMPARE_IN",
    "COMPARE_NOT_BETWEEN": "COMPARE_BETWEEN",
    "pow": "power",
}
CAST_TYPES: Final = {
    **dict.fromkeys(
        ("smallint", "integer", "bigint", "hugeint", "int2", "int4", "int8"), "integer"
    ),
    **dict.fromkeys(("varchar", "text"), "text"),
    **dict.fromkeys(("float", "float4"), "real"),
    "float8": "double",
    "bool": "boolean",
    "decimal": "numeric",
    "timestamp with time zone": "timestamptz",
    "time with time zone": "timetz",
}
FINE_SCALE: Final = 9  # With so many decimals, no half that a double has missed is rounded.


class Match(NamedTuple):
    result: str
    parts: list[Node]  # The expressions within a use such as `printf(…)::numeric(20,4)`.


_patterns: dict[str, list[tuple[Node, Use]]] = {}  # By their operations.


def operation_of(node: Node) -> str:
    """Return what an expression does, without its operands."""
    if node["class"] == "CAST":
        return f"::{cast_type(node)}"
    if node["class"] == "COLLATE":
        return f"collate {node['collation']}"
    function = function_of(node)
    if function == "regexp_matches":  # DuckDB parses `a ~ b` as this call, which it is not.
        is_infix = node.get("query_location", 0) > operands_of(node)[0].get("query_location", 0)
        return "~" if is_infix else function
    if function == "date_part" and not _is_quoted_as_argument(node):
        return "extract"
    name = function or str(node["type"])
    return SAME_OPERATIONS.get(name, name)


def _is_quoted_as_argument(call: Node) -> bool:
    """DuckDB parses `extract(day from a)` as `date_part('day', a)`, which is a double there."""
    for unit in operands_of(call)[:1]:
        is_quoted = unit.get("query_location_length") == len(literal_of(unit))
        distance = unit.get("query_location", 0) - call.get("query_location", 0)
        return bool(is_quoted and distance >= len("date_part("))
    return False


def cast_type(node: Node) -> str:
    def name_of(kind: Node) -> str:
        name = kind.get("type_name", "").lower()
        if name == "list":
            return f"{name_of(kind['children'][0])}[]"
        if name == "float" and kind.get("query_location_length") == len("float"):
            return "double"  # DuckDB parses both `float` and `real` as FLOAT.
        name = CAST_TYPES.get(name, name)
        if not kind.get("children"):
            return str(name)
        return {"numeric": FIXED, "text": "text"}.get(name, f"{name}(n)")

    return name_of(node["type_expr"])


def is_cast_to_char(node: Node) -> bool:
    """DuckDB parses `char(3)` like `varchar(3)`. Only the lengths of their names differ."""
    kind = node["type_expr"]
    sizes = "".join(f"({literal_of(each)})" for each in kind.get("children", ()))
    lengths = (len(f"char{sizes}"), len(f"character{sizes}"))
    return kind.get("type_name") == "VARCHAR" and kind.get("query_location_length") in lengths


def arguments_of(node: Node) -> list[Node]:
    """Return the operands, with those of WITHIN GROUP."""
    if not function_of(node):
        return operands_of(node) or list(expressions_in(node))
    is_ordered_set = function_of(node) in ("quantile_cont", "quantile_disc", "mode")
    orders = (node.get("order_bys") or {}).get("orders", ()) if is_ordered_set else ()
    return [*operands_of(node), *(each["expression"] for each in orders)]


class Matcher:
    def __init__(self, trees: Trees, type_of: Callable[[Node], str], *, is_utc: bool) -> None:
        self._is_utc = is_utc
        self._type_of = type_of
        if not _patterns:
            _patterns.update(_parsed(trees))

    def match(self, node: Node) -> Match | None:
        arguments = arguments_of(node)
        found = []
        for pattern, use in _patterns.get(operation_of(node), ()):
            if (self._is_utc or not use.group.needs_utc) and self._fits(use, pattern, node):
                result = self._result(use, pattern, arguments)
                found.append(Match(result, list(_parts(pattern, node))))
                if UNKNOWN not in map(self._type_of, arguments):
                    break
        if not found:
            return None
        results = {each.result for each in found}
        parts = [part for each in found for part in each.parts]
        return Match(results.pop() if len(results) == 1 else UNKNOWN, parts)

    def _fits(self, use: Use, pattern: Node, node: Node) -> bool:
        if placeholder := _placeholder_of(pattern):
            if placeholder in LITERALS:
                return bool(
                    re.fullmatch(LITERALS[placeholder].pattern, literal_of(node), re.DOTALL)
                )
            string = constant_of(node, "STRING")
            if string is not None and not use.takes_string(string, placeholder=placeholder):
                return has_type(placeholder, "text")
            return has_type(placeholder, self._type_of(node))
        if pattern["class"] == "CONSTANT":
            return literal_of(pattern).lower() == literal_of(node).lower()
        if pattern["class"] == "COLUMN_REF":
            return bool(pattern["column_names"] == node.get("column_names"))
        if operation_of(pattern) != operation_of(node):
            return False
        if pattern["class"] == "CAST" and _scale_of(pattern) >= FINE_SCALE > _scale_of(node):
            return False
        pairs = _pairs(pattern, node)
        return pairs is not None and all(self._fits(use, *pair) for pair in pairs)

    def _result(self, use: Use, pattern: Node, arguments: Sequence[Node]) -> str:
        result = use.group.result
        if result not in (known.WIDEST, known.CHOSEN, known.FIRST, known.ITEM, known.ARRAY):
            return result
        wanted = _repeated(pattern, len(arguments))
        types = [
            self._type_of(argument)
            for own, argument in zip(wanted, arguments, strict=True)
            if _placeholder_of(own) not in ("", *LITERALS)
        ]
        typed = [each for each in types if each != UNTYPED] or ["text"]
        if result == known.FIRST:
            return typed[0]
        if result == known.ITEM:
            return typed[0].removesuffix("[]")
        if result == known.WIDEST:
            return known.widest(typed)
        chosen = chosen_among(typed)
        return f"{chosen}[]" if chosen and result == known.ARRAY else chosen


def chosen_among(types: list[str]) -> str:
    """Return the type of a value that is one of several."""
    common = known.widest(types)
    return "numeric" if common == FIXED else common


def has_type(placeholder: str, name: str) -> bool:
    if name in (UNKNOWN, UNTYPED) or placeholder == known.ANY:
        return True
    return (
        name.endswith("[]") if placeholder == known.ARRAY else name in known.types_of(placeholder)
    )


def literal_of(node: Node) -> str:
    """Return the text of a number, or that of a string in quotes. Otherwise return ""."""
    if (text := constant_of(node, "STRING")) is not None:
        return f"'{text}'"
    return constant_of(node, "INTEGER") or constant_of(node, "NUMERIC") or ""


def _scale_of(cast: Node) -> int:
    sizes = cast["type_expr"].get("children", [])
    return int(constant_of(sizes[1], "INTEGER") or 0) if len(sizes) == 2 else 0


def _placeholder_of(pattern: Node) -> str:
    found = PLACEHOLDER.fullmatch(pattern.get("column_names", [""])[0])
    return found[1] if found else ""


def _repeated(pattern: Node, count: int) -> list[Node]:
    wanted = arguments_of(pattern)
    if REPEATING.fullmatch(operation_of(pattern)):
        return (wanted + wanted[-1:] * count)[:count]
    return wanted


def _pairs(pattern: Node, node: Node) -> list[tuple[Node, Node]] | None:
    arguments = arguments_of(node)
    wanted = _repeated(pattern, len(arguments))
    return list(zip(wanted, arguments, strict=True)) if len(wanted) == len(arguments) else None


def _parts(pattern: Node, node: Node) -> Iterator[Node]:
    if not _placeholder_of(pattern):
        yield node
        for pair in _pairs(pattern, node) or ():
            yield from _parts(*pair)


def _parsed(trees: Trees) -> dict[str, list[tuple[Node, Use]]]:
    items = (
        PLACEHOLDER.sub(r'"\g<0>"', use.sql) + " over ()" * (use.group.form == "window")
        for use in USES
    )
    found = defaultdict(list)
    nodes = trees.query(f"select {', '.join(items)}")["select_list"]
    for node, use in zip(nodes, USES, strict=True):
        is_negated = node["type"] == "OPERATOR_NOT" and not use.sql.startswith("not")
        pattern = operands_of(node)[0] if is_negated else node
        found[operation_of(pattern)].append((pattern, use))
    return found
