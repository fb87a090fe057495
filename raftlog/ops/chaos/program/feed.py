"""Writes numbered records to the input topic of a program."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.record_file import RecordFile, reading

from ..librdkafka_clients import quiet_settings
from ..roles import PARTITIONS
from ..tuning import IDEMPOTENT_PRODUCERS
from .ledger import Expected

EXAMPLES_MAX: Final = 100  # Each is tried twice before the first fault.
DEFAULT_FIELD: Final = "id"
BURST_S: Final = 1.0  # After a pause, the feed makes up for at most this time.
# A program that is far behind still gets a few records. It may have skipped all earlier ones.
TRICKLE_PAUSE_S: Final = 1.0
# Otherwise a counter of the program, such as the primary key of a table, would pass for the ids.
NUMBER_GAP: Final = 10_000


class Examples:
    """The values of the input. The key of each record is its number, and so is the `field`."""

    def __init__(self, path: Path | None, field: str | None) -> None:
        """Raises ClientError."""
        self._values = [b"{}"] if path is None else _values_in(path)
        self._field = field or (DEFAULT_FIELD if path is None else None)
        for index in range(len(self)):
            try:
                self.value(index, 1)
            except ValueError, RecursionError:
                raise InvalidArgument(
                    f"{path}: example {index + 1} is no JSON object that can have the field "
                    f"{field}; without --id, the examples stay as they are, and the key is the id"
                ) from None

    def __len__(self) -> int:
        return len(self._values)

    def value(self, index: int, number: int) -> bytes:
        if self._field is None:
            return self._values[index]
        return exact_json.dumps(_with(exact_json.loads(self._values[index]), self._field, number))


def _values_in(path: Path) -> list[bytes]:
    with reading(RecordFile(path), note=lambda _: None) as (records, _):
        try:
            values = list(islice(filter(None, (each.value for each in records)), EXAMPLES_MAX))
        except ClientError as error:
            problem = str(error).partition("; ")[0]  # Its advice names options of `produce`.
            raise InvalidArgument(
                f"{path}: {problem}; save the examples in UTF-8, as JSON lines or as CSV whose "
                "rows all have the columns of its heading"
            ) from None
    if not values:
        raise InvalidArgument(f"{path} has no examples; give one value in each line, or a CSV file")
    return values


def _with(document: Any, field: str, number: int) -> dict[str, Any]:
    """Set a field such as `order.id`. It stays a string if it is one. Raises ValueError."""
    if not isinstance(document, dict):
        raise ValueError(field)
    outer, dot, inner = field.partition(".")
    if dot and field not in document:
        return document | {outer: _with(document.get(outer, {}), inner, number)}
    return document | {field: str(number) if isinstance(document.get(field), str) else number}


def first_number_after(ids: Iterable[str | None]) -> int:
    """Return the number of the first record. A database may have these ids from an earlier run."""
    return NUMBER_GAP + 1 + max((int(each) for each in ids if each and each.isdecimal()), default=0)


def partition_of(index: int, *, example_count: int) -> int:
    """Spread the records of each example evenly, because a filter may keep only one example."""
    return sum(divmod(index, example_count)) % PARTITIONS


class Feed:
    """Call `send` often, and `close` at the end."""

    def __init__(
        self,
        servers: str,
        topic: str,
        examples: Examples,
        *,
        first_number: int,
        rate_per_s: float,
        seed: int,
        now_s: Callable[[], float],
    ) -> None:
        from confluent_kafka import Producer

        self._producer = Producer(
            quiet_settings(servers) | dict(IDEMPOTENT_PRODUCERS) | {"enable.idempotence": True}
        )
        self._topic = topic
        self._examples = examples
        self._first_number = first_number
        self._pause_s = 1 / rate_per_s
        self._partitions = random.Random(seed).sample(range(PARTITIONS), PARTITIONS)
        self._now_s = now_s
        self._due_s = time.monotonic()
        self.sent_count = 0
        self.records: list[Expected] = []  # The acknowledged ones.

    def send(self, *, count_max: float) -> None:
        """Write the records that are due, slowly beyond `count_max`, and take acknowledgements."""
        self._due_s = max(self._due_s, time.monotonic() - BURST_S)
        while self._due_s <= time.monotonic():
            number = self._first_number + self.sent_count
            example = self.sent_count % len(self._examples)
            place = partition_of(self.sent_count, example_count=len(self._examples))
            self._producer.produce(
                self._topic,
                key=str(number),
                value=self._examples.value(example, number),
                partition=self._partitions[place],
                on_delivery=partial(self._note, str(number), example),
            )
            self.sent_count += 1
            is_ahead = self.sent_count >= count_max
            self._due_s += max(self._pause_s, TRICKLE_PAUSE_S if is_ahead else 0)
        self._producer.poll(0)

    def _note(self, id_: str, example: int, error: object, sent: Any) -> None:
        if error is None:
            value = sent.value().decode(errors="replace")
            self.records.append(
                Expected(id_, self._now_s(), sent.partition(), sent.offset(), example, value)
            )

    def close(self) -> None:
        self._producer.purge()
        self._producer.flush(0)
