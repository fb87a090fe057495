"""Converts a record to the fields of a form, and back.

A key, value or header that the user does not change keeps its bytes.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.text.output_formats import indented_json
from raftlog.clients.records.text.record_types import ANY_PARTITION, Consumed, Record

# The prefix of a header value that can't be shown as one line of text.
BASE64: Final = "base64:"
# The values of the field `layout`, which remembers how the original JSON was formatted.
COMPACT: Final = "compact"
ONE_LINE: Final = "line"
INDENTS: Final = {COMPACT: -1, ONE_LINE: 0}
# A header whose name is a JSON string: the name, the separator and the value.
QUOTED_HEADER: Final = re.compile(r'\s*("(?:[^"\\]|\\.)*")\s*(?:([:=])(.*))?')
BARE_HEADER: Final = re.compile(r"([^:=]*)(?:([:=])(.*))?", re.DOTALL)
# The fields that together describe the value.
VALUE_FIELDS: Final = ("value", "value_base64", "no_value", "as_typed")


def fields_of_record(record: Consumed) -> dict[str, str]:
    """The fields for a record like this one.

    JSON in one line is indented, so that people can read it.
    """
    fields = {"headers": "\n".join(line_of_header(name, value) for name, value in record.headers)}
    for name, content in (("key", record.key), ("value", record.value)):
        text = None if content is None or getattr(record, f"{name}_problem") else text_of(content)
        if name == "key" and text is not None and "\n" in text:  # Its field has one line.
            text = None
        if text is not None:
            fields[name] = text
        elif content is not None:
            fields |= {name: base64.b64encode(content).decode(), f"{name}_base64": "on"}
    if record.key == b"":
        fields["empty_key"] = "on"
    if record.value is None:
        fields["no_value"] = "on"
    layout = "" if "value_base64" in fields else layout_of(record.value or b"")
    if layout:
        fields |= {"value": indented_json(record.value or b"").decode(), "layout": layout}
    return fields


def record_of_fields(fields: Mapping[str, str], original: Consumed | None = None) -> Record:
    """The record that a form describes. Raises InvalidArgument.

    `original` is the record from which the form was filled in.
    """
    partition = fields.get("partition", "").strip()
    if partition and not (partition.isdecimal() and len(partition) < 10):
        raise InvalidArgument(f"partition {partition!r} is not a whole number")
    headers = [
        header_of_line(line) for line in fields.get("headers", "").split("\n") if line.strip()
    ]
    return Record(
        key_of(fields),
        value_of(fields, original),
        headers,
        int(partition) if partition else ANY_PARTITION,
    )


def key_of(fields: Mapping[str, str]) -> bytes | None:
    """Return the key, or None if none is typed. Raises InvalidArgument."""
    key = content_of(fields, "key")
    if "empty_key" not in fields:
        return key or None
    if key:
        raise InvalidArgument('a key is typed, but "an empty key" is ticked; clear one of them')
    return b""


def value_of(fields: Mapping[str, str], original: Consumed | None) -> bytes | None:
    """Return the value, or None for a tombstone. Raises InvalidArgument."""
    shown = {} if original is None else fields_of_record(original)
    changed = {name for name in VALUE_FIELDS if fields.get(name, "") != shown.get(name, "")}
    if original is not None and not changed:
        return original.value
    if "no_value" in fields:
        if fields.get("value") and "value" in changed:
            raise InvalidArgument('a value is typed, but "no value" is ticked; clear one of them')
        return None
    value = content_of(fields, "value")
    if fields.get("layout") in INDENTS and fields.keys().isdisjoint(("as_typed", "value_base64")):
        return laid_out(value, INDENTS[fields["layout"]])
    return value


def content_of(fields: Mapping[str, str], name: str) -> bytes:
    """The bytes that are typed as the key or the value. Raises InvalidArgument."""
    text = fields.get(name, "")
    return bytes_of(text, f"the {name}") if f"{name}_base64" in fields else text.encode()


def bytes_of(text: str, what: str) -> bytes:
    """Decode base64, ignoring whitespace. Raises InvalidArgument."""
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise InvalidArgument(f"{what} is not base64") from None


def line_of_header(name: str, value: bytes | None) -> str:
    """`name: value`, or only the name of a header without a value.

    A name that would be read in another way is written as a JSON string.
    """
    if not name or name != name.strip() or not name.isprintable() or set(name) & set(':="'):
        name = json.dumps(name, ensure_ascii=not name.isprintable())
    if value is None:
        return name
    text = text_of(value)
    is_plain = (
        text is not None
        and text == text.strip()
        and "\n" not in text
        and not text.startswith(BASE64)
    )
    return f"{name}: {text if is_plain else BASE64 + base64.b64encode(value).decode()}"


def header_of_line(line: str) -> tuple[str, bytes | None]:
    """Parse a line that `line_of_header` writes, or `name=value`. Raises InvalidArgument."""
    problem = InvalidArgument(f'the header {line!r} is not like name: value, or "na:me": value')
    if quoted := QUOTED_HEADER.fullmatch(line):
        try:
            name = json.loads(quoted[1])
        except ValueError:
            raise problem from None
        separator, value = quoted[2], (quoted[3] or "").strip()
    else:
        bare = BARE_HEADER.fullmatch(line)
        assert bare is not None  # The pattern matches any text.
        name, separator, value = (part.strip() for part in bare.groups(default=""))
        if not name or name.startswith('"'):
            raise problem
    if not separator:
        return name, None
    if value.startswith(BASE64):
        return name, bytes_of(value.removeprefix(BASE64), f"the header {name}")
    return name, value.encode()


def text_of(content: bytes) -> str | None:
    """Return the content as text, or None if a form would not preserve it.

    A form preserves only UTF-8 without carriage returns and null characters.
    """
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return None
    return None if "\r" in text or "\0" in text else text


def layout_of(value: bytes) -> str:
    """Return the layout of a JSON object or list on one line, or "" for any other value."""
    if value[:1] not in (b"{", b"[") or b"\n" in value:
        return ""
    try:
        return COMPACT if msgspec.json.format(value, indent=-1) == value else ONE_LINE
    except ValueError, RecursionError:
        return ""


def laid_out(value: bytes, indent: int) -> bytes:
    """Format JSON like the original record. Raises InvalidArgument if it is not JSON."""
    try:
        # Parse it with `json` first, because its errors give the line and the column.
        json.loads(value)
        return msgspec.json.format(value, indent=indent)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"the value is not JSON any more: {error}; change it, or send it exactly as typed"
        ) from None
