"""Converts the input of `produce` to records: lines, rows of a CSV, or records as JSON."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial, wraps
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.base.text.decimal_marks import SEMICOLON, DecimalMarks
from raftlog.base.text.decoding import NotText, reason_of
from raftlog.base.text.exact_json import are_plain_json, is_plain_json
from raftlog.base.text.item_groups import fused, groups_of
from raftlog.base.text.json_documents import (
    ARRAY_OF_OBJECTS,
    TextFollows,
    documents_before_lines,
    documents_unless_lines,
    numbered_lines,
)
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.base.text.table_layout import Options, TableProblem
from raftlog.base.text.tables import Cells, Table
from raftlog.base.text.times import timestamp_of
from raftlog.clients.connection.errors import ClientError

from . import hints
from .field_paths import MISSING, field_in
from .record_types import (
    ANY_PARTITION,
    NOW,
    Chunk,
    Headers,
    Part,
    Record,
    Row,
    records_in,
)
from .rejects import RefusedLines, csv_line

type Refuse = Callable[[bytes, str], None]  # Takes a line that can't be sent, and the reason.
RECORD_FIELDS: Final = frozenset(
    {"key", "key_base64", "key_error", "value", "value_base64", "value_error", "decoded"}
    | {"headers", "partition", "timestamp", "topic", "offset"}
)
# `_new(Record, fields)` takes half the time of `Record(…)`, but needs all the fields.
_new: Final = tuple.__new__
_AFTER_LINE: Final = Record(None, None, [])[Record._fields.index("line") + 1 :]
_AFTER_ROW: Final = _AFTER_LINE[1:]
TABLE: Final = Options()  # The default: the whole layout of a table is detected.
AS_BYTES: Final = "bytes"  # The value of --encoding for lines that are sent as they are.
JSON_NAME: Final = re.compile(
    r"(?i).*\.(?:json|(?P<lines>jsonl|ndjson))(\.(gz|zst|xz|bz2|lz4|zip))?"
)
CSV_NAME: Final = re.compile(r"(?i).+\.[ct]sv(\.(gz|zst|xz|bz2|lz4|zip))?")


def _as_records[**P](parts: Callable[P, Iterator[Part]]) -> Callable[P, Iterator[Record]]:
    """Let a generator of records and chunks return only records. See `records_in`."""

    @wraps(parts)
    def records(*arguments: P.args, **options: P.kwargs) -> Iterator[Record]:
        return records_in(parts(*arguments, **options))

    return records


@_as_records
def records_of_lines(
    lines: Iterable[bytes],
    *,
    key: bytes | None,
    key_separator: bytes | None,
    key_field: str | None = None,
    has_schema: bool = False,
    headers: Headers,
    partition: int,
    note: Callable[[str], None] = lambda text: None,
    refuse: Refuse | None = None,
    spell: Spelling = as_option,
    name: str = "",
    is_verbatim: bool = False,
) -> Iterator[Part]:
    """Yield a record for each line, or for each document of JSON that has another layout.

    The lines of a block become one chunk, unless one of them needs a closer look.

    If the key comes from the line, blank lines are skipped. So are they if the file's `name`
    promises JSON, and then each other line, or its value after the separator, must be JSON. With
    `is_verbatim`, only a `key_field` makes it look for documents.

    Raises ClientError for a line without the separator, or without the field of its JSON that is
    the key, unless `refuse` takes it. `note` gets a warning if lines look like text in another
    encoding.
    """
    is_utf_8 = True
    named = None if is_verbatim else JSON_NAME.fullmatch(name)
    must_be_json = False

    def record_of(key: bytes | None, value: bytes, line: bytes) -> Record:
        start = (key, value, headers, partition, NOW, b"" if refuse is None else line)
        return _new(Record, start + _AFTER_LINE)

    def key_of(document: bytes, number: int) -> bytes | None:
        if key_field is None:
            return key
        return _key_in(document, key_field, number, has_schema, spell)

    def chunk_of(values: Sequence[bytes], first_number: int) -> Chunk | None:
        """Return None unless each line is a valid value as it is."""
        if len(values) == 1 or refuse is not None:
            return None
        keys: Sequence[bytes | None] = [key] * len(values)
        if key_separator is not None:
            parts = (line.partition(key_separator) for line in values)
            keys, found, values = zip(*parts, strict=True)
            if not all(found) or (named and not are_plain_json(values)):
                return None
        elif key_field is not None:
            try:
                numbered = enumerate(values, first_number)
                keys = [_key_in(line, key_field, at, has_schema, spell) for at, line in numbered]
            except ClientError:
                return None
        elif must_be_json and not are_plain_json(values):
            return None
        return Chunk(record_of(keys[0], values[0], b""), keys, values)

    def record_of_line(line: bytes, number: int) -> Record | None:
        """Return None for a line that is skipped. Raises ClientError."""
        if key_separator is not None:
            record_key, found, value = line.partition(key_separator)
            if not found and not line.strip():
                return None
            if not found:
                separator = key_separator.decode(errors="replace")
                reason = f"line {number} has no key separator {separator!r}"
                raise ClientError(reason + hints.for_missing_separator(separator, spell))
            if named and value and not _is_json(value):
                raise ClientError(
                    f"line {number} has no JSON after the key separator; "
                    f"{spell('key_field')} takes the key from a field, and {_verbatim_fix(spell)}"
                )
            return record_of(record_key, value, line)
        if (must_be_json or key_field is not None) and not line.strip():
            return None
        if must_be_json and key_field is None and not is_plain_json(line):
            _check_document(line.decode(errors="replace"), number, spell)
        return record_of(key_of(line, number), line, line)

    try:
        lines = fused(lines)
        ahead: list[bytes] = []
        documents = None
        # A path that begins with an index means that each record is an array.
        if key_field is not None and not key_field.partition(".")[0].isdecimal():
            documents = documents_before_lines(numbered_lines(lines))
        elif key_separator is None and not is_verbatim:
            must_be_json = named is not None
            is_json = named is not None and not named["lines"]
            has_index = key_field is not None
            has_records = partial(
                _has_records, has_key=key is not None, has_index=has_index, has_schema=has_schema
            )
            documents = documents_unless_lines(
                lines,
                ahead,
                is_json=is_json,
                may_be_log=not (named or has_index),
                has_records=has_records,
            )
            is_doubtful = not named or (is_json and key is not None)
            if documents is None and is_doubtful and not (has_index or has_schema):
                _warn_of_json(ahead, note, spell, has_key=key is not None)
            if documents and key is not None and b"".join(ahead).lstrip().startswith(b"["):
                note(
                    "each element of the array is sent as a record with the same key; "
                    "to send one record, write the array on one line"
                )

        number = 0  # The last line that was read.
        if documents is not None:
            ahead = []
            try:
                for number, document in documents:
                    try:
                        if key_field is None:
                            _check_document(document, number, spell)
                        whole = record_of(key_of(document, number), document, document)
                    except ClientError as error:
                        take_or_raise(refuse, document, error)
                    else:
                        yield whole
            except TextFollows as text:
                note(f"line {text.number} is not JSON, so from there each line is sent as a record")
                number = text.number - 1
                ahead = [text.line]

        for block in chain(ahead, groups_of(lines)):
            values = _lines_in(block)
            first_number = number + 1
            number += len(values)
            # Only the first line that is not UTF-8 is looked at, so there is at most one warning.
            if is_utf_8 and key_field is None and not block.isascii():
                is_utf_8 = _check_encoding(block, first_number, note, spell)
            if chunk := chunk_of(values, first_number):
                yield chunk
                continue
            for line_number, line in enumerate(values, first_number):
                try:
                    record = record_of_line(line, line_number)
                except ClientError as error:
                    take_or_raise(refuse, line, error)
                else:
                    if record is not None:
                        yield record
    except NotText as error:
        raise ClientError(str(error)) from None


def _lines_in(block: bytes) -> list[bytes]:
    """Return the lines of a block without their ends."""
    lines = block.split(b"\n")
    if block.endswith(b"\n"):
        lines.pop()
    return [line.rstrip(b"\r") for line in lines] if b"\r" in block else lines


def _has_records(
    array: list[Any], is_alone: bool, *, has_key: bool, has_index: bool, has_schema: bool
) -> bool:
    """False if the array on the first line of a JSON file seems to be one record."""
    forms = set(map(type, array))
    if has_key:  # Compaction would keep only the last element.
        return False
    if not is_alone:  # Arrays of objects are pages of one list. Other arrays are rows.
        return forms == {dict} and not (has_index or has_schema)
    if has_index:
        return forms == {list}
    return forms == {dict} or not has_schema


def _warn_of_json(
    start: list[bytes], note: Callable[[str], None], spell: Spelling, *, has_key: bool
) -> None:
    """Warn if input that is sent line by line may be meant as one JSON file."""
    if any(line.strip() in (b"[", b"{") for line in start):
        note("the input begins like JSON, but is not valid, so each line is sent as a record")
    elif any(map(ARRAY_OF_OBJECTS.match, start)):
        other = f" instead of {spell('key')}" if has_key else ", or a file whose name ends in .json"
        note(
            "a line with a JSON array is sent as one record; to send its elements, "
            f"give {spell('key_field')}{other}"
        )


def _check_document(document: bytes | str, number: int, spell: Spelling) -> None:
    """Raise ClientError if a part of a JSON file is not JSON."""
    try:
        exact_json.loads(document)
    except (ValueError, RecursionError) as error:
        raise ClientError(
            f"line {number} is not JSON: {_reason(error, spell)}; {_verbatim_fix(spell)}"
        ) from None


def _is_json(value: bytes) -> bool:
    try:
        if not is_plain_json(value):
            exact_json.loads(value.decode(errors="replace"))
    except ValueError, RecursionError:
        return False
    return True


def _verbatim_fix(spell: Spelling) -> str:
    return f"{spell('encoding')} {AS_BYTES} sends each line as it is"


def take_or_raise(refuse: Refuse | None, line: bytes, problem: ClientError) -> None:
    """Pass a line that can't be sent to `refuse`, or raise the problem if there is no `refuse`."""
    if refuse is None:
        raise problem
    refuse(line, str(problem))


