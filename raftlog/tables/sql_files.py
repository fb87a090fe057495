"""How a query refers to local files: by name, or with a function such as `read_csv`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from .sql_text import Edit, quoted_string, tokens_of
from .sql_uses import Node, constant_of, function_of

FILE_FUNCTION: Final = re.compile(r"read_\w+|\w+_scan")
FORMAT_OPTIONS: Final = {"DATE": "dateformat", "TIMESTAMP": "timestampformat"}
NUMBER_OPTIONS: Final = frozenset({"decimal_separator", "thousands"})
# With only these, `read_csv` reads a file as its name alone does.
OWN_OPTIONS: Final = frozenset({"encoding", *NUMBER_OPTIONS, *FORMAT_OPTIONS.values()})


class FileReference(NamedTuple):
    """A file in the FROM clause of a query."""

    text: str  # The name, or the whole call.
    name: str  # Empty if a call computes it.
    function: str = ""
    options: Mapping[str, str | None] = {}  # None stands for a value that is not a string.
    start: int = 0  # The place of a call in the query, in bytes.

    @property
    def path(self) -> Path:
        return Path(os.path.expanduser(self.name))

    @property
    def alias(self) -> str:
        """DuckDB's name for the table, so that `cities.land` is a column of 'cities.csv'."""
        return self.function or self.path.name.strip(".").partition(".")[0]

    @property
    def query(self) -> str:
        """The query with which DuckDB itself reads the file."""
        return f"from {self.text if self.function else quoted_string(self.name)}"

    @property
    def has_partition_columns(self) -> bool:
        """True for `year=2026/a.csv`, which DuckDB takes for a part of a larger table."""
        return "=" in str(self.path.parent)

    @property
    def is_for_duckdb(self) -> bool:
        """True for a call without options, or with one that only DuckDB's reader has."""
        options = self.options
        is_own = options and options.keys() <= OWN_OPTIONS and all(options.values())
        return bool(self.function) and not is_own

    def with_option(self, function: str, name: str, value: str) -> str:
        return self.with_options(function, **{name: value})

    def with_options(self, function: str = "read_csv", **options: str) -> str:
        """Return a call that reads the file with these further options."""
        start = self.text[:-1] if self.function else f"{function}({quoted_string(self.name)}"
        added = "".join(f", {name}={quoted_string(value)}" for name, value in options.items())
        return f"{start}{added})"

    def replaced_by(self, table: str) -> Edit:
        return Edit(self.start, self.start + len(self.text.encode()), f" {table} ")

    def may_give(self, column: str, nodes: Sequence[Node]) -> bool:
        """False if the query with these nodes surely does not use a column of this file."""
        column = column.lower()
        aliases = {(node["alias"] or self.alias).lower() for node in filter(self._is_at, nodes)}
        for node in nodes:
            names = [*node.get("column_names", ()), *node.get("using_columns", ())]
            names = [name.lower() for name in names]
            is_whole_row = not aliases.isdisjoint(names[-1:])
            is_unnamed = (
                node.get("class") == "POSITIONAL_REFERENCE"
                or node.get("ref_type") == "NATURAL"
                or (self._is_at(node) and node.get("column_name_alias"))
            )
            if column in names or is_whole_row or is_unnamed:
                return True
            if any(map(self._is_at, _joined(node.get("from_table")))) and any(
                star["relation_name"].lower() in ("", *aliases)
                and column not in map(str.lower, star["exclude_list"])
                for star in node["select_list"]
                if star["class"] == "STAR"
            ):
                return True
        return False

    def _is_at(self, node: Node) -> bool:
        if node.get("type") == "BASE_TABLE":
            return ".".join(filter(None, (node["schema_name"], node["table_name"]))) == self.text
        return (
            node.get("type") == "TABLE_FUNCTION" and function_of(node["function"]) == self.function
        )


def _joined(table: Node | None) -> Iterator[Node]:
    """Yield the tables of a FROM clause, without those in its subqueries."""
    if table:
        yield table
        for side in ("left", "right", "source"):
            yield from _joined(table.get(side))


def file_calls(text: str, nodes: Sequence[Node]) -> Iterator[FileReference]:
    """Yield the calls of functions that read files."""
    for node in nodes:
        call = node.get("function", {}) if node.get("type") == "TABLE_FUNCTION" else {}
        if not FILE_FUNCTION.fullmatch(function_of(call)):
            continue
        options = dict(map(_option_of, call["arguments"]))
        name = options.pop("", None) or ""
        if node.get("with_ordinality") == "WITH_ORDINALITY":  # No view can stand for this call.
            options["ordinality"] = None
        start = node["query_location"]
        yield FileReference(_call_at(text, start), name, function_of(call), options, start)


def _option_of(argument: Node) -> tuple[str, str | None]:
    name = argument["name"]
    value = argument["expression"]
    if value["type"] == "COMPARE_EQUAL":
        name = value["left"].get("column_names", [""])[-1]
        value = value["right"]
    return name.lower(), constant_of(value, "STRING")


def _call_at(text: str, start: int) -> str:
    rest = text.encode()[start:]
    depth = 0
    for token in tokens_of(rest.decode()):
        depth += (token.text == "(") - (token.text == ")")
        if token.text == ")" and not depth:
            return rest[: token.end].decode()
    return rest.decode()
