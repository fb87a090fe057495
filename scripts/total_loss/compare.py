"""Compares a restored cluster with what the clients saw.

Each check yields what is wrong. It shares no code with the restore.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

from confluent_kafka import Consumer, KafkaError, TopicPartition

from raftlog import Admin, ClientError
from total_loss.clients import (
    COPIER,
    EVENTS,
    OF_TRANSACTIONS,
    PARTITION_COUNT,
    PRICES,
    READERS,
    TIMEOUT_S,
    TOPICS,
    ask_registry,
    register,
)

type Event = dict[str, Any]
type Partition = tuple[str, int]


def read_all(
    servers: str, partitions: list[Partition], isolation: str
) -> tuple[dict[tuple[str, int, int], tuple[str, str]], dict[Partition, int]]:
    """Return all records, and where the reading of each partition ended.

    The keys and values are given by topic, partition and offset.
    """
    consumer = Consumer(
        {"bootstrap.servers": servers, "group.id": "check", "enable.auto.commit": False}
        | _reading(isolation)
    )
    consumer.assign([TopicPartition(topic, number, 0) for topic, number in partitions])
    records = {}
    ends = {}
    deadline_s = time.monotonic() + TIMEOUT_S
    while len(ends) < len(partitions):
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"{sorted(set(partitions) - ends.keys())} could not be read to the end"
            )
        messages: list[Any] = consumer.consume(10_000, 0.1)
        for message in messages:
            if message.error() is None:
                records[message.topic(), message.partition(), message.offset()] = (
                    message.key().decode(),
                    message.value().decode(),
                )
            elif message.error().code() == KafkaError._PARTITION_EOF:
                ends[message.topic(), message.partition()] = message.offset()
    consumer.close()
    return records, ends


def _reading(isolation: str) -> dict[str, Any]:
    return {
        "isolation.level": isolation,
        "enable.partition.eof": True,
        "fetch.wait.max.ms": 50,
        "auto.offset.reset": "earliest",
    }


class Comparison:
    """All that was acknowledged before `safe_ms` must be there.

    `listed` are the torn transactions in the report of the restore.
    """

    def __init__(
        self,
        history: Iterable[Event],
        listed: list[Event],
        *,
        safe_ms: float,
        servers: str,
        registry_url: str,
    ) -> None:
        self._events: dict[str, list[Event]] = defaultdict(list)
        for event in history:
            self._events[event["kind"]].append(event)
        self._listed = listed
        self._safe_ms = safe_ms
        self._servers = servers
        self._registry_url = registry_url
        partitions = [(topic, number) for topic in TOPICS for number in range(PARTITION_COUNT)]
        self._records, self._ends = read_all(servers, partitions, "read_uncommitted")
        self._visible, self._stable_ends = read_all(servers, OF_TRANSACTIONS, "read_committed")
        self.counts: Counter[str] = Counter()

    def problems(self) -> list[str]:
        return [
            *self._check_records(),
            *self._check_group(),
            *self._check_transactions(),
            *self._check_schemas(),
            *self._check_acls(),
        ]

    def _offsets(self, group: str) -> list[int]:
        consumer = Consumer({"bootstrap.servers": self._servers, "group.id": group})
        found = consumer.committed(
            [TopicPartition(EVENTS, number) for number in range(PARTITION_COUNT)], TIMEOUT_S
        )
        consumer.close()
        return [one.offset for one in found]

    def _check_records(self) -> Iterator[str]:
        last = {(topic, number): offset for topic, number, offset in sorted(self._records)}
        newest = {
            key: offset
            for (topic, _, offset), (key, _) in sorted(self._records.items())
            if topic == PRICES
        }
        for event in self._events["record"]:
            topic, number, offset = event["place"]
            found = self._records.get((topic, number, offset))
            is_compacted = topic == PRICES and newest.get(event["key"], -1) > offset
            self.counts["records restored" if found or is_compacted else "records lost"] += 1
            if found is not None and found != (event["key"], event["value"]):
                yield f"{topic}-{number} has another record at offset {offset}"
            elif (
                found is None
                and not is_compacted
                and (event["ms"] < self._safe_ms or offset < last.get((topic, number), -1))
            ):
                yield (
                    f"{topic}-{number} lacks the record at offset {offset}, "
                    f"acknowledged {self._safe_ms - event['ms']:.0f} ms before the safe time"
                )
        for (topic, number, value), times in Counter(
            (*place[:2], value) for place, (_, value) in self._records.items()
        ).items():
            if times > 1:
                yield f"{topic}-{number} has {value.strip()!r} {times} times"

    def _check_group(self) -> Iterator[str]:
        for number, offset in enumerate(self._offsets(READERS)):
            end = self._ends[EVENTS, number]
            safe = [
                event["offset"]
                for event in self._events["commit"]
                if event["partition"] == number and event["ms"] < self._safe_ms
            ]
            if offset > end or (safe and offset < min(safe[-1], end)):
                yield (
                    f"group {READERS} is at offset {offset} of {EVENTS}-{number}, "
                    f"which ends at {end}; it had safely committed {safe[-1:]}"
                )

    def _check_transactions(self) -> Iterator[str]:
        yield from (
            f"a transaction is open in {one}"
            for one, end in self._stable_ends.items()
            if end != self._ends[one]
        )
        visible = {(topic, number, key) for (topic, number, _), (key, _) in self._visible.items()}
        ended_ms = {event["value"]: event["ms"] for event in self._events["end"]}
        copied_offset = self._offsets(COPIER)[0]
        input_end = self._ends[EVENTS, 0]
        if copied_offset > input_end:
            yield (
                f"group {COPIER} is at offset {copied_offset} of {EVENTS}-0, "
                f"which ends at {input_end}"
            )
        for event in self._events["begin"]:
            name = event["value"]
            end_ms = ended_ms.get(event["value"], float("inf"))
            parts = [(topic, number, name) in visible for topic, number in event["places"]]
            if not event["commits"]:
                self.counts["transactions aborted"] += 1
                yield from [f"the aborted transaction {name!r} is visible"] * any(parts)
                continue
            if end_ms < self._safe_ms and not all(parts):
                yield (
                    f"transaction {name!r} lacks records, "
                    f"although it committed {self._safe_ms - end_ms:.0f} ms before the safe time"
                )
            if event["offset"] is not None and event["offset"] <= input_end:
                parts.append(copied_offset >= event["offset"])
            is_torn = any(parts) and not all(parts)
            if is_torn:
                self.counts["transactions torn"] += 1
            elif all(parts):
                self.counts["transactions whole"] += 1
            else:
                self.counts["transactions absent"] += 1
            own = (one for one in self._listed if one["transactional_id"] in (event["id"], None))
            is_listed = any(
                one["first_ms"] <= end_ms and event["ms"] <= one["last_ms"] for one in own
            )
            self.counts["transactions listed"] += is_listed
            if is_torn and not is_listed:
                yield (
                    f"transaction {name!r} is torn and not listed: "
                    f"{event['places']} and its offset have {parts}"
                )

    def _check_schemas(self) -> Iterator[str]:
        found = {one["subject"]: one["id"] for one in ask_registry(self._registry_url, "/schemas")}
        self.counts["schemas restored"] = len(found)
        yield from (
            f"the registry shows the subject {subject}"
            for subject in found
            if not subject.startswith("subject")
        )
        for event in self._events["schema"]:
            if (
                found.get(event["subject"], None if event["ms"] < self._safe_ms else event["id"])
                != event["id"]
            ):
                yield (
                    f"{event['subject']} has the id {found.get(event['subject'])} and "
                    f"not {event['id']}"
                )
        used = {
            int(value.split()[0])
            for (topic, _, _), (_, value) in self._records.items()
            if topic in (EVENTS, PRICES)
        }
        yield from (
            f"records use the missing schema {schema_id}"
            for schema_id in used - {0, *found.values()}
        )
        if (new_id := register(self._registry_url, "later")) <= max(
            event["id"] for event in self._events["schema"]
        ) + 1:
            yield f"the schema id {new_id} may be used twice"

    def _check_acls(self) -> Iterator[str]:
        with Admin(self._servers, timeout_s=TIMEOUT_S) as admin:
            found = {acl.user for acl in admin.list_acls(topics=EVENTS)}
        self.counts["ACLs restored"] = len(found)
        safe = {event["user"] for event in self._events["acl"] if event["ms"] < self._safe_ms}
        yield from (f"the ACL of {user} is missing" for user in sorted(safe - found))