def _encoding_fix(spell: Spelling) -> str:
    return (
        f"save the file as UTF-8, or give its encoding with {spell('encoding')}, "
        "such as windows-1252"
    )


def _check_encoding(
    block: bytes, first_number: int, note: Callable[[str], None], spell: Spelling
) -> bool:
    """Return True for lines in UTF-8. Warn if the first other line is text in another encoding.

    Binary data is recognised by its control characters.
    """
    try:
        block.decode()
    except UnicodeDecodeError as error:
        index = block.count(b"\n", 0, error.start)
        line = block.split(b"\n")[index].rstrip(b"\r")
        if not any(byte < 32 and byte != 9 for byte in line):
            note(
                f"line {first_number + index}: {reason_of(error)}, so its bytes are sent as they "
                f"are; if this is text, {_encoding_fix(spell)}"
            )
        return False
    return True


def _key_in(line: bytes, path: str, number: int, has_schema: bool, spell: Spelling) -> bytes:
    """Return the field of a JSON line that is the key. Raises ClientError."""
    try:
        found = field_in(exact_json.loads(line), path, has_branches=has_schema)
        if found is not MISSING and found is not None:
            key = exact_json.text_of(found).encode()
            if key.strip():
                return key
    except (ValueError, RecursionError) as error:
        raise ClientError(f"line {number} is not JSON: {_reason(error, spell)}") from None
    if found is MISSING:
        raise ClientError(f"line {number} has no field {path!r}")
    state = "null" if found is None else "empty"
    raise ClientError(f"line {number}: the field {path!r} is {state}, so the record has no key")


