"""Writes records as the lines that `consume` prints: JSON, or the fields of `--format`."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftlog.client.errors import InvalidArgument
from raftlog.text import exact_json
from raftlog.text.decoding import encode_argument
from raftlog.text.display import iso_time, printable

from .record_types import Consumed

ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", "0": "\0", "\\": "\\"}


def json_line(record: Consumed) -> bytes:
    """Return a record as one line of JSON, which `record_of_json` reads.

    Bytes that are not UTF-8 are in base64.
    """
    fields: dict[str, Any] = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp_ms,
    }
    for name, content, problem in (
        ("key", record.key, record.key_problem),
        ("value", record.value, record.value_problem),
    ):
        text = _json_content(content)
        fields |= {f"{name}_base64": text["base64"]} if isinstance(text, dict) else {name: text}
        if problem or name in record.plain:
            fields[f"{name}_error"] = (
                problem or f"the {name} was not written with a schema registry"
            )
    if record.is_decoded:
        fields["decoded"] = True
    if record.headers:
        fields["headers"] = [[name, _json_content(value)] for name, value in record.headers]
    return json.dumps(fields, ensure_ascii=False).encode() + b"\n"


def printable_bytes(content: bytes) -> bytes:
    """Like `printable`, for bytes. Those that are not UTF-8 are written as `\\xff`."""
    return printable(content.decode(errors="backslashreplace")).encode()


def compile_format(
    text: str, *, for_terminal: bool = False, colour: Callable[[bytes], bytes] = bytes
) -> Callable[[Consumed], bytes]:
    r"""Return a function that formats records. Raises InvalidArgument.

    The format has %k for the key, %v value, %J value as indented JSON, %o offset, %p partition, %t
    topic, %T timestamp in ms, %D the same as a date in UTC, %h headers, %% a percent sign, and the
    escapes \n, \t, \r, \0 and \\. `for_terminal` escapes the control characters in records, but not
    those in the format. `colour` adds colours to indented JSON.
    """
    escaped = printable_bytes if for_terminal else bytes
    writers: dict[str, Callable[[Consumed], bytes]] = {
        "k": lambda record: escaped(record.key or b""),
        "v": lambda record: escaped(record.value or b""),
        "J": lambda record: colour(escaped(indented_json(record.value or b""))),
        "o": lambda record: b"%d" % record.offset,
        "p": lambda record: b"%d" % record.partition,
        "t": lambda record: record.topic.encode(),
        "T": lambda record: b"" if record.timestamp_ms is None else b"%d" % record.timestamp_ms,
        "D": lambda record: (
            b"" if record.timestamp_ms is None else iso_time(record.timestamp_ms).encode()
        ),
        "h": lambda record: escaped(headers_text(record.headers)),
    }
    parts: list[bytes | Callable[[Consumed], bytes]] = []
    characters = iter(text)
    for character in characters:
        if character not in "%\\":
            parts.append(encode_argument(character))
            continue
        following = next(characters, "")
        if character == "\\" and following in ESCAPES and following:
            parts.append(ESCAPES[following].encode())
        elif character == "%" and following == "%":
            parts.append(b"%")
        elif character == "%" and following in writers and following:
            parts.append(writers[following])
        else:
            raise InvalidArgument(
                f"unknown {character + following!r} in --format; "
                "use %k %v %J %o %p %t %T %D %h %% \\n \\t \\r \\0 \\\\"
            )
    return lambda record: b"".join(
        part if isinstance(part, bytes) else part(record) for part in parts
    )


def indented_json(value: bytes) -> bytes:
    """Return the value indented if it is JSON, and otherwise unchanged."""
    try:
        return exact_json.indented(value)
    except (ValueError, RecursionError):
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
