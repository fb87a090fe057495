"""The input of `raftlog produce` and of a `RecordFile`: its lines, and how they become records."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.base.system.typed_lines import drop_pasted_rest, line_bytes_max
from raftlog.base.text.compression import lines_in
from raftlog.base.text.decimal_marks import COMMA, POINT
from raftlog.base.text.decoding import blocks_of, lines_of_blocks
from raftlog.base.text.file_kinds import ARROW, AVRO, PARQUET, kind_of
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.base.text.table_layout import Options
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_error

from . import hints
from .input_formats import AS_BYTES, CSV_NAME, records_of_csv, records_of_json, records_of_lines
from .record_times import with_times
from .record_types import ANY_PARTITION, Headers, Part, Record, parts_of, records_in
from .rejects import RefusedLines

CSV: Final = "csv"
JSON_LINES: Final = "json-lines"
FORMATS: Final = ("lines", CSV, JSON_LINES)
SIGNATURE_BYTES: Final = 8
# An Arrow stream begins with a marker and the size of its schema.
ARROW_STREAM: Final = re.compile(rb"\xff{4}...\0", re.DOTALL)
DELIMITERS: Final = {"tab": "\t", "\\t": "\t"}


@dataclass(frozen=True, kw_only=True)
class Layout:
    """How lines become records. Raises InvalidArgument if its fields contradict each other."""

    is_csv: bool
    is_json_lines: bool
    key: bytes | None
    key_separator: bytes | None
    key_field: str | None
    headers: Headers
    partition: int | None  # None keeps the partition of a JSON line.
    tombstones: bool
    table: Options
    timestamp_field: str | None = None
    is_csv_assumed: bool = False  # True if only the file's name says that it is CSV.
    is_whole: bool = False  # True if the input is one value, and has no lines.
    has_schema: bool = False  # True if the values will be encoded with a schema.
    is_typed: bool = False  # True if the values will be made from the cells of a CSV.
    spell: Spelling = as_option

    def __post_init__(self) -> None:
        spell = self.spell
        key_sources = (self.key, self.key_separator, self.key_field)
        if sum(source is not None for source in key_sources) + self.is_json_lines > 1:
            raise InvalidArgument(
                f"{spell('key')}, {spell('key_separator')}, {spell('key_field')} and "
                f"{spell('json_lines')} exclude each other"
            )
        if self.is_csv and (
            self.key_separator is not None or self.is_json_lines or self.tombstones
        ):
            raise InvalidArgument(
                f"{spell('csv')} excludes {spell('key_separator')}, {spell('json_lines')} and "
                f"{spell('tombstones')}; {spell('key_field')} COLUMN chooses the key"
            )
        has_key_in_line = self.key_separator is not None or self.key_field is not None
        if self.is_whole and (self.is_csv or self.is_json_lines or has_key_in_line):
            raise InvalidArgument(
                f"{spell('whole')} excludes {spell('csv')}, {spell('json_lines')}, "
                f"{spell('key_separator')} and {spell('key_field')}; {spell('key')} gives the key"
            )
        if self.key_separator == b"":
            raise InvalidArgument(f"{spell('key_separator')} must not be empty")

    @property
    def keeps_partitions(self) -> bool:
        """True if each line may name its partition."""
        return self.is_json_lines and self.partition is None

    def records(
        self,
        lines: Iterable[bytes],
        *,
        note: Callable[[str], None],
        rejects: RefusedLines | None,
        is_checked: bool = False,
        name: str = "",
        is_verbatim: bool = False,
    ) -> Iterator[Record]:
        """Return the records of the lines.

        `note` gets warnings. The iterator raises ClientError, unless `rejects` takes the line.
        `is_checked` means that all lines are read once before any is sent. For `name` and
        `is_verbatim`, see `records_of_lines`.
        """
        refuse = None if rejects is None else rejects.add
        key = self.key
        field = self.key_field
        headers = self.headers
        partition = ANY_PARTITION if self.partition is None else self.partition
        records: Iterator[Record]
        if self.is_whole:
            records = (Record(key, value, headers, partition) for value in lines)
        elif self.is_json_lines:
            records = records_of_json(
                lines, headers=headers, partition=self.partition, refuse=refuse, spell=self.spell
            )
        elif self.is_csv:
            records = records_of_csv(
                lines,
                key=key,
                key_column=field,
                headers=headers,
                partition=partition,
                options=self.table,
                note=note,
                rejects=rejects,
                is_checked=is_checked,
                is_assumed=self.is_csv_assumed,
                is_typed=self.is_typed,
            )
        else:
            records = records_of_lines(
                lines,
                key=key,
                key_separator=self.key_separator,
                key_field=field,
                has_schema=self.has_schema,
                headers=headers,
                partition=partition,
                note=note,
                refuse=refuse,
                spell=self.spell,
                name=name,
                is_verbatim=is_verbatim,
            )
        if self.tombstones:
            records = records_in(_with_tombstones(parts_of(records)))
        if self.timestamp_field is not None:
            records = with_times(
                records, self.timestamp_field, refuse, self.spell, has_schema=self.has_schema
            )
        return records


def _with_tombstones(parts: Iterable[Part]) -> Iterator[Part]:
    for part in parts:
        if type(part) is Record:
            yield part if part.value else part._replace(value=None)
        elif all(part.values):
            yield part
        else:
            yield from _with_tombstones(part.records())


def is_named_csv(name: str, encoding: str | None) -> bool:
    """True if a file's name says that it is a table, and its lines are not wanted as they are."""
    return encoding != AS_BYTES and CSV_NAME.fullmatch(name) is not None


