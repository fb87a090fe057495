"""How a query refers to local files: by name, or with a function such as `read_csv`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from glob import has_magic
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.clients.records.formats.values import NULL_WORDS
from raftlog.clients.records.text.input_formats import JSON_NAME

from ..query_uses import Node, constant_of, function_of
from .text import Edit, quoted_string, tokens_of

FILE_FUNCTION: Final = re.compile(r"read_\w+|\w+_scan")
FORMAT_OPTIONS: Final = {"DATE": "dateformat", "TIMESTAMP": "timestampformat"}
ONLY_ISO: Final = "iso"  # With this format, dates such as `1.2.10` stay text.
IS_NULL_WORD: Final = f"lower(trim(_0)) in ({', '.join(map(quoted_string, sorted(NULL_WORDS)))})"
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
    is_named_as_file: bool = False  # The query calls this call `cities`, as if it were the name.

    @property
    def path(self) -> Path:
        return Path(os.path.expanduser(self.name))

    @property
    def alias(self) -> str:
        """DuckDB's name for the table, so that `cities.land` is a column of 'cities.csv'."""
        return self.function if self.function and not self.is_named_as_file else self.stem

    @property
    def stem(self) -> str:
        return self.path.name.strip(".").partition(".")[0]

    @property
    def query(self) -> str:
        """The query with which DuckDB itself reads the file."""
        return f"from {self.text if self.function else quoted_string(self.name)}"

    @property
    def can_be_read_again(self) -> bool:
        """True for a regular file, a pattern, and a list of them. False for a pipe."""
        listed = (token.name for token in tokens_of(self.text.partition("]")[0]) if token.is_string)
        names = [self.name] if self.name else listed
        return all(os.path.isfile(os.path.expanduser(name)) or has_magic(name) for name in names)

    @property
    def has_partition_columns(self) -> bool:
        """True for `year=2026/a.csv`, which DuckDB takes for a part of a larger table."""
        return "=" in str(self.path.parent)

    @property
    def is_for_duckdb(self) -> bool:
        """True for a call without options, or with one that only DuckDB's reader has."""
        options = self.options
        is_own = self.name and options and options.keys() <= OWN_OPTIONS and all(options.values())
        return bool(self.function) and not is_own

    def with_options(self, **options: str) -> str:
        """Return a call that reads the file with these further options."""
        start = self.text[:-1]
        if not self.is_for_duckdb:
            function = self.function or (
                "read_json" if JSON_NAME.fullmatch(self.name) else "read_csv"
            )
            start = f"{function}({quoted_string(self.name)}"
            options = {name: value for name, value in self.options.items() if value} | options
        added = "".join(f", {name}={quoted_string(value)}" for name, value in options.items())
        return f"{start}{added})"

    @property
    def reader_options(self) -> str:
        """The options that DuckDB's reader gets, each after a comma."""
        given = ((name, value) for name, value in self.options.items() if value != ONLY_ISO)
        return "".join(f", {name} = {quoted_string(value or '')}" for name, value in given)

    def replaced_by(self, table: str) -> Edit:
        return Edit(self.start, self.start + len(self.text.encode()), f" {table} ")


def filename_option(columns: Sequence[str], words: Set[str]) -> str:
    """Return the option that gives a view DuckDB's hidden column `filename`, if it is needed."""
    is_needed = "filename" in words and "filename" not in map(str.lower, columns)
    return ", filename = true" if is_needed else ""


def struct_of(texts: Mapping[str, str]) -> str:
    """Return SQL for an option such as `types`."""
    items = (f"{quoted_string(name)}: {quoted_string(text)}" for name, text in texts.items())
    return f"{{{', '.join(items)}}}"


def file_calls(text: str, nodes: Sequence[Node]) -> Iterator[FileReference]:
    """Yield the calls of functions that read files."""
    qualifiers = {name.lower() for node in nodes for name in node.get("column_names", ())[:-1]}
    qualifiers |= {node.get("relation_name", "").lower() for node in nodes}
    tables = (node for node in nodes if "sample" in node and "alias" in node)
    qualifiers -= {(node["alias"] or node.get("table_name", "")).lower() for node in tables} | {""}
    for node in nodes:
        call = node.get("function", {}) if node.get("type") == "TABLE_FUNCTION" else {}
        if not FILE_FUNCTION.fullmatch(function_of(call)):
            continue
        options = dict(map(_option_of, call["arguments"]))
        name = options.pop("", None) or ""
        if node.get("with_ordinality") == "WITH_ORDINALITY":  # No view can stand for this call.
            options["ordinality"] = None
        start = node["query_location"]
        file = FileReference(_call_at(text, start), name, function_of(call), options, start)
        yield file._replace(is_named_as_file=file.stem.lower() in qualifiers)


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
