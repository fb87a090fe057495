"""How a table is partitioned: by the day of a time, or by the values of a column."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument

from .columns import TIMESTAMP
from .formats.types import JSON

DAY: Final = "day"
DAY_OF: Final = re.compile(r"day\((?P<column>.+)\)")
NAME_BYTES_MAX: Final = 255  # The limit of file systems for the name of a partition's directory.
# One byte of a value takes up to three bytes in that name, as %XX.
ESCAPE_BYTES: Final = 3
BY_VALUE: Final = (types.is_string, types.is_integer, types.is_boolean, types.is_date)
BY_DAY: Final = (types.is_timestamp, types.is_date)


class PartitionField(NamedTuple):
    """A column that partitions the table, by the reader's name for it. Days are in UTC."""

    column: str
    is_by_day: bool

    def __str__(self) -> str:
        if not self.is_by_day:
            return f'"{DAY}"' if self.column == DAY else self.column
        return DAY if self.column == TIMESTAMP else f"{DAY}({self.column})"

    @property
    def day_name(self) -> str:
        """The name of the partition field or column that has the days."""
        return "_day" if self.column == TIMESTAMP else f"_day_of_{self.column}"


def parse_partitions(texts: Iterable[str]) -> tuple[PartitionField, ...]:
    """Parse the values of --partition-by. A column that is named `day` needs double quotes."""
    fields = []
    for text in texts:
        if text == DAY:
            fields.append(PartitionField(TIMESTAMP, is_by_day=True))
        elif day_of := DAY_OF.fullmatch(text):
            fields.append(PartitionField(day_of["column"].strip('"'), is_by_day=True))
        else:
            fields.append(PartitionField(text.strip('"'), is_by_day=False))
    return tuple(dict.fromkeys(fields))


def check_partitions(
    fields: Sequence[PartitionField], schema: pa.Schema, option: Callable[[str], str]
) -> None:
    """Raise InvalidArgument unless a table with these columns can have these partitions."""
    for field in fields:
        name = field.column
        if name not in schema.names:
            problem = f"there is no column {name}; the columns are {', '.join(schema.names)}"
            advice = (
                "Repeat the option for each column" if "," in name else "--types can declare others"
            )
            raise InvalidArgument(f"--partition-by {field}: {problem}. {advice}")
        kind = schema.field(name).type
        if field.is_by_day and not any(test(kind) for test in BY_DAY):
            raise InvalidArgument(
                f"--partition-by {field}: {name} has the type {kind}; "
                f"declare it with {option(f'{name}=timestamp')}"
            )
        if not field.is_by_day and not any(test(kind) for test in BY_VALUE):
            choices = f"text, integers, booleans and dates, or {DAY}(COLUMN) of a time"
            raise InvalidArgument(
                f"--partition-by {field}: {name} has the type {kind}; partitions need {choices}"
            )


def days_of(times: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return the UTC date of each time."""
    if types.is_timestamp(times.type):
        # Drop the zone. Arrow needs a time zone database even for UTC, and Windows has none.
        times = times.cast(pa.timestamp(times.type.unit))
    return times.cast(pa.date32())


def unfit_for_partitions(
    rows: pa.RecordBatch, fields: Sequence[PartitionField], *, null_texts: Sequence[str]
) -> dict[int, str]:
    """Return why rows can't be in any partition, by their index.

    `null_texts` are the strings that the table's format would read back as null.
    """
    reasons = {}
    for field in fields:
        name = field.column
        if rows[name].type not in (pa.string(), JSON):
            continue
        texts = rows[name].cast(pa.string())
        # The directory of a partition is named COLUMN=VALUE.
        room = NAME_BYTES_MAX - len(quote(name)) - 1
        is_long = pc.greater(pc.binary_length(texts), room // ESCAPE_BYTES)
        is_odd = pc.or_(is_long, pc.is_in(texts, pa.array(null_texts, pa.string())))
        for row in np.flatnonzero(is_odd.fill_null(False)).tolist():
            text = texts[row].as_py()
            if text in null_texts:
                reasons[row] = (
                    f"the table is partitioned by {name}, where it would read {text!r} as null"
                )
            elif len(quote(text, safe="")) > room:
                reasons[row] = (
                    f"the table is partitioned by {name}, "
                    "and the value is too long for the name of a directory"
                )
    return reasons
