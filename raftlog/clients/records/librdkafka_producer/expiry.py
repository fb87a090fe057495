"""Finds records that are already older than their topic's retention.

A broker acknowledges such records, and its next retention check may delete them. `ExpiryCheck`
refuses them in an import. `ExpiryWatch` warns the writers that must not stop, such as jobs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.base.text.display import duration_text, iso_time
from raftlog.base.text.shell import shell_command
from raftlog.base.text.spelling import Spelling
from raftlog.clients.admin.queries.configs import BROKER, TOPIC, Resource, config_values
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.clients.connection.session import Session
from raftlog.clients.records.text.input_formats import take_or_raise
from raftlog.clients.records.text.record_types import NOW, Chunk, Part, Record, parts_of, records_in
from raftlog.clients.records.text.rejects import RefusedLines

from .file_check import place_of

EXPIRY_CONFIGS: Final = ("cleanup.policy", "retention.ms", "message.timestamp.type")
# The settings of a broker that a new topic inherits, with their units in milliseconds. The first
# one that is set counts.
INHERITED_TIMES: Final = {
    "retention.ms": {
        "log.retention.ms": 1,
        "log.retention.minutes": 60_000,
        "log.retention.hours": 3_600_000,
    },
    "segment.ms": {"log.roll.ms": 1, "log.roll.hours": 3_600_000},
}
FRESH_MS: Final = 5000  # Younger records cause no request.
INTERVAL_S: Final = 60.0
JOB_INTERVAL_S: Final = 3600.0
REQUEST_S_MAX: Final = 3.0
# The times from 2001 to 2286 in seconds. As milliseconds, they are in 1970.
LIKELY_SECONDS: Final = range(10**9, 10**10)


@dataclass
class _Topic:
    retention_ms: float  # Infinite if time deletes no new record.
    until_s: float  # When to read the configs again.
    has_warned: bool = False


class ExpiryWatch:
    """Checks timestamps. In each interval, a topic gets at most one look-up and one warning."""

    def __init__(self, interval_s: float = INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._topics: dict[str, _Topic] = {}

    def warning(
        self, topic: str, timestamp_ms: int, configs_of: Callable[[str], Mapping[str, str]]
    ) -> str | None:
        """Return the warning that is due for a record with this timestamp, or None."""
        age_ms = wall_ms() - timestamp_ms
        if timestamp_ms <= 0 or age_ms < FRESH_MS:
            return None
        known = self._topics.get(topic)
        if known is None or monotonic_s() >= known.until_s:
            known = _Topic(_retention_ms(configs_of(topic)), monotonic_s() + self._interval_s)
            self._topics[topic] = known
        if known.has_warned or age_ms <= known.retention_ms:
            return None
        known.has_warned = True
        return _warning(topic, timestamp_ms, known.retention_ms)


class _Retention(NamedTuple):
    """How long a topic keeps records, or would keep them if it were created."""

    exists: bool
    retention_ms: float = math.inf
    segment_ms: int = 0


class ExpiryCheck:
    """Keeps records that have already expired out of an import.

    A topic deletes whole segments, so it has records that are up to `segment.ms` past its
    retention. A copy may have such records, unless its original is known to keep them longer.
    """

    def __init__(
        self, session: Session, topic: str, spell: Spelling, *, has_timestamp_field: bool = False
    ) -> None:
        self._session = session
        self._topic = topic
        self._spell = spell
        self._has_timestamp_field = has_timestamp_field
        # The time is fixed, so that both readings of a file accept the same records.
        self._now_ms = wall_ms()
        self._originals: dict[str, _Retention] = {}

    def unexpired(
        self, records: Iterable[Record], rejects: RefusedLines | None, *, is_copy: bool = False
    ) -> Iterator[Record]:
        """Return the records. An expired one raises ClientError, unless `rejects` takes it.

        `is_copy` means that the records were read from a topic, even if they do not name it.
        """
        return records_in(self._unexpired(parts_of(records), rejects, is_copy=is_copy))

    def _unexpired(
        self, parts: Iterator[Part], rejects: RefusedLines | None, *, is_copy: bool
    ) -> Iterator[Part]:
        count = 0
        for part in parts:
            first, length = (part.first, len(part.values)) if isinstance(part, Chunk) else (part, 1)
            if first.timestamp_ms > NOW and self._has_expired(first, is_copy=is_copy):
                for number, record in enumerate(records_in([part]), count + 1):
                    problem = ClientError(f"{place_of(record, number)}: {self._reason(record)}")
                    take_or_raise(None if rejects is None else rejects.add, record.line, problem)
            else:
                yield part
            count += length

    @cached_property
    def _target(self) -> _Retention:
        return _retention_of(self._session, self._topic)

    def _has_expired(self, record: Record, *, is_copy: bool) -> bool:
        age_ms = self._now_ms - record.timestamp_ms
        if age_ms < FRESH_MS or age_ms <= self._target.retention_ms:
            return False
        if self._has_timestamp_field or not (is_copy or record.source):
            return True
        if record.source and record.source != self._topic:
            if record.source not in self._originals:
                self._originals[record.source] = _retention_of(self._session, record.source)
            original = self._originals[record.source]
            if original.exists:
                return age_ms <= original.retention_ms
        return age_ms > self._target.retention_ms + self._target.segment_ms

    def _reason(self, record: Record) -> str:
        verb = "alter" if self._target.exists else "create"
        fix = shell_command("raftlog", "topics", verb, "-c", "retention.ms=-1", names=[self._topic])
        times = self._spell("timestamp_field") if self._has_timestamp_field else "the timestamps"
        return (
            f"its time {_time_text(record.timestamp_ms)} is older than the retention of "
            f"{self._topic}, {duration_text(self._target.retention_ms / 1000)}, so it may be "
            f"deleted within minutes; raise the retention with `{fix}`, or leave out {times}"
        )


def _retention_of(session: Session, topic: str) -> _Retention:
    """Ask the cluster. If the user may not read the settings, the retention has no limit."""
    exists = False
    with suppress(ClientError), Brokers(session) as brokers:
        try:
            configs = config_values(
                brokers, Resource(TOPIC, topic), (*EXPIRY_CONFIGS, "segment.ms")
            )
            exists = True
        except NotFound:
            configs = _inherited_configs(brokers)
        return _Retention(exists, _retention_ms(configs), int(configs.get("segment.ms") or 0))
    return _Retention(exists)


def _inherited_configs(brokers: Brokers) -> dict[str, str]:
    """Return the settings about expiry that a new topic gets. Raises ClientError."""
    names = {f"log.{name}" for name in EXPIRY_CONFIGS}.union(*INHERITED_TIMES.values())
    found = config_values(brokers, Resource(BROKER, str(brokers.node_ids()[0])), sorted(names))
    configs = {name: found.get(f"log.{name}") or "" for name in EXPIRY_CONFIGS}
    for name, units in INHERITED_TIMES.items():
        times = (int(found[each]) * unit for each, unit in units.items() if found.get(each))
        configs[name] = str(next(times, -1))
    return configs


def expiry_configs(session: Session, topic: str) -> Mapping[str, str]:
    """Ask the cluster briefly. The result is empty if it fails, or the user may only write."""
    deadline_s = monotonic_s() + limited(REQUEST_S_MAX)
    with suppress(ClientError), until(deadline_s), Brokers(session) as brokers:
        return config_values(brokers, Resource(TOPIC, topic), EXPIRY_CONFIGS)
    return {}


def _retention_ms(configs: Mapping[str, str]) -> float:
    retention_ms = int(configs.get("retention.ms") or -1)
    deletes = retention_ms >= 0 and "delete" in configs.get("cleanup.policy", "")
    keeps_timestamps = configs.get("message.timestamp.type") != "LogAppendTime"
    return retention_ms if deletes and keeps_timestamps else math.inf


def _time_text(timestamp_ms: int) -> str:
    hint = " (seconds instead of milliseconds?)" if timestamp_ms in LIKELY_SECONDS else ""
    return f"{iso_time(timestamp_ms)}{hint}"


def _warning(topic: str, timestamp_ms: int, retention_ms: float) -> str:
    command = shell_command("raftlog", "topics", "alter", "-c", "retention.ms=-1", names=[topic])
    return (
        f"records for {topic} have already expired: one has the time {_time_text(timestamp_ms)}, "
        f"and the topic's retention is {duration_text(retention_ms / 1000)}. "
        f"They may be deleted within minutes. To keep them, run `{command}`"
    )
