"""Replaces the tables of a query with rows of nulls. DuckDB shows no plan of a topic or a file."""

from __future__ import annotations

from functools import cache
from pathlib import Path, PurePath
from typing import Any

import duckdb

from ...query_uses import Node, function_of, nodes_in
from ..text import quoted_name
from ..tree import Trees, overwrite


class StandIns:
    def __init__(self, database: Any, trees: Trees) -> None:
        self.has_decimals = False  # True if a table so far has had a decimal.
        self._database = database
        self._trees = trees
        self._nulls_like = cache(self._select_nulls)

    def text_of(self, query: Node) -> str:
        """Edit a query, and return its text."""
        nodes = list(nodes_in(query))
        entries = (entry for node in nodes for entry in node.get("cte_map", {}).get("map", ()))
        defined = {entry["key"].lower() for entry in entries}
        outer = {}
        for node in nodes:
            if node.get("type") not in ("BASE_TABLE", "TABLE_FUNCTION"):
                continue
            bare = node | {"alias": "", "column_name_alias": []}
            text = self._trees.text_of_query(self._trees.query("from t") | {"from_table": bare})
            if (nulls := self._nulls_like(text)) is None:
                continue
            name = node.get("table_name", "").lower()
            if name in defined and not node["schema_name"]:  # DuckDB knows which one is meant.
                outer[name] = f"{quoted_name(name)} as ({nulls})"
                continue
            table = self._trees.query(f"from ({nulls})")["from_table"]
            names = node.get("column_name_alias", [])
            overwrite(node, table | {"alias": name_of(node), "column_name_alias": names})
        text = self._trees.text_of_query(query)
        return f"with {', '.join(outer.values())} from ({text})" if outer else text

    def has_topic_with_decimals(self, query: Node) -> bool:
        for node in nodes_in(query):
            is_table = node.get("type") == "BASE_TABLE" and not node["schema_name"]
            if is_table and not Path(node["table_name"]).exists():
                self._nulls_like(f"from {quoted_name(node['table_name'])}")
        return self.has_decimals

    def _select_nulls(self, text: str) -> str | None:
        try:
            rows = self._database.sql(text)
        except duckdb.Error:  # It is a WITH, or needs the query around it.
            return None
        columns = zip(rows.columns, rows.types, strict=True)
        items = ", ".join(f"null::{kind} as {quoted_name(name)}" for name, kind in columns)
        self.has_decimals |= "DECIMAL(" in items
        return f"select {items}"


def name_of(table: Node) -> str:
    """Return the name that the columns of a table have before their dot."""
    name: str = table.get("table_name", "")
    if table.get("type") == "TABLE_FUNCTION":
        name = function_of(table["function"])
    elif PurePath(name).suffix in (".parquet", ".csv", ".tsv", ".json", ".jsonl", ".gz", ".zst"):
        name = PurePath(name).name.partition(".")[0]
    return str(table["alias"] or name)