@_as_records
def records_of_csv(
    lines: Iterable[bytes],
    *,
    key: bytes | None = None,
    key_column: str | None,
    headers: Headers,
    partition: int,
    options: Options = TABLE,
    note: Callable[[str], None] = lambda text: None,
    rejects: RefusedLines | None = None,
    is_checked: bool = False,
    is_assumed: bool = False,
    is_typed: bool = False,
) -> Iterator[Part]:
    """Yield a record for each row. Its value is a JSON object with the row's texts by column.

    `note` gets what the user should know about the table. Raises ClientError, which names the line,
    unless `rejects` takes it. For `is_checked`, see `DecimalMarks`. `is_assumed` means that only
    the file's name says that it is a table. With `is_typed`, the values are empty objects, because
    the caller makes them from the rows.
    """
    keeps_lines = rejects is not None and rejects.keeps_lines

    def line_of(row: Sequence[str]) -> bytes:
        # Semicolons stay, because the meaning of `1.250` depends on them.
        return csv_line(row, SEMICOLON if table.separator == SEMICOLON else ",")

    def records_of(rows: Iterable[tuple[Cells, int, bytes]]) -> Iterator[Record]:
        """Each row has its cells, the number of its first line, and its JSON."""
        for fields, number, value in rows:
            row_key = key if key_column is None else fields[key_column].encode()
            # With `rejects`, the rows come one by one, so this is the table's latest row.
            line = line_of(table.written_row) if keeps_lines else b""
            if key_column is not None and not fields[key_column].strip():
                problem = ClientError(
                    f"line {number}: the column {key_column!r} is empty, so the record has no "
                    f"key; {options.spell('rejects')} collects such rows"
                )
                take_or_raise(None if rejects is None else rejects.add, line, problem)
                continue
            row = _new(Row, (fields, number, marks, key_column))
            yield _new(Record, (row_key, value, headers, partition, NOW, line, row, *_AFTER_ROW))
            # The row was refused, but that is not enough: earlier rows may have been misread.
            if marks.conflict:
                raise ClientError(f"line {number}: {marks.conflict}")

    def parts_in(cells: list[Cells], numbers: list[int]) -> Iterable[Part]:
        """Return the rows as one chunk, unless one of them has no key."""
        values = [b"{}"] * len(cells) if is_typed else exact_json.dump_all(cells)

        def rows_from(index: int) -> Iterator[Record]:
            return records_of(zip(cells[index:], numbers[index:], values[index:], strict=True))

        keys: Sequence[bytes | None] = [key] * len(cells)
        if key_column is not None:
            texts = list(map(itemgetter(key_column), cells))
            if not all(map(str.strip, texts)):
                return rows_from(0)
            keys = list(map(str.encode, texts))
        return [Chunk(next(rows_from(0)), keys, values, rows_from)]

    refuse = (
        None if rejects is None else lambda row, problem: rejects.add(line_of(row), str(problem))
    )
    try:
        table: Table = Table(
            lines, options, note=note, fix=_encoding_fix(options.spell), refuse=refuse
        )
        if rejects is not None:
            rejects.begin(line_of(table.written_names))
        if key_column is not None and key_column not in table.names and table.names:
            raise ClientError(
                f"there is no column {key_column!r}; the columns are {', '.join(table.names)}"
            )
        marks = DecimalMarks(
            options.decimal_mark, options.spell, separator=table.separator, is_checked=is_checked
        )
        # A pipe may have no further row yet, and `rejects` must get its rows in their order.
        if is_checked and rejects is None:
            for cells, numbers in table.groups():
                yield from parts_in(cells, numbers)
        else:
            yield from records_of(
                (row, table.line, b"{}" if is_typed else exact_json.dumps(row)) for row in table
            )
        if marks.doubt:
            raise ClientError(marks.doubt)
    except TableProblem as error:
        other = f"; if this is no table, {_verbatim_fix(options.spell)}" if is_assumed else ""
        raise ClientError(f"{error}{other}") from None
    except NotText as error:
        raise ClientError(str(error)) from None


