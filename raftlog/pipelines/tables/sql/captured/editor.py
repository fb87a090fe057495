"""Edits the values of a query, and collects the reasons to refuse it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from ...changes.meanings import Meaning
from ...query_uses import Node
from ..scopes import Traced, sources_of
from ..tree import Trees


class Value(NamedTuple):
    """An expression. The name of its meaning is empty if that is unknown."""

    node: Node
    traced: Traced

    @property
    def meaning(self) -> Meaning:
        return meaning_of(self.traced)


def meanings_in(found: Iterable[Traced]) -> list[Meaning]:
    """Return the meanings of values, and of their items and fields."""
    return [each for each in sources_of(found) if isinstance(each, Meaning)]


def meaning_of(traced: Traced) -> Meaning:
    return next((each for each in traced.get((), ()) if isinstance(each, Meaning)), Meaning(""))


def columns_in(found: Iterable[Traced]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for each in meanings_in(found) for name in each.columns))


def derived(meaning: Meaning, values: Sequence[Value] = ()) -> Traced:
    """Return the meaning of a result, with the columns of its operands and what they hold."""
    operands = [each.meaning for each in values]
    result = replace(
        meaning,
        columns=columns_in(each.traced for each in values),
        has_nulls=any(each.has_nulls for each in operands),
        has_trailing_zeros=meaning.name == "jsonb"
        and any(each.has_trailing_zeros for each in operands),
        is_collatable=False,
        other_character=max((each.other_character for each in operands), default=""),
        case_rules=frozenset(rule for each in operands for rule in each.case_rules),
    )
    if meaning.name == "jsonb":
        for each in operands:
            result.keys_with_containers |= each.keys_with_containers
            result.keys_with_zeros |= each.keys_with_zeros
    return {(): (result,)}


def with_nulls(traced: Traced, *, has_nulls: bool = True) -> Traced:
    return {(): (replace(meaning_of(traced), has_nulls=has_nulls),)} if () in traced else traced


def nullable(traced: Traced) -> Traced:
    """Like `with_nulls`, but also for a value of which nothing is known."""
    return with_nulls(traced or derived(Meaning("")))


def place_of(node: Node) -> object:
    """Return what identifies an expression in each tree of the same text."""
    return node.get("query_location"), node.get("type"), node.get("function_name")


class Editor:
    def __init__(
        self, trees: Trees, *, zone: str, default_collation: str = "", can_collate: bool = False
    ) -> None:
        self.can_collate = can_collate
        self.collated: set[str] = set()  # The names of the columns that need their collation.
        self.mixed_texts: list[Sequence[Value]] = []  # See `collations.mix`.
        self.default_collation = default_collation
        self.is_utc = zone.removeprefix("Etc/") in ("UTC", "GMT")
        self.trees = trees
        self.warnings: list[str] = []
        self.refusals: list[str] = []
        self.is_order_ignored = False  # True within an ORDER BY that has no effect on the result.
        self.converted: set[str] = set()  # The names of the columns that have got a conversion.
        self.is_edited = False  # Also true if only constants have got one.
        self.settled_places: set[object] = set()  # They need no entry in the list of known uses.
        self.place: object = None  # The place of the expression that is being edited.

    def wrap(self, value: Value, template: str) -> None:
        if template != "_0":
            self.replace(value.node, template, value)

    def replace(self, node: Node, template: str, *values: Value) -> None:
        self.is_edited = True
        self.converted.update(columns_in(each.traced for each in values))
        self.trees.replace(node, template, *(each.node for each in values))

    def convert(self, node: Node, template: str, *values: Value) -> None:
        """Replace the expression that is being edited with one that has PostgreSQL's answer."""
        self.replace(node, template, *values)
        self.settle()

    def settle(self) -> None:
        """Note that the expression that is being edited has PostgreSQL's answer."""
        self.settled_places.add(self.place)

    def refuse(self, values: Sequence[Value], problem: str, spelling: str = "") -> None:
        advice = f"; write `{spelling}`" if spelling else ""
        self.refusals.append(_about(values, problem + advice))

    def warn(self, values: Sequence[Value], problem: str) -> None:
        self.warnings.append(_about(values, problem))


def _about(values: Sequence[Value], problem: str) -> str:
    columns = ", ".join(columns_in(each.traced for each in values))
    return f"{columns}: {problem}" if columns else problem
