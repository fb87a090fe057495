"""Converts a record to the fields of a form, and back.

Fields that are not changed keep their bytes, apart from the spaces in JSON.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Final

import msgspec

from raftlog.client.errors import InvalidArgument
from raftlog.records.text.output_formats import indented_json
from raftlog.records.text.record_types import ANY_PARTITION, Consumed, Record

# The prefix of a header value that can't be shown as one line of text.
BASE64: Final = "base64:"
# The values of the field `layout`, which remembers how the original JSON was formatted.
COMPACT: Final = "compact"
ONE_LINE: Final = "line"
INDENTS: Final = {COMPACT: -1, ONE_LINE: 0}


def fields_of_record(record: Consumed) -> dict[str, str]:
    """The fields for a record like this one.

    JSON in one line is indented, so that people can read it.
    """
    fields = {"headers": "\n".join(line_of_header(name, value) for name, value in record.headers)}
    for name, content in (("key", record.key), ("value", record.value)):
        text = None if content is None or getattr(record, f"{name}_problem") else text_of(content)
        if name == "key" and text is not None and "\n" in text:  # Its field has one line.
            text = None
        if content is None:
            fields[f"no_{name}"] = "on"
        elif text is None:
            fields |= {name: base64.b64encode(content).decode(), f"{name}_base64": "on"}
        else:
            fields[name] = text
    layout = "" if "value_base64" in fields else layout_of(record.value or b"")
    if layout:
        fields |= {"value": indented_json(record.value or b"").decode(), "layout": layout}
    return fields


def record_of_fields(fields: Mapping[str, str]) -> Record:
    """The record that a form describes. Raises InvalidArgument."""
    partition = fields.get("partition", "").strip()
    if partition and not (partition.isdecimal() and len(partition) < 10):
        raise InvalidArgument(f"partition {partition!r} is not a whole number")
    value = content_of(fields, "value")
    if value is not None and fields.get("layout") in INDENTS and "as_typed" not in fields:
        value = laid_out(value, INDENTS[fields["layout"]])
    headers = [
        header_of_line(line) for line in fields.get("headers", "").split("\n") if line.strip()
    ]
    return Record(
        content_of(fields, "key"), value, headers, int(partition) if partition else ANY_PARTITION
    )


def content_of(fields: Mapping[str, str], name: str) -> bytes | None:
    """The key or the value. Raises InvalidArgument."""
    if f"no_{name}" in fields:
        return None
    text = fields.get(name, "")
    return bytes_of(text, f"the {name}") if f"{name}_base64" in fields else text.encode()


def bytes_of(text: str, what: str) -> bytes:
    """Decode base64, ignoring whitespace. Raises InvalidArgument."""
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise InvalidArgument(f"{what} is not base64") from None


def line_of_header(name: str, value: bytes | None) -> str:
    """`name: value`, or only the name of a header without a value."""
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
    """Parse a line that `line_of_header` writes. Raises InvalidArgument."""
    name, separator, value = (part.strip() for part in line.partition(":"))
    if not name or "\0" in name:
        raise InvalidArgument(f"the header {line!r} is not like name: value")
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
    except (ValueError, RecursionError):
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
