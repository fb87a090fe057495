"""Follows captured columns through the joins, groups and unions of a query."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import duckdb

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.declared_types import Place

from ...changes.meanings import Meaning, Meanings
from ...changes.text_order import COLLATION
from ...query_uses import Node, function_of
from ..scopes import Column, Scope, Untraceable, columns_of, has_unknown, named, stop_tracing
from ..tracing import Tracer, keeps_duplicates
from ..tree import Trees, expressions_in
from . import collations, numbers, quotients, texts
from .editor import (
    Editor,
    Value,
    columns_in,
    derived,
    meaning_of,
    meanings_in,
    nullable,
    with_nulls,
)
from .expressions import Expressions
from .unlisted import unlisted_uses

AGGREGATE: Final = re.compile(r"count(_star)?|sum|avg|min|max|bool_\w+|\w+_agg|quantile_\w+")
KEEPING_DUCKDB: Final = "declare the column with --types to get DuckDB's meaning"


class OtherAnswer(InvalidArgument):
    """A query is refused, because PostgreSQL would or might give another answer."""


class Captured(NamedTuple):
    """The captured tables of a query."""

    meanings: Mapping[str, Meanings]  # By the name of the table.
    warn: Callable[[str], None]
    # A query that an earlier release has stored gets no conversions. This says how to get them.
    way_to_convert: str | None = None
    way_to_widen: str | None = None  # The same for the casts that keep the digits of decimals.
    after_edit: str = ""  # What a job that has stored rows needs after its query has changed.
    # Gets the names of the columns that `register` must collate. None if it can't do that.
    collated: set[str] | None = None
    keeps_order: bool = True  # False if the result is stored without the order of its rows.

    def collations_of(self, table: str) -> dict[Place, str]:
        """Return the conversions that give their collation to the sorted columns of a table."""
        return {
            place: f"_0 collate {COLLATION}"
            for place, meaning in self.meanings.get(table, {}).items()
            if meaning.is_collatable and place[0] in (self.collated or ())
        }


def with_meanings(
    database: Any,
    text: str,
    captured: Captured,
    register: Callable[[], Mapping[str, Sequence[Column]]],
    finish: Callable[[str], str],
) -> str:
    """Return the query with conversions for captured columns, and refuse what still differs.

    `register` returns the columns of all tables. `finish` adds the other conversions, and raises
    DuckDB's error if the query can't be bound. Raises OtherAnswer.
    """
    if not any(captured.meanings.values()):
        return finish(text)
    try:
        tables = register()
        editor, converted = _traced(database, text, captured, tables)
        unlisted = unlisted_uses(database, text, captured.meanings, tables, editor)
    except RecursionError:
        raise InvalidArgument("the query is nested too deeply") from None
    if captured.collated is not None:
        captured.collated.update(editor.collated)
    if captured.way_to_convert:
        converted = text
    if "raftlog_quotient" in converted:
        database.execute(quotients.MACROS).fetchall()
    try:
        finished = finish(converted)
    except duckdb.BinderException, duckdb.ParserException:
        if converted == text:
            raise
        finished = finish(text)
        if editor.converted:
            editor.refusals.append(_unconverted(editor.converted))

    if editor.converted and captured.way_to_convert:
        raise OtherAnswer(
            f"{', '.join(sorted(editor.converted))}: the release that has stored the query gave "
            f"results that may differ from PostgreSQL's; {captured.way_to_convert}"
        )
    doubts = [each.problem for each in unlisted if not each.is_harmless]
    if refusals := editor.refusals or doubts:
        advice = f"Change the query, or {KEEPING_DUCKDB}{captured.after_edit}"
        raise OtherAnswer(f"{refusals[0]}. {advice}")
    for warning in dict.fromkeys([*editor.warnings, *(each.problem for each in unlisted)]):
        captured.warn(warning)
    return finished


def _traced(
    database: Any, text: str, captured: Captured, tables: Mapping[str, Sequence[Column]]
) -> tuple[Editor, str]:
    """Return the edited query. If columns can't be followed, start again without their meanings."""
    meanings = {name.lower(): each for name, each in captured.meanings.items()}
    special = {at[0] for table in meanings.values() for at, each in table.items() if each.is_text}
    lost: set[str] = set()
    ((zone,),) = database.execute("select current_setting('TimeZone')").fetchall()
    every = [each for table in meanings.values() for each in table.values()]
    collation = max(each.default_collation for each in every)
    while True:
        columns = {}
        for name, table in tables.items():
            kept = {at: each for at, each in meanings.get(name, {}).items() if at[0] not in lost}
            columns[name] = columns_of([each.name for each in table], kept)
        editor = Editor(
            Trees(database),
            zone=zone,
            default_collation=collation,
            can_collate=captured.collated is not None,
        )
        tracer = _Tracer(database, editor, captured)
        query = editor.trees.query(text)
        try:
            tracer.query(query, Scope(columns))
        except Untraceable as problem:
            if names := set(columns_in([{(): tuple(problem.sources)}])) - lost:
                lost |= names
                continue
            lost = special
            editor.converted.clear()
            editor.is_edited = False
        collations.check_mixed(editor)
        if lost & special:
            is_summary = query.get("from_table", {}).get("show_type") == "SUMMARY"
            problems = editor.warnings if is_summary else editor.refusals  # PostgreSQL has none.
            problems.append(_unconverted(lost & special))
        return editor, editor.trees.text_of_query(query) if editor.is_edited else text


