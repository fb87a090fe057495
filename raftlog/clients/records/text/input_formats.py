"""Converts the input of `produce` to records: lines, rows of a CSV, or records as JSON."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

from raftlog.base.text import exact_json
from raftlog.base.text.decimal_marks import SEMICOLON, DecimalMarks
from raftlog.base.text.decoding import NotText, reason_of
from raftlog.base.text.exact_json import is_plain_json
from raftlog.base.text.json_documents import (
    ARRAY_OF_OBJECTS,
    TextFollows,
    documents_in,
    documents_unless_lines,
    numbered_lines,
)
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.base.text.table_layout import Options, TableProblem
from raftlog.base.text.tables import Table
from raftlog.base.text.times import timestamp_of
from raftlog.clients.client.errors import ClientError

from . import hints
from .field_paths import MISSING, field_in
from .record_types import ANY_PARTITION, NOW, Headers, Record, Row
from .rejects import RefusedLines, csv_line

Refuse: TypeAlias = Callable[[bytes, str], None]  # Takes a line that can't be sent, and the reason.
RECORD_FIELDS: Final = (
    "key",
    "key_base64",
    "key_error",
    "value",
    "value_base64",
    "value_error",
    "decoded",
    "headers",
    "partition",
    "timestamp",
    "topic",
    "offset",
)
TABLE: Final = Options()  # The default: the whole layout of a table is detected.
AS_BYTES: Final = "bytes"  # The value of --encoding for lines that are sent as they are.
JSON_NAME: Final = re.compile(
    r"(?i).*\.(?:json|(?P<lines>jsonl|ndjson))(\.(gz|zst|xz|bz2|lz4|zip))?"
)
CSV_NAME: Final = re.compile(r"(?i).+\.[ct]sv(\.(gz|zst|xz|bz2|lz4|zip))?")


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
) -> Iterator[Record]:
    """Yield a record for each line, or for each document of JSON that has another layout.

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
    kept = _kept(refuse)
    try:
        lines = iter(lines)
        ahead: list[bytes] = []
        documents = None
        # A path that begins with an index means that each record is an array.
        if key_field is not None and not key_field.partition(".")[0].isdecimal():
            documents = documents_in(lines)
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
        if documents is None:
            lines = chain(ahead, lines)

        first_number = 1
        if documents is not None or key_field is not None:
            try:
                for number, document in documents or numbered_lines(lines):
                    try:
                        if key_field is None:
                            _check_document(document, number, spell)
                        else:
                            key = _key_in(
                                document, key_field, number, has_schema=has_schema, spell=spell
                            )
                    except ClientError as error:
                        take_or_raise(refuse, document, error)
                    else:
                        yield Record(key, document, headers, partition, line=kept(document))
                return
            except TextFollows as text:
                note(f"line {text.number} is not JSON, so from there each line is sent as a record")
                first_number = text.number
                lines = chain([text.line], lines)

        defaults = Record(None, None, [])[Record._fields.index("line") + 1 :]
        for number, raw in enumerate(lines, first_number):
            line = raw.rstrip(b"\r\n")
            # Only the first line that is not UTF-8 is looked at, so there is at most one warning.
            problem = _encoding_problem(line, spell) if is_utf_8 and not line.isascii() else None
            if problem is not None:
                is_utf_8 = False
                if problem:
                    note(f"line {number}: {problem}")
            if must_be_json and not is_plain_json(line):
                if not line.strip():
                    continue
                try:
                    _check_document(line.decode(errors="replace"), number, spell)
                except ClientError as error:
                    take_or_raise(refuse, line, error)
                    continue
            if key_separator is None:
                # This takes 0.2 µs less than `Record(…)`, about as long as a line's check.
                start = (key, line, headers, partition, NOW, b"" if refuse is None else line)
                yield tuple.__new__(Record, start + defaults)
                continue
            record_key, found, value = line.partition(key_separator)
            if found and named and value and not _is_json(value):
                reason = (
                    f"line {number} has no JSON after the key separator; "
                    f"{spell('key_field')} takes the key from a field, and {_verbatim_fix(spell)}"
                )
                take_or_raise(refuse, line, ClientError(reason))
            elif found:
                yield Record(record_key, value, headers, partition, line=kept(line))
            elif line.strip():
                separator = key_separator.decode(errors="replace")
                reason = f"line {number} has no key separator {separator!r}"
                reason += hints.for_missing_separator(separator, spell)
                take_or_raise(refuse, line, ClientError(reason))
    except NotText as error:
        raise ClientError(str(error)) from None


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
    except (ValueError, RecursionError):
        return False
    return True


