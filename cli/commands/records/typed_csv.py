"""The option --types of `raftlog produce --csv`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from raftlog.client.errors import InvalidArgument
from raftlog.client.session import Session
from raftlog.extras import needed_for
from raftlog.records.schemas.declared_types import Declaration, parse_declaration
from raftlog.records.schemas.registry_access import FROM_PROPERTIES, LOCAL, PREFIX
from raftlog.records.text.input_formats import Refuse
from raftlog.records.text.record_types import Record

from .registry_option import open_registry


def declared_for_csv(types: list[str] | None, *, is_csv: bool, schema: Path | None) -> Declaration:
    """Parse --types, and check it against the other options. Raises InvalidArgument."""
    if types and not is_csv:
        raise InvalidArgument("--types needs --csv")
    if types and schema is not None:
        raise InvalidArgument(
            "--types and --schema exclude each other: the first sends JSON, "
            "the second records of a registry"
        )
    return parse_declaration(types or ())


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
        from raftlog.records.schemas.typed_cells import TypedCells

        if declared.schema_file is not None:
            import raftlog.records.schemas.registry  # noqa: F401
    if registry is None and declared.subject is not None:
        registry = FROM_PROPERTIES if f"{PREFIX}url" in session.properties else LOCAL
    elif registry is not None and open_registry(session, registry).has_schema(topic):
        raise InvalidArgument(
            f"--types sends JSON, but {topic} has a schema; leave out --types to use that schema"
        )
    schema = declared.schema(lambda: None if registry is None else open_registry(session, registry))
    return TypedCells(declared, schema).records(rows, refuse, warn)
