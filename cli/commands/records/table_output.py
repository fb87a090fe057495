"""The output of `raftlog sql` and `raftlog consume --output`.

The packages of the extra `tables` are imported only when they are used.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftlog.base.extras import needed_for
from raftlog.base.text import exact_json
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.progress import Status
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.text.csv_output import CellGuard

from ...command import CommandSession
from ...terminal.output import print_error, print_json, print_table, print_text
from ...terminal.signals import check_interrupted, raising_on_hangup

if TYPE_CHECKING:
    import pyarrow as pa

FORMS: Final = ("table", "csv", "json")
# The widths of a table depend on all its rows, so a long one is printed in parts.
PAGE_ROWS: Final = 10_000
PAGE_BYTES: Final = 4 * 2**20


class Warnings(Events):
    """Prints each warning of a reader once, and stops the reader after a signal."""

    def __init__(self, status: Status) -> None:
        self._status = status
        self._printed: set[str] = set()

    def polling(self) -> None:
        check_interrupted()

    def warn(self, problem: str) -> None:
        if problem not in self._printed:
            self._printed.add(problem)
            self._status.clear()
            print_error(problem)


def print_batches(
    rows: pa.RecordBatchReader,
    form: str,
    status: Status,
    guard: CellGuard,
    *,
    has_header: bool = True,
) -> None:
    """Print the rows in one of FORMS, while they are read. Only CSV can do without a header."""
    from raftlog.pipelines.tables.files import write_csv
    from raftlog.pipelines.tables.rows import json_rows

    def batches() -> Iterator[pa.RecordBatch]:
        for batch in rows:
            status.clear()
            yield batch

    if form == "csv" and not sys.stdout.isatty():
        write_csv(sys.stdout.buffer, rows.schema, batches(), guard, has_header=has_header)
    elif form == "csv":
        if has_header:
            _print_escaped_csv(rows.schema, [], guard, has_header=True)
        for batch in batches():
            _print_escaped_csv(rows.schema, [batch], guard, has_header=False)
    elif form == "json":
        for batch in batches():
            for row in json_rows(batch):
                print_text(exact_json.dumps(row).decode())
    else:
        _print_pages(rows.schema, batches(), status)


def _print_escaped_csv(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], guard: CellGuard, *, has_header: bool
) -> None:
    """Print CSV for a terminal, on which control characters must be escaped."""
    from raftlog.pipelines.tables.files import write_csv

    text = io.BytesIO()
    write_csv(text, schema, batches, guard, has_header=has_header)
    print_text(text.getvalue().decode().removesuffix("\n"))


def _print_pages(schema: pa.Schema, batches: Iterable[pa.RecordBatch], status: Status) -> None:
    """Print the rows as tables. A new one begins after PAGE_ROWS rows or PAGE_BYTES bytes."""
    from raftlog.pipelines.tables.rows import texts_of

    page: list[Sequence[object]] = []
    size_bytes = 0
    for batch in batches:
        # A large batch is split into parts of about PAGE_BYTES.
        part_rows = max(1, len(batch) * PAGE_BYTES // max(1, batch.nbytes))
        for start in range(0, len(batch), part_rows):
            part = batch[start : start + part_rows]
            if len(page) >= PAGE_ROWS or size_bytes >= PAGE_BYTES:
                print_table(schema.names, page)
                page = []
                size_bytes = 0
            page += zip(*map(texts_of, part.columns), strict=True)
            size_bytes += part.nbytes
    status.clear()
    print_table(schema.names, page)


def save_batches(
    path: Path,
    schema: pa.Schema,
    batches: Iterable[pa.RecordBatch],
    status: Status,
    *,
    as_json: bool,
    is_exact: bool,
) -> None:
    from raftlog.pipelines.tables.files import save

    guard = CellGuard(is_exact)
    count = save(path, schema, batches, guard)
    status.clear()
    guard.report(print_error)
    if as_json:
        print_json({"file": str(path), "rows": count})
    else:
        print_text(f"wrote {counted(count, 'row')} to {path}", file=sys.stderr)


def save_topic(
    session: CommandSession,
    topic: str,
    path: Path,
    *,
    partitions: list[int] | None,
    since_ms: int | None,
    until_ms: int | None,
    registry: str | None,
    is_exact: bool = False,
) -> None:
    """Write the committed records of a topic to a new Parquet or CSV file."""
    with needed_for("--output", extra="tables"):
        from raftlog.pipelines.tables.client import TableClient
        from raftlog.pipelines.tables.files import check_new
        from raftlog.pipelines.tables.late_values import LateValues, with_restarts
        from raftlog.pipelines.tables.table import Cut, batches_of
    check_new(path)
    status = session.status()
    with raising_on_hangup(), connect(TableClient, session) as client:
        warnings = Warnings(status)
        (found,) = client.find_to_read([topic], warnings.warn, partitions)
        cut = Cut(client.offsets_since(found, found.offsets, since_ms), since_ms, until_ms)

        def export(late: LateValues) -> None:
            table = client.open(found, warnings, registry=registry, within=cut, late=late)
            batches = batches_of(
                table,
                cut,
                Warnings(status),
                lambda report: status.show(str(report)),
            )
            try:
                save_batches(
                    path, table.schema, batches, status, as_json=session.as_json, is_exact=is_exact
                )
            finally:
                batches.close()
                status.clear()

        with_restarts(export)