def _verbatim_fix(spell: Spelling) -> str:
    return f"{spell('encoding')} {AS_BYTES} sends each line as it is"


def take_or_raise(refuse: Refuse | None, line: bytes, problem: ClientError) -> None:
    """Pass a line that can't be sent to `refuse`, or raise the problem if there is no `refuse`."""
    if refuse is None:
        raise problem
    refuse(line, str(problem))


def _kept(refuse: Refuse | None) -> Callable[[bytes], bytes]:
    """Return a function that gives `Record.line`: the line if it may be refused, or else b""."""
    return bytes if refuse is not None else lambda line: b""


def _encoding_fix(spell: Spelling) -> str:
    return (
        f"save the file as UTF-8, or give its encoding with {spell('encoding')}, "
        "such as windows-1252"
    )


def _encoding_problem(line: bytes, spell: Spelling) -> str | None:
    """Return None for a line in UTF-8, and a warning for text in another encoding.

    Return an empty string for binary data, which is recognised by its control characters.
    """
    try:
        line.decode()
    except UnicodeDecodeError as error:
        is_binary = any(byte < 32 and byte != 9 for byte in line)
        if is_binary:
            return ""
        return (
            f"{reason_of(error)}, so its bytes are sent as they are; if this is text, "
            f"{_encoding_fix(spell)}"
        )
    return None


def _key_in(line: bytes, path: str, number: int, *, has_schema: bool, spell: Spelling) -> bytes:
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
) -> Iterator[Record]:
    """Yield a record for each row. Its value is a JSON object with the row's texts by column.

    `note` gets what the user should know about the table. Raises ClientError, which names the line,
    unless `rejects` takes it. For `is_checked`, see `DecimalMarks`. `is_assumed` means that only
    the file's name says that it is a table.
    """

    def line_of(row: Sequence[str]) -> bytes:
        # Semicolons stay, because the meaning of `1.250` depends on them.
        return csv_line(row, SEMICOLON if table.separator == SEMICOLON else ",")

    refuse = (
        None if rejects is None else lambda row, problem: rejects.add(line_of(row), str(problem))
    )
    try:
        table: Table = Table(
            lines, options, note=note, fix=_encoding_fix(options.spell), refuse=refuse
        )
        if rejects is not None:
            rejects.begin(line_of(table.names))
        if key_column is not None and key_column not in table.names and table.names:
            raise ClientError(
                f"there is no column {key_column!r}; the columns are {', '.join(table.names)}"
            )
        marks = DecimalMarks(
            options.decimal_mark, options.spell, separator=table.separator, is_checked=is_checked
        )
        for fields in table:
            row_key = key if key_column is None else fields[key_column].encode()
            line = (
                b"" if rejects is None else line_of([fields.get(name, "") for name in table.names])
            )
            if key_column is not None and not fields[key_column].strip():
                problem = ClientError(
                    f"line {table.line}: the column {key_column!r} is empty, so the record has no "
                    f"key; {options.spell('rejects')} collects such rows"
                )
                take_or_raise(None if rejects is None else rejects.add, line, problem)
                continue
            yield Record(
                row_key,
                json.dumps(fields, ensure_ascii=False).encode(),
                headers,
                partition,
                line=line,
                row=Row(fields, table.line, marks, key_column),
            )
            # The row was refused, but that is not enough: earlier rows may have been misread.
            if marks.conflict:
                raise ClientError(f"line {table.line}: {marks.conflict}")
        if marks.doubt:
            raise ClientError(marks.doubt)
    except TableProblem as error:
        other = f"; if this is no table, {_verbatim_fix(options.spell)}" if is_assumed else ""
        raise ClientError(f"{error}{other}") from None
    except NotText as error:
        raise ClientError(str(error)) from None


