"""The input of `raftlog produce` as records. A regular file is read twice: to check and to send."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.base.text.compression import Damaged
from raftlog.base.text.decoding import lines_of_blocks
from raftlog.base.text.item_groups import groups_of
from raftlog.base.text.spelling import as_option
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.librdkafka_producer.expiry import ExpiryCheck
from raftlog.clients.records.librdkafka_producer.file_check import (
    NOTHING_SENT,
    Needs,
    is_regular,
    read_through,
)
from raftlog.clients.records.librdkafka_producer.producers import RECORD_BYTES_MAX
from raftlog.clients.records.librdkafka_producer.recent_records import Recent, recent_records
from raftlog.clients.records.producing import PlainCheck, ProduceOptions, with_original_topic
from raftlog.clients.records.text import hints
from raftlog.clients.records.text.input import Layout, lines_from, table_kind, uncut, whole_of
from raftlog.clients.records.text.input_formats import AS_BYTES
from raftlog.clients.records.text.record_types import (
    ANY_PARTITION,
    Chunk,
    Part,
    Record,
    parts_of,
    records_in,
)
from raftlog.clients.records.text.rejects import RefusedLines
from raftlog.clients.records.text.skipping import Skipping
from raftlog.pipelines.tables import DERIVE

from ...command import CommandSession
from ...terminal.output import print_error, print_json, print_text, progress_bar
from .registry_option import open_registry
from .table_input import records_of_rows, registry_for_rows, table_rows
from .typed_csv import AUTO, Types, typed_records, with_inferred_types

WARNINGS_REMEMBERED_MAX: Final = 1000
START_AGAIN: Final = "so start again with an empty topic"


@dataclass(kw_only=True)
class Input:
    """An open input, and the options that say how to read it."""

    session: CommandSession
    stack: ExitStack
    source: BinaryIO
    is_stdin: bool
    encoding: str | None
    layout: Layout
    types: Types
    options: ProduceOptions
    schema: Path | None
    skip: int

    def __post_init__(self) -> None:
        self.is_interactive = self.is_stdin and sys.stdin.isatty() and not self.layout.is_whole
        self._name = "" if self.is_stdin else str(self.source.name)
        self.is_regular = is_regular(self.source)
        # True if the rows of a table name their partitions. `check` finds that out.
        self.has_partitions = False
        # Standard input may begin in the middle of a file.
        self._start = self.source.tell() if self.is_regular else 0
        # The second reading must not repeat the warnings of the first.
        self._warn = lru_cache(WARNINGS_REMEMBERED_MAX)(print_error)
        self._checked_bytes = 0
        self._is_damaged = False
        self._is_table = False
        self._is_table_of_topic = False
        self._expiry = ExpiryCheck(
            self.session,
            self.options.topic,
            as_option,
            has_timestamp_field=self.layout.timestamp_field is not None,
        )
        self._last: Record | None = None
        self._declared = self.types.declared
        if self.types.is_auto and not self.is_regular:
            raise InvalidArgument(
                f"--types {AUTO} reads the whole input twice, so it needs a file; "
                "save the input and give --file, or declare the types"
            )

    @property
    def may_have_keys(self) -> bool:
        """False if no key chooses a partition. It is known after `check`."""
        layout = self.layout
        if layout.partition not in (None, ANY_PARTITION):
            return False
        sources = (layout.key, layout.key_separator, layout.key_field)
        return self._is_table or layout.is_json_lines or any(each is not None for each in sources)

    @cached_property
    def recent(self) -> Recent:
        """Some of the newest records of the topic. Raises ClientError."""
        return recent_records(self.session, self.options.topic)

    @cached_property
    def _plain_check(self) -> PlainCheck:
        if self.encoding == AS_BYTES:
            return iter
        return self.options.plain_check(
            self.session, lambda: self.recent, is_json_lines=self.layout.is_json_lines
        )

    def _infer_types(self) -> None:
        self.source.seek(self._start)
        with self.before_sending():
            self._declared = with_inferred_types(
                self._declared,
                self._untyped_records(RefusedLines()),  # The check reports the invalid rows.
                decimal_mark=self.layout.table.decimal_mark,
                note=note,
                warn=self._warn,
            )

    def check(self) -> Needs:
        """Read a regular file to its end, and change nothing. Raises ClientError."""
        if self.types.is_auto and table_kind(self.source) is None:
            self._infer_types()
        # Refused lines go to the rejects file in the second reading.
        rejects = RefusedLines() if self.options.has_rejects else None
        records = self._after_skip(rejects, is_check=True)
        self.session.reach()  # Do not read a large file for a cluster that is down.
        self._checked_bytes = self._size_bytes()
        with progress_bar(total=self._checked_bytes) as move, self.before_sending():
            return read_through(
                records, lambda count: move(self.source.tell(), f"{count:,} checked")
            )

    @contextmanager
    def before_sending(self) -> Iterator[None]:
        """Add to an error that nothing was sent. With --json, also print the counts."""
        try:
            yield
        except ClientError as error:
            options = self.options
            if self.session.as_json:
                acknowledged = None if options.acks == 0 else 0
                fields = {"sent": 0, "acknowledged": acknowledged, "failed": 0, "seconds": 0.0}
                if options.transactional_id is not None:
                    fields["committed"] = 0
                if options.has_rejects:
                    fields["refused"] = 0
                print_json({**fields, "error": str(error)})
            kept = f"; keep --skip {self.skip} for the same input" if self.skip else ""
            file = f"{self._name}, " if self._name and str(error).startswith("line") else ""
            raise ClientError(f"{file}{error}; {NOTHING_SENT}{kept}") from None

    def records(self, rejects: RefusedLines | None) -> Iterator[Record]:
        """Register the schemas, and return the records to send.

        Raises ClientError, and so does the iterator.
        """
        return records_in(self._watched(parts_of(self._after_skip(rejects, is_check=False))))

    def way_to_continue(self, done_count: int) -> str:
        """Return the advice after a run that has dealt with this many records.

        It names --skip only if these records are right, and can be the first ones again.
        """
        last = self._last
        if self._is_damaged or self._has_shrunk():
            return f"sent records may be damaged, {START_AGAIN}"
        if last and last.row and last.row.marks and last.row.marks.misread:
            return (
                f"numbers such as {last.row.marks.misread!r} were sent with a decimal point, "
                f"which may be wrong, {START_AGAIN}"
            )
        if last and last.source and not self.is_regular:
            return f"a second reading of {last.source} may have another order, {START_AGAIN}"
        rejects = "a new --rejects file and " if self.options.has_rejects else ""
        return (
            "if the input repeats the same records in the same order, "
            f"continue with {rejects}--skip {self.skip + done_count}"
        )

    def _watched(self, parts: Iterator[Part]) -> Iterator[Part]:
        for part in parts:
            record = part.first if isinstance(part, Chunk) else part
            if self._last is None:
                self._warn_of_dump(record)
            self._last = record
            yield part

    def _warn_of_dump(self, first: Record) -> None:
        layout = self.layout
        hint = hints.for_kcat_dump(first.value or b"", layout.spell)
        if hint and not (layout.is_json_lines or layout.is_whole):
            self._warn(f"each line of the input is sent as a value, but {hint}")

    def _watched_blocks(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        try:
            yield from blocks
        except Damaged:
            self._is_damaged = True
            raise
        if self._has_shrunk():
            raise ClientError("the file was truncated while it was read")

    def _has_shrunk(self) -> bool:
        return self.is_regular and self._size_bytes() < self._checked_bytes

    def _size_bytes(self) -> int:
        return os.fstat(self.source.fileno()).st_size

    def _after_skip(self, rejects: RefusedLines | None, *, is_check: bool) -> Iterator[Record]:
        if self.is_regular:
            self.source.seek(self._start)
        if self.skip:
            skipping = Skipping(self.skip, rejects)
            records = skipping.rest_of(self._all_records(skipping, is_check=is_check))
        else:
            records = self._all_records(rejects, is_check=is_check)
        layout = self.layout
        if not (self._is_table or layout.is_json_lines or layout.timestamp_field is not None):
            return records  # They get the time of their sending.
        return self._expiry.unexpired(records, rejects, is_copy=self._is_table_of_topic)

    def _all_records(self, rejects: RefusedLines | None, *, is_check: bool) -> Iterator[Record]:
        is_verbatim = self.encoding == AS_BYTES or self.layout.is_whole
        kind = table_kind(self.source) if self.is_regular and not is_verbatim else None
        if kind is not None:
            return self._records_of_table(kind, rejects, is_check=is_check)
        if str(self.schema) == DERIVE:
            raise InvalidArgument(
                f"--schema {DERIVE} needs a Parquet, Arrow or Avro file; "
                "`raftlog sql --output` makes one of CSV or JSON"
            )
        return self._records_of_text(rejects, is_check=is_check)

    def _records_of_table(
        self, kind: str, rejects: RefusedLines | None, *, is_check: bool
    ) -> Iterator[Record]:
        topic = self.options.topic
        rows, own_schema = table_rows(self.source, kind, self.layout, self.encoding, self._warn)
        self.has_partitions = rows.has_partitions
        self._is_table = True
        self._is_table_of_topic = rows.is_from_topic
        registry = registry_for_rows(
            self.session, self.stack, self.options, self.schema, warn=self._warn
        )
        if registry is not None and is_check:
            registry = registry.dry_run()
        schema = own_schema if str(self.schema) == DERIVE and own_schema else self.schema
        refuse = None if rejects is None else rejects.add
        return records_of_rows(rows, registry, topic, schema, refuse)

    def _untyped_records(self, rejects: RefusedLines | None) -> Iterator[Record]:
        lines: Iterator[bytes] = self.source
        if self.layout.is_whole:
            lines = whole_of(self.source, RECORD_BYTES_MAX)
        elif not self.is_interactive:
            name = "the input" if self.is_stdin else None
            blocks = groups_of(lines_from(self.source, self.encoding, name=name))
            lines = lines_of_blocks(self._watched_blocks(blocks))
        return self.layout.records(
            uncut(lines, self.source),
            note=self._warn,
            rejects=rejects,
            is_checked=self.is_regular,
            name=self._name,
            is_verbatim=self.is_interactive or self.encoding == AS_BYTES,
        )

    def _records_of_text(self, rejects: RefusedLines | None, *, is_check: bool) -> Iterator[Record]:
        records = self._untyped_records(rejects)
        if self.types:
            records = typed_records(
                self.session,
                records,
                self._declared,
                topic=self.options.topic,
                registry=self.options.registry,
                refuse=None if rejects is None else rejects.add,
                warn=self._warn,
            )
        if self.types or self.options.registry is None:
            return self._plain_check(records)

        schemas = open_registry(self.session, self.options.registry)
        original = ""
        if self.layout.is_json_lines and not self.is_interactive:
            original, records = with_original_topic(records)
        return self.options.encode(
            records,
            schemas.dry_run() if is_check else schemas,
            original=original,
            rejects=rejects,
            note=(lambda _: None) if is_check else note,
            warn=self._warn,
        )


def note(text: str) -> None:
    print_text(text, file=sys.stderr)