@_as_records
def records_of_json(
    lines: Iterable[bytes],
    *,
    headers: Headers,
    partition: int | None,
    refuse: Refuse | None = None,
    spell: Spelling = as_option,
) -> Iterator[Part]:
    """Yield a record for each JSON document, in the form that `consume --json` prints.

    Raises ClientError, which names the line, unless `refuse` takes it.

    `headers` are added to each record. `partition` replaces the one in the line if it is not None.
    """
    number = 0  # The last line that was read.

    def records_of(
        documents: Iterable[tuple[int, bytes]], parsed: Iterator[Any] | None = None
    ) -> Iterator[Record]:
        nonlocal number
        keeps_line = refuse is not None
        for number, line in documents:
            try:
                fields = exact_json.loads_strictly(line) if parsed is None else next(parsed)
                record = record_of_json(fields, line, spell, headers, partition, keeps_line)
            except (ValueError, RecursionError) as error:
                reason = f"line {number} is not a valid record: {_reason(error, spell)}"
                take_or_raise(refuse, line, ClientError(reason))
            else:
                yield record

    def chunk_of(documents: list[Any], first_line: bytes) -> Chunk | None:
        """Return None unless the documents have only keys and values, and these are strings."""
        try:
            first = record_of_json(documents[0], first_line, spell, headers, partition, False)
            values = _strings_in(documents, "value")
            keys = [None] * len(values) if first.key is None else _strings_in(documents, "key")
        except ValueError, RecursionError, KeyError, TypeError:
            return None
        field_count = 1 if first.key is None else 2
        return Chunk(first, keys, values) if set(map(len, documents)) == {field_count} else None

    try:
        lines = fused(lines)
        yield from records_of(documents_before_lines(numbered_lines(lines)))
        for block in groups_of(lines):
            texts = _lines_in(block)
            numbered = numbered_lines(texts, number + 1)
            last_number = number + len(texts)
            parsed = exact_json.load_all_strictly(texts) if len(texts) > 1 else None
            if parsed is None:
                yield from records_of(numbered)
            elif refuse is None and (chunk := chunk_of(parsed, texts[0])):
                yield chunk
            else:
                yield from records_of(enumerate(texts, number + 1), iter(parsed))
            number = last_number
    except NotText as error:
        raise ClientError(str(error)) from None


