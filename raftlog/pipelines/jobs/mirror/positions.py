"""The topic in which a target with new offsets stores the positions for one source cluster.

A "copy" is a pair of a source topic and a target topic. It has a `Claim` under the key
`SOURCE/TARGET`, and a position for each partition under `SOURCE/TARGET/PARTITION`. The values are
JSON, and later releases must be able to read them.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftlog.base.ids import (
    MIRROR_POSITIONS_PREFIX,
    MIRROR_STOP_CONFIG,
    Offset,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.base.state_topics import COMPACTED
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.jobs.runtime.work import Obstacle, PossibleLoss

from .source import Bounds, bounds_in, name_open_transaction, topic_configs
from .target import LastRecord, Position
from .target_topics import create_topic, existing_topics

VERSION: Final = 1
# Each transaction adds positions and a marker. These configs keep the topic quick to read.
CONFIGS: Final = {
    **COMPACTED,
    "segment.bytes": str(4 * 1024 * 1024),
    "delete.retention.ms": "60000",
}
LIMITS: Final = FetchLimits(256 * 1024, 256 * 1024, wait_ms=100)


class TopicIds(NamedTuple):
    """The topic ids of a copy, in hexadecimal. Its positions are valid only for these ids."""

    source_topic_id: str
    target_topic_id: str


class Claim(NamedTuple):
    """The state of a copy. Each mirror that takes it over increments `generation`."""

    ids: TopicIds
    generation: int
    caught_up_ms: int | None
    stop: str = ""  # See losses.py.
    # The stop that a restore has left for all copies, once it no longer applies to this one.
    restore: str = ""


def positions_topic(cluster_id: str) -> TopicName:
    return MIRROR_POSITIONS_PREFIX + re.sub(r"[^A-Za-z0-9._-]", "-", cluster_id)


def encode_claim(claim: Claim) -> bytes:
    fields = claim._asdict()
    return _encode(fields.pop("ids"), **fields)


def encode_position(ids: TopicIds, position: Position) -> bytes:
    last = None if position.last is None else position.last._asdict()
    return _encode(ids, offset=position.offset, last=last)


def _encode(ids: TopicIds, **fields: object) -> bytes:
    document = {"version": VERSION, **ids._asdict(), **fields}
    return json.dumps(document, separators=(",", ":")).encode()


class StoredPositions:
    """The newest committed value of each key, as far as the topic has been read."""

    def __init__(
        self, topic: TopicName, *, on_truncation: Callable[[], None] = lambda: None
    ) -> None:
        """`on_truncation` is called before all is read again, as records may be lost."""
        self.topic = topic
        self._on_truncation = on_truncation
        self.values: dict[bytes, bytes] = {}
        # A restore without one moment leaves a stop in the topic's config, for all copies.
        self.restore = ""
        self._key = TopicPartition(topic, 0)
        self._topic_id: TopicId | None = None
        self._offset: Offset = 0
        self._last: Consumed | None = None  # The last record that was read.

    def claim(self, copy: str) -> Claim | None:
        """Return the claim of a copy, or None. Raises Obstacle if it can't be read."""

        def parse(ids: TopicIds, fields: Any) -> Claim:
            time_ms = None if fields["caught_up_ms"] is None else int(fields["caught_up_ms"])
            stop, restore = (str(fields.get(name, "")) for name in ("stop", "restore"))
            return Claim(ids, int(fields["generation"]), time_ms, stop, restore)

        return self._decode(copy, parse)

    def target_ids(self, source: TopicName) -> set[str]:
        """Return the ids of the targets in all claims of a source topic. Raises like `claim`."""
        keys = (key.decode(errors="replace") for key in self.values)
        claims = (self.claim(key) for key in keys if key.rpartition("/")[0] == source)
        return {claim.ids.target_topic_id for claim in claims if claim is not None}

    def stop_of(self, claim: Claim) -> str:
        """Return the stop that applies to a copy, or an empty string."""
        return claim.stop or ("" if self.restore == claim.restore else self.restore)

    def position(self, copy: str, partition: int, ids: TopicIds) -> Position:
        """Return the stored position, or offset 0. Raises Obstacle if it can't be read."""

        def parse(stored_ids: TopicIds, fields: Any) -> Position | None:
            if stored_ids != ids:
                return None
            if (last := fields["last"]) is not None:
                last = LastRecord(int(last["offset"]), int(last["timestamp_ms"]), last["digest"])
            return Position(int(fields["offset"]), last)

        return self._decode(f"{copy}/{partition}", parse) or Position()

    def _decode[T](self, key: str, parse: Callable[[TopicIds, Any], T]) -> T | None:
        if (value := self.values.get(key.encode())) is None:
            return None
        try:
            fields = json.loads(value)
            if fields["version"] == VERSION:
                return parse(TopicIds(fields["source_topic_id"], fields["target_topic_id"]), fields)
            problem = f"has version {fields['version']}, so it needs a newer release of raftlog"
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            problem = "was not written by a mirror"
        raise Obstacle(f"the record with the key {key} in {self.topic} {problem}")

    def find_topic(self, brokers: Brokers) -> None:
        """Create the topic at first, and later check that it is the same. Raises ClientError."""
        name = self.topic
        found = existing_topics(brokers, [name]).get(name)
        if found is None and self._topic_id is None:
            if error := create_topic(brokers, name, 1, CONFIGS):
                raise error
            found = existing_topics(brokers, [name]).get(name)
        if found is None:
            raise ClientError(f"{name}, which has the mirror's positions, is missing")
        if self._topic_id is None:
            self._topic_id = found.topic_id
        if found.topic_id != self._topic_id:
            raise PossibleLoss(
                f"{name} was deleted and created again, so the mirror's positions are lost. "
                "A new start copies all records again"
            )
        self._read_configs(brokers)

    def _read_configs(self, brokers: Brokers) -> None:
        names = ["cleanup.policy", MIRROR_STOP_CONFIG]
        configs = topic_configs(brokers, [self.topic], names)[self.topic]
        if isinstance(configs, ClientError):
            raise ClientError(f"can't read the configs of {self.topic}: {configs}")
        if configs["cleanup.policy"].value != "compact":
            raise ClientError(
                f"{self.topic} needs cleanup.policy=compact, or it loses the mirror's positions"
            )
        self.restore = configs[MIRROR_STOP_CONFIG].value if MIRROR_STOP_CONFIG in configs else ""

    def read_stable(self, brokers: Brokers) -> bool:
        """Read up to the first open transaction. Return False if one may hide newer values."""
        bounds = self._checked_bounds(brokers)
        self._read(brokers, range(bounds.start, bounds.stable_end))
        return bounds.stable_end == bounds.end

    def read_all(self, brokers: Brokers) -> None:
        """Read to the high watermark. This waits for the open transactions of other mirrors."""
        bounds = self._checked_bounds(brokers)
        self._read(brokers, range(bounds.start, bounds.end))

    def _bounds(self, brokers: Brokers) -> Bounds:
        bounds = bounds_in(brokers, [self._key], retry_s=brokers.retry_s)[self._key]
        if isinstance(bounds, ClientError):
            raise ClientError(f"can't read {self.topic}: {bounds}")
        return bounds

    def _checked_bounds(self, brokers: Brokers) -> Bounds:
        """Return the bounds, and forget all that was read if the topic may have lost records."""
        bounds = self._bounds(brokers)
        if bounds.end < self._offset or not self._has_last(brokers, bounds):
            self._on_truncation()
            self.values = {}
            self._offset = 0
            self._last = None
        return bounds

    def _has_last(self, brokers: Brokers, bounds: Bounds) -> bool:
        """False if the topic may be another log: other mirrors make a truncated one grow again.

        Compaction has the same effect, so this proves no loss.
        """
        if (last := self._last) is None:
            return True
        if last.offset < bounds.start:
            return False
        return next(iter(self._fetch(brokers, last.offset).checked()), None) == last

    def _fetch(self, brokers: Brokers, offset: Offset) -> Batches:
        fetched = fetch_partitions(
            brokers, {self._key: offset}, LIMITS, retry_s=brokers.retry_s, is_committed=True
        )[self._key]
        if isinstance(fetched, ClientError):
            raise ClientError(f"can't read {self.topic}: {fetched}")
        return Batches(self._key, fetched.data, offset, aborted=fetched.aborted)

    def _read(self, brokers: Brokers, offsets: range) -> None:
        """Raises ClientError if the topic shrinks, or nothing arrives within the timeout."""
        key = self._key
        self._offset = max(self._offset, offsets.start)
        progress_s = time.monotonic()
        while self._offset < offsets.stop:
            if time.monotonic() - progress_s > brokers.session.timeout_s:
                raise ClientError(
                    f"can't read the positions in {self.topic} until "
                    f"{name_open_transaction(brokers, key)} has ended or timed out"
                )
            batches = self._fetch(brokers, self._offset)
            for record in batches.checked():
                self._last = record
                if record.value is None:
                    self.values.pop(record.key or b"", None)
                else:
                    self.values[record.key or b""] = record.value
            if batches.offset > self._offset:
                self._offset = batches.offset
                progress_s = time.monotonic()
            elif self._bounds(brokers).end < offsets.stop:
                raise ClientError(f"{self.topic} has lost records while the mirror read it")
