"""How a table is partitioned: by the day of a time, or by the values of a column."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.client.errors import InvalidArgument

from ..columns import TIMESTAMP
from ..formats.types import JSON

DAY: Final = "day"
DAY_OF: Final = re.compile(r"day\((.+)\)")
NAME_BYTES_MAX: Final = 255  # The limit of file systems for the name of a partition's directory.
ESCAPE_BYTES: Final = 3  # A byte of a value may take so many in that name.
BY_VALUE: Final = (types.is_string, types.is_integer, types.is_boolean, types.is_date)
BY_DAY: Final = (types.is_timestamp, types.is_date)


class PartitionField(NamedTuple):
    """A column of the reader. Days are those of UTC."""

    column: str
    is_by_day: bool

    def __str__(self) -> str:
        if not self.is_by_day:
            return f'"{DAY}"' if self.column == DAY else self.column
        return DAY if self.column == TIMESTAMP else f"{DAY}({self.column})"

    @property
    def day_name(self) -> str:
        """The name of the days in the table."""
        return "_day" if self.column == TIMESTAMP else f"_day_of_{self.column}"


def parse_partitions(texts: Iterable[str]) -> tuple[PartitionField, ...]:
    """Parse the values of --partition-by. A column that is named `day` needs double quotes."""
    fields = []
    for text in texts:
        if text == DAY:
            fields.append(PartitionField(TIMESTAMP, is_by_day=True))
        elif day_of := DAY_OF.fullmatch(text):
            fields.append(PartitionField(day_of[1].strip('"'), is_by_day=True))
        else:
            fields.append(PartitionField(text.strip('"'), is_by_day=False))
    return tuple(dict.fromkeys(fields))


def check_partitions(fields: Sequence[PartitionField], schema: pa.Schema) -> None:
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
                f"declare it with --types {name}=timestamp"
            )
        if not field.is_by_day and not any(test(kind) for test in BY_VALUE):
            choices = f"text, integers, booleans and dates, or {DAY}(COLUMN) of a time"
            raise InvalidArgument(
                f"--partition-by {field}: {name} has the type {kind}; partitions need {choices}"
            )


def days_of(times: pa.ChunkedArray) -> pa.ChunkedArray:
    """Arrow would need a database of time zones even for UTC, which Windows lacks."""
    if types.is_timestamp(times.type):
        times = times.cast(pa.timestamp(times.type.unit))
    return times.cast(pa.date32())


def unfit_for_partitions(
    rows: pa.RecordBatch, fields: Sequence[PartitionField], *, null_texts: Sequence[str]
) -> dict[int, str]:
    """Return why rows can't be in any partition, by their index.

    The format would read `null_texts` as null.
    """
    reasons = {}
    for name in (
        field.column for field in fields if rows[field.column].type in (pa.string(), JSON)
    ):
        texts = rows[name].cast(pa.string())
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