def table_options(
    delimiter: str | None,
    names: Sequence[str] | None,
    header_line: int | None,
    *,
    short_rows: bool,
    csv: bool,
    decimal_mark: str | None = None,
    spell: Spelling = as_option,
) -> Options:
    """Check the options that override the detected layout of a CSV. Raises InvalidArgument."""
    is_any_given = short_rows or any(each is not None for each in (delimiter, names, header_line))
    if is_any_given and not csv:
        raise InvalidArgument(
            f"{spell('delimiter')}, {spell('columns')}, {spell('header_line')} and "
            f"{spell('short_rows')} need {spell('csv')}"
        )
    separator = None if delimiter is None else DELIMITERS.get(delimiter, delimiter)
    if separator is not None and (len(separator) != 1 or separator in '"\r\n\0'):
        raise InvalidArgument(
            f"{spell('delimiter')} must be one character or `tab`, not {delimiter!r}"
        )
    if names is not None and ("" in names or len(set(names)) < len(names)):
        raise InvalidArgument(
            f"{spell('columns')} {','.join(names)!r} has a name twice, or an empty one"
        )
    if decimal_mark not in (None, COMMA, POINT):
        raise InvalidArgument(
            f"{spell('decimal_mark')} must be `{COMMA}` or `{POINT}`, not {decimal_mark!r}"
        )
    if decimal_mark is not None and not csv:
        raise InvalidArgument(f"{spell('decimal_mark')} needs {spell('csv')}")
    return Options(separator, names, header_line, short_rows, spell, decimal_mark)


@contextmanager
def opened(file: Path) -> Iterator[BinaryIO]:
    """Open the input. Raises ClientError if the file can't be read."""
    try:
        stream = file.open("rb")
    except OSError as error:  # For a directory, Windows says that permission is denied.
        raise file_error(
            file, OSError("is a directory") if os.path.isdir(file) else error
        ) from None
    with stream:
        yield stream


def table_kind(source: BinaryIO) -> str | None:
    """Return PARQUET, AVRO or ARROW if the file has such a signature, and otherwise None.

    The result for a pipe is None, because its start can't be read twice.
    """
    if not source.seekable():
        return None
    place = source.tell()
    start = source.read(SIGNATURE_BYTES)
    source.seek(place)
    kind = ARROW if ARROW_STREAM.match(start) else kind_of(start)
    return kind if kind in (PARQUET, AVRO, ARROW) else None


def whole_of(source: BinaryIO, size_bytes_max: int) -> Iterator[bytes]:
    """Yield the input unchanged, as one value. Raises ClientError."""
    value = source.read(size_bytes_max + 1)
    if len(value) > size_bytes_max:
        raise ClientError(
            f"the input has more than {size_bytes_max:,} bytes, too many for a record"
        )
    yield value


def uncut(parts: Iterator[bytes], source: BinaryIO) -> Iterator[bytes]:
    """Return the lines or the whole of `source`.

    The iterator raises ClientError at a line that a terminal may have cut.
    """
    size_bytes_max = line_bytes_max(source.fileno()) if source.isatty() else None

    def checked(size_bytes_max: int) -> Iterator[bytes]:
        for part in parts:
            if max(map(len, part.split(b"\n"))) >= size_bytes_max:
                drop_pasted_rest(source.fileno())
                raise ClientError(
                    f"the terminal cuts a line after {size_bytes_max:,} bytes, and one is that "
                    "long; send it with --file, or through a pipe"
                )
            yield part

    return parts if size_bytes_max is None else checked(size_bytes_max)


def lines_from(
    source: BinaryIO, encoding: str | None, *, name: str | None = None, spell: Spelling = as_option
) -> Iterator[bytes]:
    """Return the lines of the input, which may be compressed. Text is converted to UTF-8.

    This call raises InvalidArgument, and the iterator raises NotText.
    """
    if encoding == AS_BYTES:
        return lines_of_blocks(blocks_of(source))
    try:
        "".encode(encoding or "utf-8")
    except LookupError:
        raise InvalidArgument(
            f"{spell('encoding')} {encoding!r} is not known; use utf-8, utf-16, latin-1, "
            f"windows-1252, {AS_BYTES} or another name"
        ) from None
    fix = (
        f"save the file as UTF-8, or give its encoding with {spell('encoding')}, "
        f"such as utf-16-le; {spell('encoding')} {AS_BYTES} sends each line as it is"
    )
    return lines_in(
        source, name or source.name, encoding=encoding, fix=fix, advice=hints.for_binary_file(spell)
    )
