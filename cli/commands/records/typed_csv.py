"""The option --types of `raftlog produce --csv`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.extras import needed_for
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.declared_types import (
    ColumnType,
    Declaration,
    Place,
    parse_declaration,
    parse_type,
    text_of_place,
)
from raftlog.clients.records.schemas.registry_access import FROM_PROPERTIES, LOCAL, PREFIX
from raftlog.clients.records.text.input_formats import Refuse
from raftlog.clients.records.text.record_types import Record

from .registry_option import open_registry

AUTO: Final = "auto"
AUTO_START: Final = re.compile(rf"\s*{AUTO}\s*(,|\Z)")


class Types(NamedTuple):
    """The value of --types."""

    declared: Declaration
    is_auto: bool  # The types of the other columns are inferred.

    def __bool__(self) -> bool:
        return self.is_auto or bool(self.declared)


def types_for_csv(types: list[str] | None, *, is_csv: bool, schema: Path | None) -> Types:
    """Parse --types, and check it against the other options. Raises InvalidArgument."""
    if types and not is_csv:
        raise InvalidArgument("--types needs --csv")
    if types and schema is not None:
        raise InvalidArgument(
            "--types and --schema exclude each other: the first sends JSON, "
            "the second records of a registry"
        )
    is_auto = False
    texts = []
    for text in types or ():
        if auto := AUTO_START.match(text):
            is_auto = True
        if not auto or auto.end() < len(text):
            texts.append(text[auto.end() :] if auto else text)
    declared = parse_declaration(texts)
    if is_auto and (declared.schema_file or declared.subject):
        raise InvalidArgument(f"--types {AUTO} excludes a schema, which has all the types")
    return Types(declared, is_auto)


def with_inferred_types(
    declared: Declaration,
    records: Iterable[Record],
    *,
    decimal_mark: str | None,
    note: Callable[[str], None],
    warn: Callable[[str], None],
) -> Declaration:
    """Read all rows, and add the types of the columns that have none. Raises ClientError."""
    with needed_for(f"--types {AUTO}", extra="tables"):
        from raftlog.pipelines.tables.sql.csv_types import infer_types
    rows = (record.row for record in records if record.row is not None)
    known = {place[0] for place in declared.columns if len(place) == 1}
    inferred, zone = infer_types(rows, decimal_mark=decimal_mark, warn=warn, known=known)
    if inferred:
        pairs = (f"{text_of_place((name,))}={kind}" for name, kind in inferred.items())
        in_zone = f"; times without a zone are in {zone}, the local time" if zone else ""
        note(f"inferred types: {', '.join(pairs)}{in_zone}")
    columns: dict[Place, ColumnType] = {
        (name,): parse_type(kind) for name, kind in inferred.items()
    }
    return Declaration({**columns, **declared.columns})


def typed_records(
    session: Session,
    rows: Iterable[Record],
    declared: Declaration,
    *,
    topic: str,
    registry: str | None,
    refuse: Refuse | None,
    warn: Callable[[str], None],
) -> Iterator[Record]:
    """Return the rows as JSON with the declared types.

    The registry is used to look up `subject:NAME`, not to encode the records. Raises ClientError.
    """
    with needed_for("--types", extra="registry"):
        from raftlog.clients.records.schemas.typed_cells import TypedCells

        if declared.schema_file is not None:
            import raftlog.clients.records.schemas.registry  # noqa: F401
    if registry is None and declared.subject is not None:
        registry = FROM_PROPERTIES if f"{PREFIX}url" in session.properties else LOCAL
    elif registry is not None and open_registry(session, registry).has_schema(topic):
        raise InvalidArgument(
            f"--types sends JSON, but {topic} has a schema; leave out --types to use that schema"
        )
    schema = declared.schema(lambda: None if registry is None else open_registry(session, registry))
    return TypedCells(declared, schema).records(rows, refuse, warn)