def _unconverted(columns: set[str]) -> str:
    return (
        f"{', '.join(sorted(columns))}: this query can't use the type that PostgreSQL has, "
        "so the values may compare, sort and compute differently; "
        "name the columns instead of using PIVOT, COLUMNS or BY NAME, and round long fractions"
    )


def _is_aggregate(node: Node) -> bool:
    return node.get("class") == "FUNCTION" and bool(AGGREGATE.fullmatch(function_of(node)))


def _has_aggregate(node: Node) -> bool:
    is_grouping = node.get("type") == "GROUPING_FUNCTION"
    return is_grouping or _is_aggregate(node) or any(map(_has_aggregate, expressions_in(node)))


def _is_cast_of(column: Column, name: str) -> bool:
    """True for a cast of the column `name` that has no name of its own."""
    node = column.node or {}
    is_unnamed = column.name.lower() == column.written
    if node.get("class") != "CAST" or not is_unnamed:
        return False
    while node["class"] == "CAST":
        node = node["child"]
    return bool(node.get("column_names", [""])[-1].lower() == name.lower())


class _Tracer(Tracer):
    def __init__(self, database: Any, editor: Editor, captured: Captured) -> None:
        super().__init__(database, editor.trees, may_bind=False)
        self._editor = editor
        self._keeps_digits = not captured.way_to_widen
        self._keeps_order = captured.keeps_order
        self._conversions = Expressions(editor, self.query)
        self._queries: list[Node] = []  # The query that is being edited, after those around it.

    def query(self, node: Node, scope: Scope) -> list[Column]:
        self._queries.append(node)
        try:
            return super().query(node, scope)
        finally:
            self._queries.pop()

    def _groups(self, node: Node, selected: list[Column], scope: Scope) -> None:
        for traced in self._grouped(node, selected, scope):
            texts.check_groups(self._editor, Value(node, traced))
        has_totals = len(node["group_sets"]) > 1  # ROLLUP and CUBE add rows with null keys.
        # Without GROUP BY, an aggregate may get no rows.
        is_one_group = not node["group_sets"] and node["aggregate_handling"] != "FORCE_AGGREGATES"
        for index, column in enumerate(selected):
            item = column.node or {}
            is_key = has_totals and not _has_aggregate(item)
            is_sum = _is_aggregate(item) and not function_of(item).startswith("count")
            if is_key or (is_one_group and is_sum):
                selected[index] = column._replace(traced=nullable(column.traced))

    def _keys(self, order: Node, selected: list[Column], scope: Scope) -> list[Node]:
        outermost, *inner = self._queries
        is_plain = all("orders" in each for each in outermost["modifiers"])
        self._editor.is_order_ignored = is_plain and not inner and not self._keeps_order
        keys = self._own_keys(order, selected, scope)
        self._editor.is_order_ignored = False
        return keys

    def _own_keys(self, order: Node, selected: list[Column], scope: Scope) -> list[Node]:
        key = order["expression"]
        names = key.get("column_names", ())
        if len(names) == 1 and not named(selected, names[0]):
            # PostgreSQL names `state::text` after its column, so ORDER BY means the cast.
            own = Value(key, scope.find(names))
            cast = named(selected, self._trees.text_of(self._trees.expression("_0::text", key)))
            if cast and (own.meaning.is_text or own.meaning.name == "text"):
                return self._conversions.sort_keys(order, key, cast.traced)
            if own.meaning.columns and any(_is_cast_of(each, names[0]) for each in selected):
                problem = "ORDER BY means the column here, and its selected cast in PostgreSQL"
                self._editor.refuse([own], f"{problem}; give the cast another name with `as`")
        return super()._keys(order, selected, scope)

    def _unite(self, node: Node, results: list[list[Column]]) -> list[Column]:
        every = [column for result in results for column in result]
        if has_unknown(every) or node.get("setop_type") == "UNION_BY_NAME":
            stop_tracing(every)
            return [each for each in every if named(every, each.name) is each]
        united = []
        for same in zip(*results, strict=False):
            values = [Value(each.node or node, each.traced) for each in same]
            meanings = [each.meaning for each in values]
            traced = next(
                (each.traced for each in same if columns_in([each.traced])), same[0].traced
            )
            own = meaning_of(traced)
            forms = {(each.name, each.size, each.is_text) for each in meanings if each.name}
            if own.name in numbers.EXACT or (own.is_real and not numbers.stays_real(meanings)):
                traced = derived(numbers.common_number(meanings), values)
            elif len(forms) > 1 and any(each.is_text for each in meanings):
                problem = "the parts of the query have different types; cast them to one"
                self._editor.refuse(values, problem)
            elif own.name == "char" and any(texts.lacks_padding(own, each) for each in values):
                traced = derived(replace(own, is_uneven=True), values)
            elif () in traced:
                traced = derived(texts.with_new_labels(own, meanings), values)
            if texts.has_other_text(own, values):
                traced = derived(Meaning("text"), values)
            traced = texts.with_collation_of_choice(self._editor, traced, values)
            if not keeps_duplicates(node):
                texts.check_groups(self._editor, Value(node, traced))
            united.append(same[0]._replace(traced=traced))
        return united

    def _join(self, node: Node, scope: Scope) -> list[Column]:
        """A product of the key of a FULL JOIN needs the digits of both sides."""
        columns = super()._join(node, scope)
        for index, column in enumerate(columns):
            if (
                column.is_merged
                and self._keeps_digits
                and meaning_of(column.traced).name in numbers.EXACT
            ):
                keys = [Value(node, each.traced) for each in columns if named([each], column.name)]
                common = numbers.common_number([each.meaning for each in keys])
                columns[index] = column._replace(traced=derived(common, keys))
        return columns

    def _recursive(self, columns: list[Column]) -> list[Column]:
        """A numeric can need more digits in each round, so it must not be cut to its first size.

        Text can get other characters in each round.
        """
        return [
            Column(each.name)
            if any(one.is_padded for one in meanings_in([each.traced]))
            else each._replace(traced=collations.ignored(each.traced))
            for each in columns
        ]

    def _needs_conversion(self, keys: Sequence[Column]) -> bool:
        collations.mix(self._editor, [Value({}, each.traced) for each in keys])
        return texts.needs_keys([meaning_of(each.traced) for each in keys])

    def _optional(self, columns: list[Column]) -> list[Column]:
        return [each._replace(traced=with_nulls(each.traced)) for each in columns]
