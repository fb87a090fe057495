"""PURE: tells if PostgreSQL would read other rows or columns, or compute in another time zone."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.captured.time_zones import is_named, is_same_zone

from ..columns import TIMESTAMP
from ..declared import Wanted
from ..query_uses import Node, nodes_in
from .captured.queries import OtherAnswer
from .text import quoted_name
from .zone_use import depends_on_zone

CHILDREN_SHOWN_MAX: Final = 5
ROW_IMAGES: Final = ("before", "after")  # The fields of a change event that hold a row.
LOCAL_TIME: Final = re.compile(r"timestamp.* without time zone")


def zone_warning(
    nodes: Sequence[Node],
    definitions: Mapping[str, Definition],
    *,
    zone: str,
    way_to: Callable[[str], str],
) -> str | None:
    """`definitions` are by topic. `way_to` returns how the query gets another zone than `zone`."""
    others = [
        each
        for each in definitions.values()
        if each.time_zone and not is_same_zone(each.time_zone, zone)
    ]
    if not others or not _depends_on_zone(nodes, definitions):
        return None
    theirs = others[0].time_zone
    advice = "that zone has no name, so write `AT TIME ZONE` after each time"
    if is_named(theirs):
        advice = f"for PostgreSQL's answer, {way_to(theirs)}"
    return (
        f"the query computes in the time zone {zone}, but the database {others[0].database} in "
        f"{theirs}, so its days and hours may differ; {advice}"
    )


def zone_of_databases(
    nodes: Sequence[Node], definitions: Mapping[str, Definition], tables: Collection[str]
) -> str | None:
    """Return the zone for a query that runs once, or None to keep the local one.

    The topics in `tables` are read as rows. Change events count only if the query names one of
    their moments. Raises OtherAnswer if the query needs a zone, and no single name stands for it.
    """
    named = {name.lower() for node in nodes for name in node.get("column_names", ())}
    databases = {
        each.time_zone: each.database
        for topic, each in definitions.items()
        if each.time_zone
        if topic in tables or named.intersection(map(str.lower, _moment_columns(each)))
    }
    if not databases:
        return None
    zone = min(databases)
    if is_named(zone) and all(is_same_zone(zone, each) for each in databases):
        return zone
    if not _depends_on_zone(nodes, definitions):
        return None
    found = " and ".join(f"{database} computes in {each}" for each, database in databases.items())
    raise OtherAnswer(
        f"the answer depends on the time zone, but a query can compute only in one zone that has a "
        f"name, and the database {found}; write a zone after each time, "
        "as in `(created AT TIME ZONE 'Europe/Berlin')::date`"
    )


def _depends_on_zone(nodes: Sequence[Node], definitions: Mapping[str, Definition]) -> bool:
    columns = [column for each in definitions.values() for column in each.columns]
    return depends_on_zone(
        nodes,
        [TIMESTAMP, *(name for each in definitions.values() for name in _moment_columns(each))],
        date_columns=[each.name for each in columns if each.type == "date"],
        timestamp_columns=[each.name for each in columns if LOCAL_TIME.fullmatch(each.type)],
    )


def _moment_columns(definition: Definition) -> Iterator[str]:
    for column in definition.columns:
        if column.type.startswith("timestamp") and "with time zone" in column.type:
            yield from (column.name, column.field)


def has_all_children(nodes: Sequence[Node], topic: str, definition: Definition) -> bool:
    """True if the query reads a table only in unions with all tables that inherit from it."""
    family = {each.lower() for each in (topic, *definition.children.values())}
    alone = {id(node) for node in nodes if _table_of(node) == topic.lower()}
    for described in (node for node in nodes if node.get("show_type") == "DESCRIBE"):
        alone.difference_update(map(id, nodes_in(described)))  # This reads no rows.
    for union in (node for node in nodes if str(node.get("setop_type")).startswith("UNION")):
        parts = list(nodes_in(union))
        if family.issubset(map(_table_of, parts)):
            alone.difference_update(map(id, parts))
    return not alone


def _table_of(node: Node) -> str:
    return str(node["table_name"]).lower() if node.get("type") == "BASE_TABLE" else ""


def declaration_warnings(
    definitions: Mapping[str, Definition], wanted: Mapping[str, Wanted], tables: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each declared column that its captured table lacks.

    The topics in `tables` are read as rows, and the others as change events.
    """
    for topic, definition in definitions.items():
        names = [column.name for column in definition.columns]
        known = {*names, *(column.field for column in definition.columns)}
        places = wanted[topic].declaration.columns
        if topic in tables:
            declared = {place[0] for place in places}
        else:
            declared = {place[1] for place in places if place[0] in ROW_IMAGES and len(place) > 1}
        for name in sorted(declared - known):
            yield (
                f"{topic}: a type is declared for {name}, but {definition.name} has no such "
                f"column; it has {', '.join(names)}"
            )


def refuse_lacking_children(
    nodes: Sequence[Node], definitions: Mapping[str, Definition], *, after_edit: str = ""
) -> None:
    """Raise OtherAnswer if the query reads the rows of a table without those of its children."""
    if problems := list(lacking_children(nodes, definitions)):
        raise OtherAnswer(". ".join(problem + after_edit for problem in problems))


def lacking_children(nodes: Sequence[Node], definitions: Mapping[str, Definition]) -> Iterator[str]:
    """Yield the problem and the advice for each table that is read without its children."""
    lacking = {
        topic: definition
        for topic, definition in definitions.items()
        if definition.children and not has_all_children(nodes, topic, definition)
    }
    # The advice for a parent covers its children's children.
    covered = {child for each in lacking.values() for child in each.children.values()}
    for topic, definition in lacking.items():
        if topic in covered:
            continue
        children = list(definition.children.values())
        shown = children[:CHILDREN_SHOWN_MAX]
        # A child may have more columns, and may have them in another order.
        columns = ", ".join(quoted_name(each.name) for each in definition.columns)
        union = " union all ".join(
            f"select {columns} from {quoted_name(each)}" for each in (topic, *shown)
        )
        aliases = (node["alias"] for node in nodes if _table_of(node) == topic.lower())
        alias = quoted_name(next(aliases) or topic)
        advice = (
            f"read `({union}) as {alias}` in its place, "
            f"and give --latest-rows also for {' and '.join(shown)}"
        )
        if children != shown:
            advice += f", and do the same for the other `children` in the definition of {topic}"
        yield (
            f"{topic} lacks the rows of the tables that inherit from {definition.name}, which "
            f"PostgreSQL reads with it. Once each is captured with a key, {advice}"
        )
