"""Reads the definitions of captured tables, for sinks and queries. This needs no psycopg."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Sequence
from typing import Final

from raftlog.base.ids import (
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_ORIGIN_CONFIG,
    MIRROR_SOURCE_CONFIG,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.offsets import bounds_of, required_offsets
from raftlog.clients.connection.brokers import Brokers, Leaders, leaders_or_errors
from raftlog.clients.connection.errors import NotAuthorized, NotFound
from raftlog.clients.connection.lookups import LATEST
from raftlog.clients.records.batch_fetcher.ranges import records_in
from raftlog.clients.records.identity import (
    Origin,
    identity_in,
    identity_of,
    mirror_configs,
    moves_in,
)

from .checkpoints import (
    Checkpoint,
    Heartbeat,
    TableProgress,
    checkpoint_key,
    decode_progress,
    heartbeat_key,
)
from .definitions import Definition, decode_definition, places_of

# A commit reaches its partitions one by one. A killed capture leaves its transaction open.
COMMIT_WAIT_S_MAX: Final = 2.0
POLL_S: Final = 0.02


class DefinitionReader:
    """Follows the definitions of any number of topics. Each call reads only the new records."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._lock = threading.Lock()  # The sinks of a pattern share one reader.
        self._logs: dict[TopicName, _Log] = {}

    def of(self, topic: TopicName, *, age_s_max: float = 0.0) -> Definition | None:
        """Return the definition of the table in a topic. Raises ClientError.

        Return None if no capture describes the topic, or if the user may not read its definition.
        It is at least as new as the events that were fetched before the call, except in a mirror's
        copy. With `age_s_max`, it may be that much older, and many topics share one request.
        """
        with self._lock:
            return self._find(topic, age_s_max)

    def progress_of(self, topics: Sequence[TopicName]) -> dict[TopicName, TableProgress]:
        """Return how far the captures of these topics have come. Raises ClientError.

        The topics of one capture get the same checkpoint. Those without a definition are left out.
        """
        with self._lock:
            names = {name for topic in topics for name, _ in places_of(topic)}
            for name in names & self._logs.keys():
                self._logs[name].read()
            return {
                topic: self._progress_of(topic, definition.capture)
                for topic in topics
                if (definition := self._find(topic, math.inf))
            }

    def _progress_of(self, topic: TopicName, capture: str) -> TableProgress:
        places = ((self._logs[name].values, key) for name, key in places_of(topic))
        values, key = next((values, key) for values, key in places if values.get(key))
        checkpoint = decode_progress(capture, values.get(checkpoint_key(capture)), Checkpoint)
        heartbeat = decode_progress(capture, values.get(heartbeat_key(capture)), Heartbeat)
        offsets = None if checkpoint is None else checkpoint.offsets.get(key.decode(), {})
        return TableProgress(offsets, heartbeat)

    def is_denied(self, topic: TopicName) -> bool:
        """True if the user was not allowed to read where `of` has last looked for this topic."""
        logs = (self._logs.get(name) for name, _ in places_of(topic))
        return any(log is not None and log.is_denied for log in logs)

    def _find(self, topic: TopicName, age_s_max: float) -> Definition | None:
        for name, key in places_of(topic):
            if name not in self._logs:
                self._logs[name] = _Log(self._brokers, name)
            log = self._logs[name]
            if monotonic_s() - log.read_s >= age_s_max:
                log.read()
            if value := log.values.get(key):
                if key not in log.decoded:
                    definition = decode_definition(topic, value)
                    log.decoded[key] = definition if self._describes(definition, topic) else None
                return log.decoded[key]
        return None

    def _describes(self, definition: Definition, topic: TopicName) -> bool:
        """False if the topic was created again, or is a copy with other offsets."""
        identity = identity_of(self._brokers, topic)
        if identity is None:
            return False
        described = Origin(definition.cluster_id, topic, definition.topic_id)
        if identity.is_same(described):
            return True
        configs = mirror_configs(self._brokers, topic)
        if any(move.origin.is_same(described) for move in moves_in(configs)):
            return True
        if configs.get(MIRROR_ORIGIN_CONFIG) or identity.cluster_id == definition.cluster_id:
            return False
        # An earlier release has stored no moves, so any mirror topic counts, also a promoted one.
        was_mirror = int(configs.get(MIRROR_CAUGHT_UP_CONFIG) or -1) >= 0
        return was_mirror or bool(configs.get(MIRROR_SOURCE_CONFIG))


class _Log:
    """The last committed value of each key in one topic of definitions."""

    def __init__(self, brokers: Brokers, topic: TopicName) -> None:
        self.values: dict[bytes, bytes | None] = {}
        self.decoded: dict[bytes, Definition | None] = {}  # An entry ends with its value.
        self.read_s = -math.inf
        self.is_denied = False
        self._brokers = brokers
        self._key = TopicPartition(topic, 0)
        self._identity: Origin | None = None
        self._offset: Offset = 0
        self._awaited_end: Offset = 0

    def read(self) -> None:
        started_s = monotonic_s()
        try:
            self._read_new_records()
            self.is_denied = False
        except (NotAuthorized, NotFound) as error:
            self._forget(None)
            self.is_denied = isinstance(error, NotAuthorized)
        self.read_s = started_s

    def _read_new_records(self) -> None:
        # Each step of a view comes here, so the requests for offsets share this response.
        metadata = self._brokers.retry(lambda: self._brokers.metadata([self._key.topic]))
        identity = identity_in(metadata, self._key.topic)
        if identity != self._identity:
            self._forget(identity)
        if identity is None:
            return
        leaders = leaders_or_errors(metadata)
        ends = required_offsets(self._brokers, [self._key], LATEST, leaders, is_committed=False)
        end = ends[self._key]
        if end == self._offset:
            return
        if end < self._offset:  # The cluster was restored.
            self._forget(identity)
        committed = self._committed_offsets(end, leaders)
        unread = range(max(self._offset, committed.start), committed.stop)
        for record in records_in(self._brokers, self._key, unread):
            self.values[record.key or b""] = record.value
            self.decoded.pop(record.key or b"", None)
        self._offset = committed.stop

    def _committed_offsets(self, end: Offset, leaders: Leaders) -> range:
        """Wait for the transactions before `end`, but only once for each."""
        wait_s = 0.0 if end == self._awaited_end else COMMIT_WAIT_S_MAX
        self._awaited_end = end
        deadline_s = monotonic_s() + wait_s
        while True:
            bounds = bounds_of(self._brokers, [self._key], is_committed=True, leaders=leaders)
            offsets = range(*bounds[self._key])
            if offsets.stop >= end or monotonic_s() >= deadline_s:
                return offsets
            time.sleep(POLL_S)

    def _forget(self, identity: Origin | None) -> None:
        self.values = {}
        self.decoded = {}
        self._identity = identity
        self._offset = self._awaited_end = 0
