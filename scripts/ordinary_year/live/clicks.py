"""The clicks of a web site, on a clock that runs fast. This module does not import raftlog."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
import time
from collections.abc import Iterator, Mapping
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

TOPIC: Final = "clicks"
PAGES: Final = [f"/page/{number}" for number in range(8)]
MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
GAP_MS_MAX: Final = 1000  # Between two clicks.
FLOW_COUNT: Final = 20
FLOW_PAUSE_S: Final = 0.2
QUIET: Final = {"log_level": 0}  # Nodes are stopped on purpose.


class Click(NamedTuple):
    fields: Mapping[str, Any]
    time_ms: int
    partition: int
    offset: int


class Clicks:
    """`sent` has the acknowledged clicks. `now_ms` begins some days ago, and stays in the past."""

    def __init__(self, settings: Mapping[str, str], random: Random, *, timeout_s: float) -> None:
        self.sent: list[Click] = []
        self.now_ms = int(time.time() * 1000) // DAY_MS * DAY_MS - 3 * DAY_MS
        self.new_fields: dict[str, list[str]] = {}  # Each with the values that it can have.
        self._settings = {**settings, **QUIET}
        self._random = random
        self._timeout_s = timeout_s
        self._ids = itertools.count()
        self._errors: list[KafkaError] = []
        self.restart()

    def restart(self) -> None:
        """A new producer knows new partitions at once."""
        # A batch must fit into the small segments of the event for retention.
        batching = {"enable.idempotence": True, "batch.size": 8000}
        self._producer = Producer({**self._settings, **batching})

    def send(self, count: int) -> None:
        for _ in range(count):
            self.now_ms += self._random.randrange(GAP_MS_MAX)
            self._produce(self.now_ms)
        self._flush()

    def send_at(self, *times_ms: int) -> list[Click]:
        for time_ms in times_ms:
            self._produce(time_ms)
        self._flush()
        return self.sent[-len(times_ms) :]

    def send_bad(self, value: bytes) -> None:
        note = partial(self._note, None, self.now_ms)
        self._producer.produce(TOPIC, value, timestamp=self.now_ms, on_delivery=note)
        self._flush()

    @contextlib.contextmanager
    def flowing(self) -> Iterator[None]:
        """Keep sending during the block."""
        has_ended = threading.Event()

        def keep_sending() -> None:
            while not has_ended.wait(FLOW_PAUSE_S):
                self.send(FLOW_COUNT)

        thread = threading.Thread(target=keep_sending, daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
        self.send(FLOW_COUNT)  # This also raises the errors of the thread.

    def deleted(self) -> list[Click]:
        """Return the clicks that the topic no longer has."""
        with contextlib.closing(Consumer({**self._settings, "group.id": "checker"})) as consumer:
            starts = {
                number: consumer.get_watermark_offsets(
                    TopicPartition(TOPIC, number), self._timeout_s
                )[0]
                for number in {click.partition for click in self.sent}
            }
        return [click for click in self.sent if click.offset < starts[click.partition]]

    def _produce(self, time_ms: int) -> None:
        random = self._random
        fields = {"id": next(self._ids), "page": random.choice(PAGES), "ms": random.randrange(1000)}
        fields |= {name: random.choice(values) for name, values in self.new_fields.items()}
        self._producer.produce(
            TOPIC,
            json.dumps(fields),
            key=f"visitor-{random.randrange(100)}",
            timestamp=time_ms,
            on_delivery=partial(self._note, fields, time_ms),
        )

    def _note(
        self, fields: Mapping[str, Any] | None, time_ms: int, error: KafkaError, message: Message
    ) -> None:
        if error is not None:
            self._errors.append(error)
        elif fields is not None:
            self.sent.append(Click(fields, time_ms, message.partition(), message.offset()))

    def _flush(self) -> None:
        assert self._producer.flush(self._timeout_s) == 0, "the clicks were not delivered"
        assert not self._errors, f"a click was refused: {self._errors[0]}"
