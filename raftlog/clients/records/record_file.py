"""The file that `Admin.produce` takes instead of records."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Literal

from raftlog.base.text.spelling import as_keyword
from raftlog.clients.admin.arguments import one_name, whole_number
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.session import Session

from .librdkafka_producer.expiry import ExpiryCheck
from .librdkafka_producer.file_check import NOTHING_SENT, limits_of, read_through
from .librdkafka_producer.recent_records import recent_records
from .producing import PlainCheck, ProduceOptions, with_original_topic
from .record import Content, Record
from .text import record_types
from .text.input import (
    CSV,
    FORMATS,
    JSON_LINES,
    Layout,
    is_named_csv,
    lines_from,
    opened,
    table_options,
)
from .text.input_formats import AS_BYTES
from .text.rejects import RefusedLines, Rejects

if TYPE_CHECKING:
    from .schemas.registry import SchemaRegistry


@dataclass(frozen=True)
class RecordFile:
    """A file of records for `produce`, which may be compressed.

    The fields are the options of `raftlog produce` with the same names. A regular file is checked
    first: if a line is not valid, nothing is sent.

    `format` is `lines` for one value in each line, `csv` for a table whose rows become JSON
    objects, or `json-lines` for the output of `raftlog consume --json`. The default is `csv` if the
    name ends in .csv or .tsv, and otherwise `lines`. `key_field` is the column or the field of a
    JSON value that is the key, and `timestamp_field` the one that is the record's time.

    `rejects` is a new file for the lines that are refused. With it, `produce` continues after such
    a line, and counts it in `rejected`. If a broker refuses a batch, as for a record's size or
    time, its records are sent again at the end, and `progress` gets a warning.
    """

    path: str | os.PathLike[str]
    _: KW_ONLY
    format: Literal["lines", "csv", "json-lines"] | None = None
    encoding: str | None = None
    key: Content = None
    key_separator: str | None = None
    key_field: str | None = None
    timestamp_field: str | None = None
    headers: Mapping[str, Content] | Sequence[tuple[str, Content]] = ()
    partition: int | None = None
    tombstones: bool = False
    delimiter: str | None = None
    columns: Sequence[str] | None = None
    header_line: int | None = None
    short_rows: bool = False
    decimal_mark: Literal["comma", "point"] | None = None
    rejects: str | os.PathLike[str] | None = None


@contextmanager
def reading(
    file: RecordFile, note: Callable[[str], None]
) -> Iterator[tuple[Iterable[record_types.Record], Rejects | None]]:
    """Open the file, and yield its records and its rejects file.

    `note` gets warnings. Both this call and the iterator of the records raise ClientError.
    """
    layout = _layout_of(file)
    with ExitStack() as stack:
        source = stack.enter_context(opened(Path(file.path)))
        rejects = None
        if file.rejects is not None:
            rejects = stack.enter_context(Rejects(Path(file.rejects), warn=note))
        yield _records_in(source, file, layout, note, rejects), rejects


def _records_in(
    source: BinaryIO,
    file: RecordFile,
    layout: Layout,
    note: Callable[[str], None],
    rejects: RefusedLines | None,
) -> Iterator[record_types.Record]:
    return layout.records(
        lines_from(source, file.encoding, spell=as_keyword),
        note=note,
        rejects=rejects,
        is_checked=os.path.isfile(file.path),
        name=os.fspath(file.path),
        is_verbatim=file.encoding == AS_BYTES,
    )


def plain_check(file: RecordFile, options: ProduceOptions, session: Session) -> PlainCheck:
    """Check the file's options against the topic, and return the check for its records."""
    if file.timestamp_field is not None:
        options.check_own_times(session)
    if file.encoding == AS_BYTES:
        return iter
    recent = partial(recent_records, session, options.topic)
    return options.plain_check(session, recent, is_json_lines=file.format == "json-lines")


def expiry_check(file: RecordFile, topic: str, session: Session) -> ExpiryCheck:
    """Return the check of the times in a file."""
    has_field = file.timestamp_field is not None
    return ExpiryCheck(session, topic, as_keyword, has_timestamp_field=has_field)


