"""Reads the saved offsets of a group.

A file has the JSON of `raftlog groups describe --json`, or the CSV that
`kafka-consumer-groups --reset-offsets --export` writes: `topic,partition,offset`, and for several
groups `group,topic,partition,offset`. A file for `rpk group seek --to-file` has spaces or tabs
instead of commas.
"""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable, Iterator
from os import PathLike
from typing import Any, Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import InvalidArgument, file_errors

from .queries.offsets import OFFSET_MAX

FORMS: Final = (
    "give what `raftlog groups describe GROUP --json` prints, or lines like topic,partition,offset"
)
HEADER: Final = ["topic", "partition", "offset"]
PARTITION_MAX: Final = 2**31 - 1
NAMES_SHOWN_MAX: Final = 5


class _Row(NamedTuple):
    group: str | None
    key: TopicPartition
    offset: int | None


def read_offsets(
    path: str | PathLike[str], group: str, *, warn: Callable[[str], object] | None = None
) -> dict[TopicPartition, int | None]:
    """Return the saved offset of each partition. It is None where the group had none.

    `group` chooses among several groups. The offsets of a single group serve for any name, but
    `warn` then gets a line, because the user may have taken the wrong file.

    Raises InvalidArgument, or ClientError if the file can't be read.
    """
    with file_errors(str(path), NotText):
        text = read_text(path)
    try:
        is_json = text.lstrip().startswith(("{", "["))
        rows = list(_json_rows(text) if is_json else _csv_rows(text))
        offsets = _offsets_of(rows, group)
    except ValueError as error:
        raise InvalidArgument(f"{path}: {error}") from None
    if warn is not None and {row.group for row in rows}.isdisjoint((None, group)):
        warn(f"{path} has the offsets of group {rows[0].group}, not those of {group}")
    return offsets


def _offsets_of(rows: list[_Row], group: str) -> dict[TopicPartition, int | None]:
    by_group = grouped((row.group, row) for row in rows)
    if len(by_group) > 1:
        if group not in by_group:
            names = ", ".join(sorted(map(str, by_group))[:NAMES_SHOWN_MAX])
            raise ValueError(f"it has no offsets of group {group}, but those of {names}")
        rows = by_group[group]
    offsets: dict[TopicPartition, int | None] = {}
    for row in rows:
        if offsets.setdefault(row.key, row.offset) != row.offset:
            raise ValueError(f"it has two offsets for {row.key}; keep only one")
    if all(offset is None for offset in offsets.values()):
        raise ValueError(f"it has no offsets; {FORMS}")
    return offsets


def _json_rows(text: str) -> Iterator[_Row]:
    for document in _json_documents(text):
        for described in document if isinstance(document, list) else [document]:
            try:
                for each in described["partitions"]:
                    offset = each["start" if "start" in each else "committed"]
                    yield _row(described.get("group"), each["topic"], each["partition"], offset)
            except KeyError, TypeError:
                raise ValueError(f"its JSON does not describe a group; {FORMS}") from None


def _json_documents(text: str) -> Iterator[Any]:
    """Yield the JSON values that follow each other, on one line each or indented."""
    decoder = json.JSONDecoder()
    position = 0
    while (position := len(text) - len(text[position:].lstrip())) < len(text):
        try:
            document, position = decoder.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"it is not valid JSON: {error}") from None
        yield document


def _csv_rows(text: str) -> Iterator[_Row]:
    reader = csv.reader(io.StringIO(text), skipinitialspace=True)
    width = None
    try:
        for line in reader:
            cells = line[0].split() if len(line) == 1 else [cell.strip() for cell in line]
            if not any(cells):
                continue
            if len(cells) not in ((3, 4) if width is None else (width,)):
                raise ValueError(f"wrong number of cells; {FORMS}")
            is_header = width is None and [cell.lower() for cell in cells[-3:]] == HEADER
            width = len(cells)
            if not is_header:
                *group, topic, partition, offset = cells
                yield _row(group[0] if group else None, topic, _number(partition), _number(offset))
    except (ValueError, csv.Error) as error:
        raise ValueError(f"line {reader.line_num}: {error}") from None


def _number(cell: str) -> int | str:
    return int(cell) if cell.isdecimal() and len(cell) <= len(str(OFFSET_MAX)) else cell


def _row(group: object, topic: object, partition: object, offset: object) -> _Row:
    """Check the values of one partition. Raises ValueError."""
    if not isinstance(topic, str) or not topic:
        raise ValueError(f"{topic!r:.100} is not the name of a topic")
    key = TopicPartition(topic, _within(partition, PARTITION_MAX, "a partition"))
    checked = None if offset is None else _within(offset, OFFSET_MAX, "an offset")
    return _Row(None if group is None else str(group), key, checked)


def _within(value: object, maximum: int, what: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        raise ValueError(f"{value!r:.100} is not {what}, which is a whole number from 0")
    return value
