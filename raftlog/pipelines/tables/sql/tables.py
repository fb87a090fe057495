"""Finds the topics and files that a query names, and rewrites its text for them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.declared_types import Place

from ..confinement import check_node
from ..query_uses import ColumnUses, name_in_query
from ..traced_types import TracedType, fall_back
from . import text as sql_text
from .captured.queries import Captured, with_meanings
from .csv import FileView, csv_views
from .decimals.widening import warn_if_unchecked, with_all_digits
from .doubts import doubts_in_plan
from .files import FileReference, file_calls
from .json import json_views
from .overflow import Operand
from .scopes import Column, Untraceable, columns_of
from .tracing import with_conversions


class Tables(NamedTuple):
    """The tables and files of a query.

    Their names are split at the dots that are not in quotes. `starts` are their places in the text.
    """

    names: list[list[str]]
    starts: set[int]
    uses: ColumnUses
    nodes: list[dict[str, Any]]  # All parts of the parsed query.


def tables_in(database: Any, text: str, topics: Sequence[str], *, is_confined: bool) -> Tables:
    """Parse a query, and return the tables and files that it names. Raises InvalidArgument."""
    found = Tables([], set(), ColumnUses(topics), [])

    def note(node: dict[str, Any]) -> dict[str, Any]:
        if is_confined:
            check_node(node)
        found.uses.add(node)
        found.nodes.append(node)
        if node.get("show_type") == "SHOW_SPECIAL":
            raise InvalidArgument(
                "only SHOW TABLES knows the topics, and only as a statement of its own"
            )
        if node.get("type") == "BASE_TABLE":
            parts = (node["catalog_name"], node["schema_name"], node["table_name"])
            found.names.append([part for part in parts if part])
            found.starts.add(node.get("query_location", -1))
        if (
            node.get("type") == "TABLE_FUNCTION"
            and str(node["function"].get("function_name")).lower() == "query_table"
        ):
            found.names.extend([name.strip('"')] for name in _words_in(node["function"]))
        return node

    try:
        count = len(database.extract_statements(text))
    except duckdb.ParserException:
        for topic in topics:
            if "-" in topic and re.search(
                rf"(?i)(?:from|join|describe|summarize|,)\s*{re.escape(topic)}(?![\w.-])", text
            ):
                raise InvalidArgument(
                    f"the name of the topic {topic} has a hyphen, so it needs double quotes: "
                    f'"{topic}"'
                ) from None
        raise
    try:
        ((tree,),) = database.execute("select json_serialize_sql(?)", [text]).fetchall()
        parsed = json.loads(tree, object_hook=note)  # The hook visits every node.
    except RecursionError:
        raise InvalidArgument("the query is nested too deeply") from None
    if count != 1 or parsed["error"]:
        raise InvalidArgument(
            "the query must be one SELECT, DESCRIBE or SUMMARIZE; "
            "a PIVOT must list its values with IN"
        )
    return found


def _words_in(node: Any) -> Iterator[str]:
    """Yield the strings and the names in a part of a parsed query."""
    if isinstance(node, dict):
        yield from node.get("column_names", ())
        if node.get("kind") == "STRING":
            yield node["text"]
        node = list(node.values())
    for inner in node if isinstance(node, list) else ():
        yield from _words_in(inner)


def topics_named(given: Sequence[str], topics: Sequence[str], read: Sequence[str]) -> list[str]:
    """Return the topics of an option such as --latest. Raises InvalidArgument unless `read`."""
    found = [(topics_among([[name]], topics) or [name])[0] for name in given]
    if unused := set(found) - set(read):
        raise InvalidArgument(
            f"the latest records of {min(unused)!r} are wanted, but the query reads no such topic "
            "that exists and that you may see"
        )
    return found


def files_in(text: str, tables: Tables, topics: Sequence[str]) -> list[FileReference]:
    """Return the tables that are not topics, and the calls that read files, each once."""
    names = [".".join(parts) for parts in tables.names if not topics_among([parts], topics)]
    files = [*(FileReference(name, name) for name in names), *file_calls(text, tables.nodes)]
    return list({file.text: file for file in files}.values())


def views_of_files(
    database: Any,
    text: str,
    tables: Tables,
    topics: Sequence[str],
    folder: Path,
    warn: Callable[[str], None],
) -> list[FileView]:
    """Return a view for each local file of the query that DuckDB alone would misread.

    Copies of the files are written to `folder`. Raises ClientError.
    """
    files = files_in(text, tables, topics)
    tokens = sql_text.tokens_of(text)
    words = {
        token.name.lower()
        for token in tokens
        if not token.is_string and not token.text[0].isdecimal()
    }

    return [
        *csv_views(database, files, words, tables.uses, folder, warn),
        *json_views(database, files, words, tables.uses, folder, warn),
    ]


def check_doubts(
    database: Any, text: str, view: FileView, warn: Callable[[str], None], *, may_bind: bool = True
) -> None:
    """Refuse a converted query that uses a doubtful field, or warn. Raises InvalidArgument."""
    doubts = view.doubts
    if not doubts:
        return
    words = [token.name.lower() for token in sql_text.tokens_of(text)]
    has_plan = may_bind and words[0] not in ("describe", "desc")
    for place, problem, is_refusal in (
        doubts_in_plan(database, text, str(view), doubts) if has_plan else doubts
    ):
        # The plan does not show which fields of a struct are used.
        is_used = has_plan and (len(place) == 1 or name_in_query(place) in words)
        if is_refusal and is_used:
            raise InvalidArgument(problem)
        warn(problem)


def rewritten(
    database: Any, text: str, tables: Tables, widened: Sequence[Operand], views: Mapping[str, str]
) -> str:
    """Return the query that DuckDB runs, and create the macros that it uses."""
    tokens = sql_text.tokens_of(text)
    edits = sql_text.header_edits(tokens)
    if edits:
        database.execute(sql_text.HEADER_MACRO).fetchall()
    if widened:
        database.execute(sql_text.CAST_MACROS).fetchall()
    for operand in widened:
        starts = tables.uses.starts_in_expressions(operand.name, operand.topic)
        edits += sql_text.cast_edits(tokens, starts, operand.wider_type)
    edits += sql_text.table_edits(tokens, tables.starts, views)
    calls = file_calls(text, tables.nodes)
    edits += [call.replaced_by(views[call.text]) for call in calls if call.text in views]
    return sql_text.edited(text, edits)


def topics_among(tables: Sequence[Sequence[str]], topics: Sequence[str]) -> list[str]:
    """Return the topics that these tables mean. Raises InvalidArgument."""
    found: dict[str, str] = {}
    for parts in tables:
        table = ".".join(parts)
        if len(parts) > 1 and table in topics:
            raise InvalidArgument(
                f'the name of the topic {table} has a dot, so it needs double quotes: "{table}"'
            )
        if table in topics:
            matching = [table]
        else:
            matching = [topic for topic in topics if topic.lower() == table.lower()]
        for topic in matching:
            if found.setdefault(topic.lower(), topic) != topic:
                raise InvalidArgument(
                    f"SQL ignores case, so one query can't tell the topics {found[topic.lower()]} "
                    f"and {topic} apart"
                )
    return list(found.values())


def converted_text(
    database: Any,
    text: str,
    by_table: Mapping[str, Mapping[Place, TracedType]],
    register: Callable[[], dict[str, list[Column]]],
    uses: ColumnUses,
    captured: Captured,
    *,
    may_bind: bool,
) -> str:
    """Register the tables, and return the query with conversions to the traced types of columns.

    `register` returns the columns of each table, by its name in lower case.
    """
    fields = []
    for name, traced_types in by_table.items():
        for place, traced in traced_types.items():
            traced.is_compared = name_in_query(place) in uses.of_table(name).compared
            fields.append(traced)

    def finish(edited: str) -> str:
        converted = _with_traced_types(database, edited, fields, register, may_bind=may_bind)
        if may_bind and edited != text:
            database.sql(converted)
        return converted

    converted = with_meanings(database, text, captured, register, finish)
    try:
        if not may_bind:
            warn_if_unchecked(database, converted, captured.warn)
            return converted
        return with_all_digits(database, converted, captured.warn, captured.way_to_widen)
    except RecursionError:
        raise InvalidArgument("the query is nested too deeply") from None


def _with_traced_types(
    database: Any,
    text: str,
    fields: Sequence[TracedType],
    register: Callable[[], dict[str, list[Column]]],
    *,
    may_bind: bool,
) -> str:
    """Each round that fails gives more fields one type in the whole query."""
    failures: list[Exception] = []
    while True:
        for traced in fields:
            traced.forget_uses()
        columns = register()
        try:
            converted = with_conversions(database, text, columns, may_bind=may_bind)
            if may_bind and fields:
                database.sql(converted)
        except RecursionError:
            raise InvalidArgument("the query is nested too deeply") from None
        except Untraceable as problem:
            for traced in problem.sources:
                traced.stop_tracing()
        except (duckdb.BinderException, duckdb.ParserException) as error:
            refusals = (each.refusal for each in fields if each.is_computed and each.refusal)
            failures += [*map(InvalidArgument, refusals), error]
            if not fall_back(fields):
                raise failures[0] from None
        else:
            for traced in fields:
                traced.check()
            return converted


def register_views(database: Any, views: Sequence[FileView]) -> dict[str, list[Column]]:
    """Create the views, and return their columns by their names in lower case."""
    columns = {}
    for view in views:
        view.create(database)
        columns[f"{view.schema}.{view.alias}".lower()] = columns_of(view.names, view.traced_types)
    return columns
