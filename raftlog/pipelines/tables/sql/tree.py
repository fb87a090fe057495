"""Parses, edits and prints DuckDB's syntax trees."""

from __future__ import annotations

import json
from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from typing import Any

from ..query_uses import Node


class Trees:
    """New nodes are written as SQL, so that little depends on the format of the trees."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self._serialized = cache(lambda text: self._call("json_serialize_sql", text))
        self.edit_count = 0

    def _call(self, function: str, text: str) -> str:
        return str(self._database.execute(f"select {function}(?)", [text]).fetchall()[0][0])

    def query(self, text: str) -> Node:
        node: Node = json.loads(self._serialized(text))["statements"][0]["node"]
        return node

    def text_of_query(self, query: Node) -> str:
        document = json.loads(self._serialized("select 1"))
        document["statements"][0]["node"] = query
        return self._call("json_deserialize_sql", json.dumps(document))

    def text_of(self, expression: Node) -> str:
        query = self.query("select 1") | {"select_list": [expression | {"alias": ""}]}
        return self.text_of_query(query).removeprefix("SELECT ")

    def expression(self, template: str, *arguments: Node) -> Node:
        """Parse an expression, in which `_0`, `_1` and so on stand for the arguments."""
        by_name = {f"_{index}": argument for index, argument in enumerate(arguments)}

        def fill(node: Node) -> None:
            if argument := by_name.get(".".join(node.get("column_names", ()))):
                overwrite(node, deepcopy(argument) | {"alias": ""})
            else:
                for inner in expressions_in(node):
                    fill(inner)

        root: Node = self.query(f"select {template}")["select_list"][0]
        fill(root)
        return root

    def replace(self, node: Node, template: str, *arguments: Node) -> None:
        """Replace an expression, and keep its alias."""
        overwrite(node, self.expression(template, *arguments) | {"alias": node.get("alias", "")})
        self.edit_count += 1

    def wrap(self, node: Node, template: str, *others: Node) -> None:
        """Replace an expression with one in which it is `_0`."""
        if template != "_0":
            self.replace(node, template, node, *others)


def overwrite(node: Node, new: Node) -> None:
    node.clear()
    node.update(new)


def expressions_in(part: Any) -> Iterator[Node]:
    """Yield the outermost expressions within a part of a tree."""
    inner = list(part.values()) if isinstance(part, dict) else part
    for each in inner if isinstance(inner, list) else ():
        if isinstance(each, dict) and "class" in each:
            yield each
        else:
            yield from expressions_in(each)