def _strings_in(documents: list[Any], name: str) -> list[bytes]:
    """Return a field of each document. Raises KeyError or TypeError unless all are strings."""
    return list(map(str.encode, map(itemgetter(name), documents)))


def record_of_json(
    fields: Any,
    line: bytes,
    spell: Spelling,
    more_headers: Headers,
    chosen_partition: int | None,
    keeps_line: bool,
) -> Record:
    """Return the record of a line in the form that `consume --json` prints. `fields` is its JSON.

        {"key": "k", "value": "v", "headers": [["h", "text"]], "timestamp": 1700000000000}

    Only `value` is required. A key or value is a string or null, and other JSON is sent as JSON.
    `key_base64` and `value_base64` carry bytes. A header's value is a string, null or
    `{"base64": "…"}`. `partition` says where to send the record, and `topic` and `offset` where it
    was read. `key_error` and `value_error` say that a schema could not decode the bytes, so they
    are not encoded either. `decoded` says that the record was read with its schemas.

    `more_headers` are added, and `chosen_partition` replaces the line's unless it is None.
    Raises ValueError for anything else, so that no part of a line is lost.
    """
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    if not RECORD_FIELDS.issuperset(fields):
        unknown = next(name for name in fields if name not in RECORD_FIELDS)
        raise ValueError(
            hints.for_kcat_dump(line, spell)
            or f"unknown field {unknown!r}; "
            f"without {spell('json_lines')}, the whole line is the value"
        )
    if "value" not in fields and "value_base64" not in fields:
        raise ValueError(
            'it has no "value"; a tombstone, which deletes its key from a compacted topic, '
            'says "value": null'
        )
    partition = _integer(fields, "partition") if "partition" in fields else None
    timestamp_ms = _timestamp(fields) if "timestamp" in fields else None
    if partition is not None and partition < 0:
        raise ValueError("'partition' is negative")
    if timestamp_ms == NOW:
        raise ValueError("librdkafka can't send the timestamp 0")
    if chosen_partition is not None:
        partition = chosen_partition
    source = fields.get("topic")
    as_bytes = ("key",) if fields.get("key_error") else ()
    parts = (
        _content(fields, "key", "key_base64"),
        _content(fields, "value", "value_base64"),
        (_headers(given) if (given := fields.get("headers")) else []) + more_headers,
        ANY_PARTITION if partition is None else partition,
        NOW if timestamp_ms is None else timestamp_ms,
        line if keeps_line else b"",
        None,  # row
        source if isinstance(source, str) else "",
        (*as_bytes, "value") if fields.get("value_error") else as_bytes,
        None,  # other_forms
        False,  # is_copy
        bool(fields.get("decoded")),
    )
    return _new(Record, parts)