def check_file(
    file: RecordFile,
    options: ProduceOptions,
    brokers: Brokers,
    open_registry: Callable[[str], SchemaRegistry],
    checked: PlainCheck,
    expiry: ExpiryCheck,
) -> None:
    """Raise ClientError if a regular file has a line that would stop `produce`.

    It registers no schema. Warnings are left to the second reading.
    """
    layout = _layout_of(file)
    if not os.path.isfile(file.path):
        return
    rejects = None if file.rejects is None else RefusedLines()
    with opened(Path(file.path)) as source:
        start = source.tell()
        records = checked(_records_in(source, file, layout, lambda _: None, rejects))
        records = expiry.unexpired(records, rejects)
        if options.registry is not None:
            original, records = with_original_topic(records)
            schemas = open_registry(options.registry).dry_run()
            records = options.encode(
                records,
                schemas,
                original=original,
                rejects=rejects,
                note=lambda _: None,
                warn=lambda _: None,
            )
        try:
            needs = read_through(records)
            if rejects is None:
                limits = limits_of(brokers, options.topic)
                needs.check_settings(limits, compression=options.compression, spell=as_keyword)
                needs.check_partitions(limits, spell=as_keyword)
        except ClientError as error:
            error.add_note(NOTHING_SENT)
            raise
        source.seek(start)  # On macOS, all readers of /dev/stdin share one position.


def _check_types(file: RecordFile) -> None:
    """Raise InvalidArgument if a field has a wrong type."""
    if not (
        isinstance(file.path, str | os.PathLike)
        and isinstance(file.rejects, str | os.PathLike | None)
    ):
        raise InvalidArgument("path and rejects must be paths of files")
    if file.format not in (*FORMATS, None):
        raise InvalidArgument(f"format must be one of {', '.join(FORMATS)}, not {file.format!r}")
    if not (isinstance(file.tombstones, bool) and isinstance(file.short_rows, bool)):
        raise InvalidArgument("tombstones and short_rows must be True or False")
    for name in ("encoding", "key_separator", "key_field", "timestamp_field", "delimiter"):
        if getattr(file, name) is not None:
            one_name(getattr(file, name), name)
    if isinstance(file.columns, str) or not isinstance(file.columns, Sequence | None):
        raise InvalidArgument(f"columns must be a list of names, not {file.columns!r}")


def _layout_of(file: RecordFile) -> Layout:
    """Check the fields, and return how the lines become records. Raises InvalidArgument."""
    _check_types(file)
    names = None
    if file.columns is not None:
        names = [one_name(name, "name of a column") for name in file.columns]
    line = None
    if file.header_line is not None:
        line = whole_number(file.header_line, "header_line", minimum=1)

    by_key = isinstance(file.partition, int) and file.partition == record_types.ANY_PARTITION
    # `Record` checks and encodes the fields that all lines share.
    common = Record(
        None, key=file.key, headers=file.headers, partition=None if by_key else file.partition
    )
    if any("\0" in name for name, _ in common.headers):
        raise InvalidArgument("librdkafka can't send a header with a zero byte in its name")

    is_csv = file.format == CSV
    if file.format is None and file.key_separator is None:
        is_csv = is_named_csv(os.fspath(file.path), file.encoding)
    return Layout(
        is_csv=is_csv,
        is_csv_assumed=is_csv and file.format is None,
        is_json_lines=file.format == JSON_LINES,
        key=common.key,
        key_separator=None if file.key_separator is None else file.key_separator.encode(),
        key_field=file.key_field,
        timestamp_field=file.timestamp_field,
        headers=list(common.headers),
        partition=record_types.ANY_PARTITION if by_key else common.partition,
        tombstones=file.tombstones,
        table=table_options(
            file.delimiter,
            names,
            line,
            short_rows=file.short_rows,
            decimal_mark=file.decimal_mark,
            csv=is_csv,
            spell=as_keyword,
        ),
        spell=as_keyword,
    )
