"""Reads from DuckDB's plan of a query where it rounds decimals, and the types of marked parts."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from ...query_uses import Node, nodes_in

MARK: Final = "raftlog type "
QUOTED_NUMBER: Final = re.compile(r"\s*[-+]?0*([0-9]*)\.([0-9]*?)0*\s*")
INTEGER: Final = re.compile(r"U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER")


def type_probe(number: int, expression: str) -> str:
    """Return a condition that puts the type of an expression into the plan."""
    return f"list_value('{MARK}{number}', typeof({expression})) is null"


class Plan:
    """The plan before any optimization. It is empty if DuckDB can't bind the query."""

    def __init__(self, database: Any, text: str) -> None:
        call = "select json_serialize_plan(?, skip_null := true, skip_empty := true)"
        ((document,),) = database.execute(call, [text]).fetchall()
        self.is_bound = not document.startswith('{"error":true')
        self._nodes = list(nodes_in(json.loads(document))) if "DECIMAL" in document else []

    def probed_types(self) -> dict[int, set[str]]:
        """Return the types that each `type_probe` has found."""
        found = defaultdict(set)
        for node in self._nodes:
            texts = [_text_in(each) or "" for each in node.get("children", ())]
            if len(texts) == 2 and texts[0].startswith(MARK):
                found[int(texts[0].removeprefix(MARK))].add(texts[1])
        return found

    def rounded_names(self) -> list[str]:
        """Return a name, or "", for each value that loses digits other than by TRY_CAST."""
        rounded = [node for node in self._nodes if _rounds(node) or _is_inexact_remainder(node)]
        return [_name_in(node) for node in rounded]


def _is_cast(node: Node) -> bool:
    return node.get("type") == "OPERATOR_CAST" and "children" in node


def _type_of(node: Node) -> Node:
    """Return the type of an expression. The plan has none for conditions such as AND."""
    kind: Node = node.get("return_type") or node.get("value", {}).get("type", {"id": "BOOLEAN"})
    return kind


def _text_in(node: Any) -> str | None:
    while isinstance(node, dict) and _is_cast(node):
        (node,) = node["children"]
    is_constant = isinstance(node, dict) and node.get("type") == "VALUE_CONSTANT"
    value = node["value"].get("value") if is_constant else None
    return value if isinstance(value, str) else None


def _name_in(node: Node) -> str:
    names = (each.get("alias", "") for each in nodes_in(node["children"]))
    return next((name for name in names if name.isidentifier()), "")


def _scales(kind: Node) -> Iterator[int | None]:
    """Yield the scale of each simple type within a type, or None if it is no exact number."""
    for each in nodes_in(kind):
        if each.get("id") == "DECIMAL":
            yield each["type_info"].get("scale", 0)
        elif "id" in each and each["id"] not in ("LIST", "ARRAY", "STRUCT", "TUPLE", "MAP"):
            yield 0 if INTEGER.fullmatch(each["id"]) else None


def _rounds(node: Node) -> bool:
    if not _is_cast(node) or node.get("function_data", {}).get("try_cast"):
        return False
    (child,) = node["children"]
    before = list(_scales(_type_of(child)))
    quoted = QUOTED_NUMBER.fullmatch(_text_in(child) or "")
    if quoted and _type_of(node)["id"] == "DECIMAL" and not _is_cast(child):
        before = [len(quoted[2])]
    pairs = zip(before, _scales(_type_of(node)), strict=False)
    return any(old is not None and new is not None and new < old for old, new in pairs)


def _is_inexact_remainder(node: Node) -> bool:
    """For `%`, DuckDB turns to doubles instead of a smaller scale."""
    if node.get("qname", {}).get("path", [""])[-1] not in ("%", "mod"):
        return False
    casts = [each for each in node["children"] if _is_cast(each)]
    operands = [_type_of(each["children"][0]) for each in casts]
    are_exact = len(casts) == 2 and all(None not in _scales(each) for each in operands)
    return are_exact and _type_of(node)["id"] == "DOUBLE"
