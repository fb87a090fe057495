"""Reads the rows of a view from its target, and makes them comparable with PostgreSQL's."""

from __future__ import annotations

import json
import math
import re
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final, NamedTuple

import pyarrow as pa

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.jobs.query.target_topic import settled
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Scanner
from raftlog.pipelines.tables.typed_records import TYPES_HEADER, types_in

from .cells import UNREADABLE
from .view_answer import Column

# The last digits of a floating-point sum depend on the order of its rows.
DOUBLE_DIGITS: Final = 12
REAL_DIGITS: Final = 6
INTERVAL: Final = re.compile(
    r"P(?:(-?\d+)Y)?(?:(-?\d+)M)?(?:(-?\d+)D)?T?(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?[\d.]+)S)?"
)


class CommittedView(NamedTuple):
    keys: list[bytes]
    rows: list[dict[str, Any]]
    offsets: list[int]
    float_names: set[str]

    def names_for(self, answer: Sequence[Column]) -> list[str]:
        """Return the view's name for each column. The dialects name `count(*)` differently."""
        asked = [column.name for column in answer]
        names = max(map(list, self.rows), key=len, default=asked)
        if len(names) != len(asked):
            raise InvalidArgument(
                f"the view has the columns {', '.join(names)}, but PostgreSQL's answer has "
                f"{', '.join(asked)}; select the view's columns with --query"
            )
        return asked if set(asked) == set(names) else names

    def key_among(self, names: Sequence[str]) -> list[str]:
        """Return the columns that the keys of the records consist of, if the rows have them."""
        if not self.rows:
            return []
        fields = list(_object_in(self.keys[0]))
        if fields and set(fields) <= set(names):
            return fields
        for name in names:
            pairs = zip(self.keys, self.rows, strict=True)
            matches = [
                key.decode(errors="replace").lower() == str(row[name]).lower()
                for key, row in pairs
                if row.get(name) is not None
            ]
            if matches and all(matches):
                return [name]
        return []

    def paired(self, name: str, column: Column) -> tuple[list[Any], list[Any]]:
        """Return the values of the view and of PostgreSQL, without differences of spelling."""
        kind = column.type.kind
        own = [_respelled(row.get(name), kind) for row in self.rows]
        other = [_respelled(value, kind) for value in column.values]
        if name in self.float_names or kind in ("float4", "float8"):
            with suppress(*UNREADABLE):
                return _rounded(own, other, REAL_DIGITS if kind == "float4" else DOUBLE_DIGITS)
        return own, other


def read_view(client: TableClient, target: str) -> CommittedView:
    """Return the last row of each key. Raises ClientError."""
    topic = settled(client, target, Events())
    latest: dict[bytes, tuple[bytes, int, bytes | None]] = {}
    with closing(Scanner(client.session(), topic, Events())) as scanner:
        for raw, _ in scanner.chunks(topic.offsets):
            for record in raw.select(["key", "value", "offset", "headers"]).to_pylist():
                key = record["key"] or b""
                headers = {each["key"]: each["value"] for each in record["headers"] or ()}
                if record["value"] is None:
                    latest.pop(key, None)
                else:
                    latest[key] = record["value"], record["offset"], headers.get(TYPES_HEADER)
    declared = {header for _, _, header in latest.values() if header}
    fields = [field for header in declared for field in types_in(header)]
    return CommittedView(
        keys=list(latest),
        rows=[_object_in(value) for value, _, _ in latest.values()],
        offsets=[offset for _, offset, _ in latest.values()],
        float_names={field.name for field in fields if pa.types.is_floating(field.type)},
    )


def _object_in(data: bytes) -> dict[str, Any]:
    with suppress(*UNREADABLE):
        if isinstance(found := json.loads(data, parse_float=Decimal), dict):
            return found
    return {}


def _respelled(value: Any, kind: str) -> Any:
    with suppress(*UNREADABLE):
        if kind == "bpchar" and isinstance(value, str):
            return value.rstrip(" ")
        if kind == "timestamptz" and (moment := datetime.fromisoformat(value)).tzinfo:
            return moment.astimezone(UTC).isoformat()
        if kind == "interval" and (parts := INTERVAL.fullmatch(value)):
            years, months, days, hours, minutes, seconds = map(Decimal, parts.groups("0"))
            seconds += ((days * 24 + hours) * 60 + minutes) * 60
            return f"P{years * 12 + months}MT{seconds.normalize():f}S"
        if kind in ("json", "jsonb") and value is not None:
            document = json.loads(value, parse_float=Decimal) if isinstance(value, str) else value
            if document is None or isinstance(document, str):  # A row has these without quotes.
                return document
            return json.dumps(document, sort_keys=True, default=float)
    return value


def _rounded(own: list[Any], other: list[Any], digits: int) -> tuple[list[Any], list[Any]]:
    numbers = sorted(filter(math.isfinite, (float(each) for each in other if each is not None)))

    def text_of(value: Any) -> str | None:
        if value is None:
            return None
        number = float(value)
        # Two close numbers could be rounded apart, so both take the same one of PostgreSQL's.
        margin = abs(number) / 10 ** (digits + 1)
        place = bisect_left(numbers, number - margin)
        if math.isfinite(number) and place < len(numbers) and numbers[place] <= number + margin:
            number = numbers[place]
        return f"{number:.{digits}g}"

    return list(map(text_of, own)), list(map(text_of, other))
