"""Lets `orders` and `public.orders` stand for the topic `shop.public.orders`.

The full names are written into the query and its options first, so no other code sees a short one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from raftlog.clients.connection.errors import InvalidArgument

from ..query_uses import Node
from . import text as sql_text
from .tables import Tables


class ShortNames(NamedTuple):
    """All methods raise InvalidArgument for an ambiguous name."""

    topics: Sequence[str]
    preferred: Sequence[str] = ()  # The values of --latest and --latest-rows.
    has_files: bool = True

    def full(self, name: str) -> str:
        """Return the topic that a short name stands for. Any other name stays as it is."""
        if name.lower() in map(str.lower, self.topics) or (self.has_files and os.path.isfile(name)):
            return name
        found = [topic for topic in self.topics if is_short_for(name, topic)]
        preferred = {each.lower() for each in self.preferred}
        found = [topic for topic in found if topic.lower() in preferred] or found
        if len(found) > 1:
            choices = " or ".join(map(sql_text.quoted_name, sorted(found)))
            raise InvalidArgument(
                f"{name} may be the topic {choices}; give the full name to --latest-rows or "
                "--latest if it is a table, or else write it in the query"
            )
        return found[0] if found else name

    def in_option(self, names: Sequence[str]) -> tuple[str, ...]:
        return tuple(map(self.full, names))

    def in_types(self, texts: Sequence[str]) -> tuple[str, ...]:
        """Return the values of --types, which may begin with `TOPIC:`."""
        parts = (text.partition(":") for text in texts)
        return tuple(
            (self.full(name) if "=" in rest or ":" in rest else name) + colon + rest
            for name, colon, rest in parts
        )

    def in_query(self, text: str, tables: Tables) -> str:
        def replacement(name: str) -> str | None:
            topic = self.full(name)
            return None if topic == name else sql_text.quoted_name(topic)

        return with_other_tables(text, tables, replacement)


def is_short_for(name: str, topic: str) -> bool:
    is_of_table = topic.count(".") >= 2 and not topic.startswith("_")
    return is_of_table and topic.lower().endswith(f".{name.lower()}")


def with_other_tables(text: str, tables: Tables, replacement: Callable[[str], str | None]) -> str:
    """Replace the tables that WITH does not define. Each keeps its old name as an alias."""
    tokens = sql_text.tokens_of(text)
    ending_at = {token.end: token for token in tokens}
    edits = set()
    for node in _references(tables.nodes[-1]):
        parts = (node["catalog_name"], node["schema_name"], node["table_name"])
        name = ".".join(filter(None, parts))
        if (new := replacement(name)) is None:
            continue
        # These follow a word such as DESCRIBE, which allows no alias.
        bare = sql_text.table_edits(tokens, (), {name: new})
        start = node.get("query_location", -1)
        is_prefixed = [each.text for each in tokens if each.start > start][:1] == [":"]
        if is_prefixed:  # The alias comes first, as in `from o: orders`.
            start = [each.start for each in tokens if each.start > start][1]
        for edit in sql_text.table_edits(tokens, [start], {name: new}):
            last = ending_at[edit.end]
            alias = sql_text.quoted_name(last.name) if last.is_string else last.text
            ending = "" if node["alias"] or edit in bare else f"as {alias} "
            edits.add(edit._replace(text=edit.text + ending))
    return sql_text.edited(text, edits)


def _references(root: Node) -> Iterator[Node]:
    """Yield the tables of a query, except those that mean a definition of WITH at their place."""
    pending: list[tuple[Any, frozenset[str]]] = [(root, frozenset())]
    while pending:
        part, defined = pending.pop()
        if isinstance(part, list):
            pending += [(each, defined) for each in part]
        if not isinstance(part, dict):
            continue
        if part.get("type") == "RECURSIVE_CTE_NODE":
            defined |= {part["cte_name"].lower()}
        for entry in part.get("cte_map", {}).get("map", ()):
            pending.append((entry["value"], defined))
            defined |= {entry["key"].lower()}
        is_table = part.get("type") == "BASE_TABLE"
        if is_table and (part["schema_name"] or part["table_name"].lower() not in defined):
            yield part
        pending += [(each, defined) for key, each in part.items() if key != "cte_map"]
