"""The input of `raftlog produce` if it is a Parquet, Arrow or Avro file.

The packages of the extra `tables` are imported only then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from raftlog.base.extras import needed_for
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.producing import ProduceOptions
from raftlog.clients.records.schemas.registry_access import LOCAL
from raftlog.clients.records.text.input import Layout
from raftlog.clients.records.text.input_formats import Refuse
from raftlog.clients.records.text.record_types import Record
from raftlog.pipelines.tables import DERIVE

from ...command import CommandSession
from .registry_option import open_registry

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.codec import Schema
    from raftlog.clients.records.schemas.registry import SchemaRegistry
    from raftlog.pipelines.tables.writing import Rows


def table_rows(
    source: BinaryIO, kind: str, layout: Layout, encoding: str | None, warn: Callable[[str], None]
) -> tuple[Rows, Schema | None]:
    """Return the rows of a file, and its own schema if it is Avro. Raises ClientError."""
    if (
        layout.is_csv
        or layout.is_json_lines
        or layout.key_separator is not None
        or layout.tombstones
        or encoding is not None
    ):
        raise InvalidArgument(
            f"{source.name} is {kind}, which excludes --csv, --json-lines, --key-separator, "
            "--tombstones and --encoding"
        )
    with needed_for(kind, extra="tables"):
        from raftlog.pipelines.tables.row_files import read_rows
        from raftlog.pipelines.tables.writing import Rows
        from raftlog.pipelines.tables.written_back import as_topic_rows
    file = read_rows(source, kind)
    key_columns = None
    if layout.key_field is not None:
        key_columns = (
            [layout.key_field]
            if layout.key_field in file.rows.schema.names
            else layout.key_field.split(",")
        )
    rows = Rows(
        as_topic_rows(file.rows),
        key_columns,
        layout.key,
        layout.headers,
        layout.partition,
        warn,
        layout.timestamp_field,
    )
    return rows, file.schema


def registry_for_rows(
    session: CommandSession,
    stack: ExitStack,
    options: ProduceOptions,
    schema: Path | None,
    *,
    warn: Callable[[str], None],
) -> SchemaRegistry | None:
    """Choose the registry for a table as `raftlog.write` does. Raises ClientError."""
    from raftlog.pipelines.tables.client import TableClient

    if options.allows_plain:
        return None
    if options.registry is not None:
        return open_registry(session, options.registry)
    client = stack.enter_context(connect(TableClient, session))
    if schema is None:
        return client.registry_of_values(options.topic, warn)
    return client.registry(None) or client.registry(LOCAL)


def records_of_rows(
    rows: Rows,
    registry: SchemaRegistry | None,
    topic: str,
    schema: Path | Schema | None,
    refuse: Refuse | None,
) -> Iterator[Record]:
    """Return the rows as records, encoded with a schema if there is a registry.

    Raises ClientError, and so does the iterator.
    """
    if registry is None:
        return rows.records()
    if schema == Path(DERIVE):
        rows, schema = rows.with_derived_schema()
    return rows.encoded(registry, topic, schema, refuse, argument="--schema ")
