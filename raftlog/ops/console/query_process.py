"""The process of one SQL query.

It reads a job from its standard input, and writes the result to its standard output: see
queries.py.
"""

from __future__ import annotations

import faulthandler
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
import pyarrow as pa
from pyarrow import types

from raftlog.base.errors import RaftlogError
from raftlog.base.system.processes import lower_own_priority
from raftlog.base.system.signals import listen_for_stop
from raftlog.base.text.display import size_text
from raftlog.base.text.formulas import guarded
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.types import is_one_of
from raftlog.pipelines.tables.rows import texts_of
from raftlog.pipelines.tables.sql.engine import OutOfMemory, query

from .csv_files import marked
from .markup import cut
from .queries import Job, Result, ResultColumn, too_large

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

type Guard = Callable[[str], str]

# These bound what the console has to hold and to render.
COLUMNS_MAX: Final = 500
CELLS_MAX: Final = 30_000
TEXT_CHARS_MAX: Final = 2000
RESULT_CHARS_MAX: Final = 2_000_000
WARNINGS_MAX: Final = 10
# This long after its time limit, the process ends by itself, because the console may have been
# killed.
ORPHAN_S: Final = 5.0
NUMBERS: Final = (types.is_integer, types.is_floating, types.is_decimal)


class ConsoleClient(TableClient):
    """Uses only the registry that the console knows.

    It starts none, because that would have the rights of the console's owner.
    """

    local_registry_url = ""

    def registry(self, url: str | None) -> SchemaRegistry | None:
        if url is None:
            return None
        return open_registry(self._session, url, start=lambda _session: self.local_registry_url)


def result_of(job: Job) -> Result:
    """Run the query of a job. Raises ClientError, RaftlogError."""
    warnings: list[str] = []
    with connect(ConsoleClient, job.session()) as client:
        client.local_registry_url = job.local_registry_url
        with query(
            client,
            job.text,
            warn=warnings.append,
            registry=job.registry,
            all_versions=job.all_versions,
            latest_rows=job.latest_rows,
            confined_bytes=job.limits.memory_bytes // 2,
        ) as rows:
            if job.as_csv:
                guard = CellGuard()
                content = csv_of(rows, job.limits.csv_bytes, guard)
                result = Result(csv=content, guarded_count=guard.count)
            else:
                result = first_rows(rows, job.limits.rows)
    result.warnings = [cut(warning, TEXT_CHARS_MAX) for warning in warnings[:WARNINGS_MAX]]
    return result


def first_rows(reader: pa.RecordBatchReader, rows_max: int) -> Result:
    """Return as many rows as a page can show. Raises ClientError."""
    if len(reader.schema) > COLUMNS_MAX:
        raise ClientError(
            f"the result has {len(reader.schema):,} columns, "
            f"and this page shows at most {COLUMNS_MAX}"
        )
    columns = [
        ResultColumn(cut(each.name, 200), cut(str(each.type), 200), is_one_of(each.type, NUMBERS))
        for each in reader.schema
    ]
    result = Result(columns)
    rows_max = min(rows_max, CELLS_MAX // len(result.columns))
    chars = 0
    for batch in reader:
        # One row beyond the limit shows that the result is cut.
        needed = batch.slice(0, rows_max + 1 - len(result.rows))
        for row in zip(*map(texts_of, needed.columns), strict=True):
            if len(result.rows) == rows_max or chars > RESULT_CHARS_MAX:
                result.is_cut = True
                return result
            result.rows.append(
                [None if text is None else cut(text, TEXT_CHARS_MAX) for text in row]
            )
            chars += sum(len(text or "") for text in result.rows[-1])
    return result


def csv_of(reader: pa.RecordBatchReader, size_bytes_max: int, guard: Guard = guarded) -> bytes:
    """Return all rows as CSV. Raises ClientError, because a file can't show that it is cut."""
    names = [quoted(guard(name)) for name in reader.schema.names]
    content = bytearray(f"{','.join(names)}\r\n".encode())
    for batch in reader:
        for row in zip(*(csv_cells(column, guard) for column in batch.columns), strict=True):
            line = ",".join(row) or '""'  # Many programs would skip an empty line.
            content += f"{line}\r\n".encode(errors="backslashreplace")
            if len(content) > size_bytes_max:
                raise ClientError(
                    f"the file would have more than {size_text(size_bytes_max)}; "
                    "add a limit, or save the result with `raftlog sql` and its option --output"
                )
    return marked(bytes(content))


def csv_cells(column: pa.Array, guard: Guard) -> list[str]:
    """Quote all but numbers, so that "007" differs from 7, and an empty string from null."""
    if is_one_of(column.type, NUMBERS):
        return [text or "" for text in texts_of(column)]
    return ["" if text is None else quoted(guard(text)) for text in texts_of(column)]


def quoted(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def main() -> None:
    listen_for_stop()
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    # faulthandler's watchdog thread ends the process even while a library holds the GIL.
    faulthandler.dump_traceback_later(job.limits.time_s + ORPHAN_S, exit=True)
    lower_own_priority()
    try:
        result = result_of(job)
    except OutOfMemory, MemoryError:
        result = Result(problem=str(too_large(job.limits)))
    except (ClientError, RaftlogError) as error:
        result = Result(
            problem=cut(str(error), TEXT_CHARS_MAX),
            status=403 if isinstance(error, NotAuthorized) else 400,
        )
    except Exception as error:
        result = Result(problem=cut(f"unexpected {type(error).__name__}: {error}", TEXT_CHARS_MAX))
    sys.stdout.buffer.write(msgspec.json.encode(result))
    sys.stdout.buffer.flush()
    os._exit(0)  # The page need not wait until the libraries have freed their memory.


if __name__ == "__main__":
    main()
