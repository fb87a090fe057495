"""The rows that interfaces.py moves, and their files."""

from __future__ import annotations

import csv
import itertools
import json
import random
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow.json
import pyarrow.parquet
from flights_demo import flights

Row = dict[str, object]

CITIES: Final = ("Berlin", "Lagos", "Lima", "Mumbai", "New York", "Osaka", "São Paulo", "Zürich")
WIDE_FIELDS: Final = 100
# The first row of each shape has a greater number, so that a filter finds a lone record.
LIMIT: Final = 900
MADE_TOPIC: Final = "made_"  # Begins the names of the topics in a file for `apply`.


class Shape(NamedTuple):
    """A kind of rows. Longer rows have a `divisor`, so that a run has fewer of them."""

    name: str
    rows: Callable[[], Iterator[Row]]
    key: str
    number: str
    divisor: int


def narrow_rows() -> Iterator[Row]:
    """Yield orders of about 90 bytes."""
    chance = random.Random(1)
    for number in itertools.count():
        yield {
            "id": number,
            "user": f"user-{chance.randrange(100_000)}",
            "city": chance.choice(CITIES),
            "amount": 999 - number * 37 % 1000,
            "price": chance.randrange(10_000) / 100,
            "paid": number % 3 > 0,
        }


def wide_rows() -> Iterator[Row]:
    """Yield orders with 100 more fields, of about 2,000 bytes."""
    chance = random.Random(2)
    names = [f"field_{index}" for index in range(WIDE_FIELDS)]
    for row in narrow_rows():
        for text, number in zip(names[::2], names[1::2], strict=True):
            row[text] = f"{chance.getrandbits(40):x}"
            row[number] = chance.getrandbits(16)
        yield row


def flight_rows() -> Iterator[Row]:
    """Yield the flights of nycflights13, again and again."""
    while True:
        for event in flights.events():
            yield json.loads(event.value)


NARROW: Final = Shape("narrow", narrow_rows, key="city", number="amount", divisor=1)
WIDE: Final = Shape("wide", wide_rows, key="city", number="amount", divisor=40)
FLIGHTS: Final = Shape("flights", flight_rows, key="carrier", number="distance", divisor=8)
TOPICS: Final = NARROW._replace(name="topics", divisor=40_000)  # It counts topics, and not rows.


def write_lines(path: Path, shape: Shape, count: int) -> None:
    """Write each row as a line of JSON. The other files are made from this one."""
    encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode
    with path.open("w", encoding="utf-8") as file:
        file.writelines(encode(row) + "\n" for row in itertools.islice(shape.rows(), count))


def write_records(path: Path, lines: Path) -> None:
    """Write the input of `produce --json-lines`."""
    with lines.open(encoding="utf-8") as source, path.open("w", encoding="utf-8") as file:
        for number, line in enumerate(source):
            file.write(json.dumps({"key": str(number), "value": line[:-1]}) + "\n")


def write_csv(path: Path, lines: Path) -> None:
    with lines.open("rb") as source, path.open("w", encoding="utf-8", newline="") as file:
        first = json.loads(next(source))
        writer = csv.writer(file)
        writer.writerows([first.keys(), first.values()])
        writer.writerows(json.loads(line).values() for line in source)


def write_parquet(path: Path, lines: Path) -> None:
    table = pyarrow.json.read_json(lines)
    # Arrow takes some texts for times, which json.dumps can't write.
    fields = [
        field.with_type(pyarrow.string()) if pyarrow.types.is_timestamp(field.type) else field
        for field in table.schema
    ]
    pyarrow.parquet.write_table(table.cast(pyarrow.schema(fields)), path)


def write_pairs(path: Path, lines: Path) -> None:
    with lines.open("rb") as source, path.open("wb") as file:
        file.writelines(b"%d=%b" % pair for pair in enumerate(source))


def write_schema(path: Path, _lines: Path) -> None:
    """Write the Avro schema of the flights."""
    path.write_text(json.dumps(flights.avro_schema()), encoding="utf-8")


def write_topics(path: Path, topics: Mapping[str, Mapping[str, str]]) -> None:
    """Write a file for `apply`. Each topic has one partition, and these configs."""
    with path.open("w", encoding="utf-8") as file:
        for name, configs in topics.items():
            file.write(f"[topics.{name}]\npartitions = 1\n")
            file.writelines(f'"{config}" = {value}\n' for config, value in configs.items())


# The keys are the suffixes of the files, and their placeholders in the commands of the cases.
CONVERSIONS: Final = {
    "records": write_records,
    "csv": write_csv,
    "parquet": write_parquet,
    "jsonl": Path.hardlink_to,
    "pairs": write_pairs,
    "avsc": write_schema,
}
