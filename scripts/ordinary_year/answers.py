"""Compares what the shop has done with what its customers have asked for.

This module imports neither raftlog nor the shop. It reads the topics with librdkafka.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

type Json = dict[str, Any]

BILLS: Final = "bills"  # The payment service's answers. The other answers are in topics.
TOPICS: Final = ("invoices", "clicks", "invalid-orders", "dlq.billing")
RECORDS_PER_READ_MAX: Final = 10_000


def normalized(value: Json | bytes | None) -> str:
    """Return a string that is the same for equal JSON, however it was written."""
    try:
        return json.dumps(json.loads(value) if isinstance(value, bytes) else value, sort_keys=True)
    except ValueError:
        return repr(value)


class Differences(NamedTuple):
    wrong: list[str]  # Waiting can't put these right.
    missing: list[str]


@dataclass
class Ledger:
    """The answers that the shop owes, by the place where they must appear."""

    owed: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    # The answers to requests that were interrupted. Each may appear once.
    possible: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    def expect(self, place: str, values: Iterable[Json | bytes | None]) -> None:
        self.owed[place].update(map(normalized, values))

    def expect_orders(self, orders: list[Json]) -> None:
        self.expect(BILLS, map(bill_of, orders))
        self.expect("invoices", map(invoice_of, orders))

    def allow(self, other: Ledger) -> None:
        """Accept what the other ledger expects, but do not require it."""
        for place, answers in other.owed.items():
            self.possible[place] += answers

    def expect_dead_letters(self, orders: list[Json]) -> None:
        self.expect("dlq.billing", map(bill_of, orders))

    def expect_malformed(self, values: list[bytes | None]) -> None:
        self.expect("dlq.billing", values)
        self.expect("invalid-orders", values)

    def compare(self, found: Mapping[str, Counter[str]]) -> Differences:
        """Each answer must appear exactly as often as it is owed."""
        differences = Differences([], [])
        for place in sorted({*self.owed, *found}):
            given = found.get(place, Counter())
            if extra := given - self.owed[place] - self.possible[place]:
                differences.wrong.append(f"{place}: {extra.total()} too many, such as {min(extra)}")
            if lack := self.owed[place] - given:
                differences.missing.append(f"{place}: {lack.total()} missing, such as {min(lack)}")
        return differences


def bill_of(order: Json) -> Json:
    known = {name: order[name] for name in ("id", "customer", "cents")}
    return known | {"currency": order.get("currency", "EUR")}


def invoice_of(order: Json) -> Json:
    tax_cents = (order["cents"] + 5) // 6  # A sixth of the price, rounded up.
    return {
        "order": order["id"],
        "customer": order["customer"],
        "net_cents": order["cents"] - tax_cents,
        "tax_cents": tax_cents,
        "currency": order.get("currency", "EUR"),
    }


class TopicReader:
    """Follows the committed records of topics from their start, without joining a group."""

    def __init__(
        self, settings: Mapping[str, str], *, timeout_s: float, topics: Iterable[str] = TOPICS
    ) -> None:
        self.values: dict[str, Counter[str]] = {topic: Counter() for topic in topics}
        self._timeout_s = timeout_s
        self._assigned: set[tuple[str, int]] = set()
        self._ended: set[tuple[str, int]] = set()
        self._consumer = Consumer(
            {
                **settings,
                "group.id": "checker",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "isolation.level": "read_committed",
            }
        )

    def names(self) -> set[str]:
        """Return the names of all topics of the cluster."""
        return set(self._consumer.list_topics(timeout=self._timeout_s).topics)

    def read(self) -> bool:
        """Add what has arrived to `values`. Return True once each partition's end was reached."""
        if {topic for topic, _ in self._assigned} != self.values.keys():
            self._assign_new_partitions()
        for message in self._consumer.consume(RECORDS_PER_READ_MAX, 0.01):
            error = message.error()
            if error is None:
                self.values[message.topic()][normalized(message.value())] += 1
            else:
                assert error.code() == KafkaError._PARTITION_EOF, f"can't read a topic: {error}"
                self._ended.add((message.topic(), message.partition()))
        return self._ended == self._assigned

    def close(self) -> None:
        self._consumer.close()

    def _assign_new_partitions(self) -> None:
        topics = self._consumer.list_topics(timeout=self._timeout_s).topics
        existing = {
            (name, number)
            for name in topics.keys() & self.values
            for number in topics[name].partitions
        }
        for topic, number in existing - self._assigned:
            self._consumer.incremental_assign([TopicPartition(topic, number, OFFSET_BEGINNING)])
        self._assigned |= existing