def records_of_json(
    lines: Iterable[bytes],
    *,
    headers: Headers,
    partition: int | None,
    refuse: Refuse | None = None,
    spell: Spelling = as_option,
) -> Iterator[Record]:
    """Yield a record for each JSON document, in the form that `consume --json` prints.

    Raises ClientError, which names the line, unless `refuse` takes it.

    `headers` are added to each record. `partition` replaces the one in the line if it is not None.
    """
    kept = _kept(refuse)
    try:
        for number, line in documents_in(lines):
            try:
                record = record_of_json(line, spell)
            except (ValueError, RecursionError) as error:
                reason = f"line {number} is not a valid record: {_reason(error, spell)}"
                take_or_raise(refuse, line, ClientError(reason))
                continue
            yield record._replace(
                headers=record.headers + headers,
                partition=record.partition if partition is None else partition,
                line=kept(line),
            )
    except NotText as error:
        raise ClientError(str(error)) from None


def record_of_json(line: bytes, spell: Spelling = as_option) -> Record:
    """Parse one record in the form that `consume --json` prints.

        {"key": "k", "value": "v", "headers": [["h", "text"]], "timestamp": 1700000000000}

    Only `value` is required. A key or value is a string or null, and other JSON is sent as JSON.
    `key_base64` and `value_base64` carry bytes. A header's value is a string, null or
    `{"base64": "…"}`. `partition` says where to send the record, and `topic` and `offset` where it
    was read. `key_error` and `value_error` say that a schema could not decode the bytes, so they
    are not encoded either. `decoded` says that the record was read with its schemas.

    Raises ValueError for anything else, so that no part of a line is lost.
    """
    fields = exact_json.loads_strictly(line)
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    unknown = next((name for name in fields if name not in RECORD_FIELDS), None)
    if unknown is not None:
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
    partition = _integer(fields, "partition")
    timestamp_ms = _timestamp(fields)
    if partition is not None and partition < 0:
        raise ValueError("'partition' is negative")
    if timestamp_ms == NOW:
        raise ValueError("librdkafka can't send the timestamp 0")
    return Record(
        _content(fields, "key"),
        _content(fields, "value"),
        _headers(fields.get("headers")),
        ANY_PARTITION if partition is None else partition,
        NOW if timestamp_ms is None else timestamp_ms,
        source=fields["topic"] if isinstance(fields.get("topic"), str) else "",
        as_bytes=tuple(part for part in ("key", "value") if fields.get(f"{part}_error")),
        is_decoded=bool(fields.get("decoded")),
    )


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
    value = exact_json.whole(fields.get(name))
    if value is not None and type(value) is not int:  # A bool is an int too.
        raise ValueError(f"{name!r} is not an integer")
    return value


def _timestamp(fields: Mapping[str, Any]) -> int | None:
    """Return the timestamp in milliseconds.

    A record with an `offset` was read from a topic, so its timestamp is taken as it is.
    """
    value = exact_json.whole(fields.get("timestamp"))
    if not isinstance(value, (str, int)) or "offset" in fields:
        return _integer(fields, "timestamp")
    try:
        return timestamp_of(value)
    except ValueError as error:
        raise ValueError(f"'timestamp' {error}") from None


def _content(fields: Mapping[str, Any], name: str) -> bytes | None:
    """Return the bytes of the key or the value, as `name` says."""
    if name + "_base64" in fields:
        if name in fields:
            raise ValueError(f"it has both {name!r} and '{name}_base64'")
        return _bytes_of_base64(fields[name + "_base64"])
    value = fields.get(name)
    if value is None:
        return None
    return exact_json.text_of(value).encode()


def _headers(given: Any) -> Headers:
    """Parse the headers of a line: an object, or a list of pairs, which may repeat a name."""
    pairs = list(given.items()) if isinstance(given, dict) else given or []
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