def _reason(error: Exception, spell: Spelling) -> str:
    """Return why a text is not valid JSON."""
    if isinstance(error, json.JSONDecodeError):
        return f"{error.msg} at column {error.colno}"
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if isinstance(error, UnicodeDecodeError):
        return f"{reason_of(error)}; {_encoding_fix(spell)}"
    return str(error)


def _integer(fields: Mapping[str, Any], name: str) -> int | None:
    value = fields.get(name)
    if type(value) is int:  # A bool is an int too.
        return value
    value = exact_json.whole(value)
    if value is not None and type(value) is not int:
        raise ValueError(f"{name!r} is not an integer")
    return value


def _timestamp(fields: Mapping[str, Any]) -> int | None:
    """Return the timestamp in milliseconds.

    A record with an `offset` was read from a topic, so its timestamp is taken as it is.
    """
    value = None if "offset" in fields else exact_json.whole(fields.get("timestamp"))
    if not isinstance(value, (str, int)):
        return _integer(fields, "timestamp")
    try:
        return timestamp_of(value)
    except ValueError as error:
        raise ValueError(f"'timestamp' {error}") from None


def _content(fields: Mapping[str, Any], name: str, base64_name: str) -> bytes | None:
    """Return the bytes of the key or the value, as `name` says."""
    if base64_name in fields:
        if name in fields:
            raise ValueError(f"it has both {name!r} and {base64_name!r}")
        return _bytes_of_base64(fields[base64_name])
    value = fields.get(name)
    if value is None:
        return None
    return exact_json.text_of(value).encode()


def _headers(given: Any) -> Headers:
    """Parse the headers of a line: an object, or a list of pairs, which may repeat a name."""
    pairs = list(given.items()) if isinstance(given, dict) else given
    if not (
        isinstance(pairs, list)
        and all(
            isinstance(pair, (list, tuple)) and len(pair) == 2 and isinstance(pair[0], str)
            for pair in pairs
        )
    ):
        raise ValueError("'headers' is neither an object nor a list of [name, value]")
    return [(name, _header_value(name, value)) for name, value in pairs]


def _header_value(name: str, value: Any) -> bytes | None:
    if "\0" in name:
        raise ValueError(f"librdkafka can't send the header name {name!r}")
    if value is None or isinstance(value, str):
        return value if value is None else value.encode()
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return _bytes_of_base64(value["base64"])
    raise ValueError(f'the header {name!r} is neither a string, null nor {{"base64": "…"}}')


def _bytes_of_base64(text: Any) -> bytes:
    if not isinstance(text, str):
        raise ValueError("base64 is not a string")
    return base64.b64decode(text, validate=True)
