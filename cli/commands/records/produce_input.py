"""The input of `raftlog produce` as records. A regular file is read twice: to check and to send."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.client.errors import InvalidArgument
from raftlog.records.producing import ProduceOptions, with_original_topic
from raftlog.records.schemas.declared_types import Declaration
from raftlog.records.sending.file_check import Needs, is_regular, read_through
from raftlog.records.text.input import AS_BYTES, Layout, lines_from, table_kind
from raftlog.records.text.lines import Record
from raftlog.records.text.rejects import RefusedLines
from raftlog.records.text.skipping import Skipping
from raftlog.tables import DERIVE

from ...command import CommandSession
from ...terminal.output import print_error, print_text, progress_bar
from .registry_option import open_registry
from .table_input import records_of_rows, registry_for_rows, table_rows
from .typed_csv import typed_records

WARNINGS_REMEMBERED_MAX: Final = 1000


@dataclass(kw_only=True)
class Input:
    """An open input, and the options that say how to read it."""

    session: CommandSession
    stack: ExitStack
    source: BinaryIO
    is_stdin: bool
    encoding: str | None
    layout: Layout
    declared: Declaration
    options: ProduceOptions
    schema: Path | None
    skip: int

    def __post_init__(self) -> None:
        self.is_interactive = self.is_stdin and sys.stdin.isatty()
        self.is_regular = is_regular(self.source)
        # True if the rows of a table name their partitions. `records` finds that out.
        self.has_partitions = False
        # Standard input may begin in the middle of a file.
        self._start = self.source.tell() if self.is_regular else 0
        # The second reading must not repeat the warnings of the first.
        self._warn = lru_cache(WARNINGS_REMEMBERED_MAX)(print_error)

    def check(self, records: Iterator[Record]) -> Needs:
        """Read the records of a regular file to their end. Raises ClientError."""
        with progress_bar(total=os.fstat(self.source.fileno()).st_size) as move:
            return read_through(
                records, lambda count: move(self.source.tell(), f"{count:,} checked")
            )

    def records(self, rejects: RefusedLines | None) -> Iterator[Record]:
        """Return the records from the start. Raises ClientError, and so does the iterator."""
        if self.is_regular:
            self.source.seek(self._start)
        if not self.skip:
            return self._all_records(rejects)
        skipping = Skipping(self.skip, rejects)
        return skipping.rest_of(self._all_records(None if rejects is None else skipping))

    def _all_records(self, rejects: RefusedLines | None) -> Iterator[Record]:
        kind = table_kind(self.source) if self.is_regular and self.encoding != AS_BYTES else None
        if kind is not None:
            return self._records_of_table(kind, rejects)
        if str(self.schema) == DERIVE:
            raise InvalidArgument(
                f"--schema {DERIVE} needs a Parquet, Arrow or Avro file; "
                "`raftlog sql --output` makes one of CSV or JSON"
            )
        return self._records_of_text(rejects)

    def _records_of_table(self, kind: str, rejects: RefusedLines | None) -> Iterator[Record]:
        topic = self.options.topic
        rows, own_schema = table_rows(self.source, kind, self.layout, self.encoding, self._warn)
        self.has_partitions = rows.has_partitions
        registry = registry_for_rows(
            self.session, self.stack, topic, self.options.registry, self.schema, warn=self._warn
        )
        schema = own_schema if str(self.schema) == DERIVE and own_schema else self.schema
        refuse = None if rejects is None else rejects.add
        return records_of_rows(rows, registry, topic, schema, refuse)

    def _records_of_text(self, rejects: RefusedLines | None) -> Iterator[Record]:
        lines: Iterator[bytes] = self.source
        if not self.is_interactive:
            name = "the input" if self.is_stdin else None
            lines = lines_from(self.source, self.encoding, name=name)
        records = self.layout.records(lines, note=self._warn, rejects=rejects)
        if self.declared:
            return typed_records(
                self.session,
                records,
                self.declared,
                topic=self.options.topic,
                registry=self.options.registry,
                refuse=None if rejects is None else rejects.add,
            )
        if self.options.registry is None:
            return records

        schemas = open_registry(self.session, self.options.registry)
        original = ""
        if self.layout.is_json_lines and not self.is_interactive:
            original, records = with_original_topic(records)
        return self.options.encode(
            records, schemas, original=original, rejects=rejects, note=note, warn=self._warn
        )


def note(text: str) -> None:
    print_text(text, file=sys.stderr)
