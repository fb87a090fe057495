"""Writes records as the lines that `consume` prints: JSON, or the fields of `--format`."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.base.text.decoding import encode_argument
from raftlog.base.text.display import iso_time, printable
from raftlog.clients.connection.errors import InvalidArgument

from .record_types import Consumed

type Format = Callable[[Sequence[Consumed]], bytes]

ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", "0": "\0", "\\": "\\"}


def json_lines(records: Sequence[Consumed]) -> bytes:
    return b"".join(map(json_line, records))


def json_line(record: Consumed) -> bytes:
    """Return a record as one line of JSON, which `record_of_json` reads.

    Bytes that are not UTF-8 are in base64.
    """
    topic, number, offset, time_ms, key, value, headers, _, _, plain, is_decoded = record
    fields: dict[str, Any] = {
        "topic": topic,
        "partition": number,
        "offset": offset,
        "timestamp": time_ms,
    }
    _add_part(fields, "key", key, record.key_problem, plain)
    _add_part(fields, "value", value, record.value_problem, plain)
    if is_decoded:
        fields["decoded"] = True
    if headers:
        fields["headers"] = [[name, _json_content(content)] for name, content in headers]
    return exact_json.dumps(fields) + b"\n"


def _add_part(
    fields: dict[str, Any], name: str, content: bytes | None, problem: str, plain: Sequence[str]
) -> None:
    text = _json_content(content)
    if type(text) is dict:
        fields[f"{name}_base64"] = text["base64"]
    else:
        fields[name] = text
    if problem or name in plain:
        fields[f"{name}_error"] = problem or f"the {name} was not written with a schema registry"


def printable_bytes(content: bytes) -> bytes:
    """Like `printable`, for bytes. Those that are not UTF-8 are written as `\\xff`."""
    return printable(content.decode(errors="backslashreplace")).encode()


def compile_format(
    text: str, *, for_terminal: bool = False, colour: Callable[[bytes], bytes] = bytes
) -> Format:
    r"""Return a function that formats records. Raises InvalidArgument.

    The format has %k for the key, %v value, %J value as indented JSON, %o offset, %p partition, %t
    topic, %T timestamp in ms, %D the same as a date in UTC, %h headers, %% a percent sign, and the
    escapes \n, \t, \r, \0 and \\. `for_terminal` escapes the control characters in records, but not
    those in the format. `colour` adds colours to indented JSON.
    """

    def escaped(texts: Iterable[bytes]) -> Iterable[bytes]:
        return map(printable_bytes, texts) if for_terminal else texts

    # Each function returns one field of all records.
    writers: dict[str, Callable[[Sequence[Consumed]], Iterable[bytes]]] = {
        "k": lambda records: escaped([each.key or b"" for each in records]),
        "v": lambda records: escaped([each.value or b"" for each in records]),
        "J": lambda records: map(
            colour, escaped([indented_json(each.value or b"") for each in records])
        ),
        "o": lambda records: [b"%d" % each.offset for each in records],
        "p": lambda records: [b"%d" % each.partition for each in records],
        "t": lambda records: [each.topic.encode() for each in records],
        "T": lambda records: [
            b"" if each.timestamp_ms is None else b"%d" % each.timestamp_ms for each in records
        ],
        "D": lambda records: [
            b"" if each.timestamp_ms is None else iso_time(each.timestamp_ms).encode()
            for each in records
        ],
        "h": lambda records: escaped([headers_text(each.headers) for each in records]),
    }
    # The fixed texts of a record, with an empty place for a field between each two of them.
    parts = [b""]
    columns = []
    characters = iter(text)
    for character in characters:
        if character not in "%\\":
            parts[-1] += encode_argument(character)
            continue
        following = next(characters, "")
        if character == "\\" and following in ESCAPES and following:
            parts[-1] += ESCAPES[following].encode()
        elif character == "%" and following == "%":
            parts[-1] += b"%"
        elif character == "%" and following in writers and following:
            columns.append((len(parts), writers[following]))
            parts += (b"", b"")
        else:
            raise InvalidArgument(
                f"unknown {character + following!r} in --format; "
                "use %k %v %J %o %p %t %T %D %h %% \\n \\t \\r \\0 \\\\"
            )

    def write(records: Sequence[Consumed]) -> bytes:
        pieces = parts * len(records)
        for place, column in columns:
            pieces[place :: len(parts)] = column(records)
        return b"".join(pieces)

    return write


def indented_json(value: bytes) -> bytes:
    """Return the value indented if it is JSON, and otherwise unchanged."""
    try:
        return exact_json.indented(value)
    except ValueError, RecursionError:
        return value


def headers_text(headers: Sequence[tuple[str, bytes | None]]) -> bytes:
    """Return `name=value,name=value`. A header without a value is only its name."""
    return b",".join(
        name.encode() if value is None else name.encode() + b"=" + value for name, value in headers
    )


def _json_content(content: bytes | None) -> str | dict[str, str] | None:
    """Return a string or None, or `{"base64": "…"}` for bytes that are not UTF-8."""
    if content is None:
        return None
    try:
        return content.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(content).decode()}
