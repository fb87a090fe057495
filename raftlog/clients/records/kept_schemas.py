"""Keeps the registries and the schemas of `Admin.produce` between calls.

Schemas are looked up in a thread, because the registry's client knows no deadline. Calls that need
the same schemas share one lookup, and each waits for it only until its own deadline.

A registry writes each change to the topic `_schemas`. So each call asks for the end of that topic,
which is much cheaper than a lookup, and looks up the schemas again if the end has moved.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.extras import needed_for
from raftlog.base.ids import SCHEMAS_TOPIC, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.offsets import LATEST, OffsetAt, list_offsets
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.deadlines import TimeLimit, limited, until
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import LazyRegistry

from .librdkafka_producer.topics import Topic
from .producing import ProduceOptions
from .schemas.registry_access import LOCAL, open_registry
from .text.record_types import Record

if TYPE_CHECKING:
    from .schemas.codec import Schema
    from .schemas.registry import Encode, SchemaRegistry

KEPT_S: Final = 1.0  # A registry at a URL may store its schemas elsewhere.
LOCAL_KEPT_S: Final = 60.0
END_WAIT_S: Final = 1.0
SCHEMAS_LOG: Final = TopicPartition(SCHEMAS_TOPIC, 0)
TOPICS_MAX: Final = 1000
ARGUMENT: Final = "schema="


class _Need(NamedTuple):
    """What a lookup depends on."""

    url: str
    topic: str
    schema: Schema | None
    layout: object  # A topic that was created again may have other schemas.
    schemas_end: int | None


class _Lookup(NamedTuple):
    need: _Need
    started_s: float
    outcome: Future[Encode]

    def serves(self, need: _Need, since_s: float) -> bool:
        """True if this lookup is still running, or has succeeded and is recent enough."""
        if need != self.need:
            return False
        return not self.outcome.done() or (
            self.started_s >= since_s and self.outcome.exception() is None
        )


class KeptSchemas:
    """The registries and schemas of one `Admin` in one process."""

    def __init__(self) -> None:
        self._embedded = LazyRegistry()
        self._registries: dict[str, SchemaRegistry] = {}  # By URL.
        self._lookups: dict[str, _Lookup] = {}  # The latest one of each topic.
        self._leaders: Leaders = {}  # Only that of SCHEMAS_LOG.
        self._may_describe = True  # Brokers log each refusal, so one is enough.

    def __reduce__(self) -> tuple[type[KeptSchemas], tuple[()]]:
        return type(self), ()

    def close(self) -> None:
        self._lookups.clear()
        while self._registries:
            self._registries.popitem()[1].close()
        self._embedded.close()

    def start_embedded(self, session: Session) -> str:
        """Return the URL of the registry `local`. Raises ClientError, RaftlogError."""
        return self._embedded.url(session)

    def encode(
        self,
        records: Iterable[Record],
        brokers: Brokers,
        topic: Topic,
        options: ProduceOptions,
        limit: TimeLimit,
    ) -> Iterator[Record]:
        """Return the records, encoded with their schemas. Raises ClientError, RaftlogError."""

        def find(*, is_newest: bool) -> Encode:
            return limit.run(partial(self.encoder, brokers, topic, options, is_newest=is_newest))

        return _encoded(records, find(is_newest=False), partial(find, is_newest=True))

    def encoder(
        self, brokers: Brokers, topic: Topic, options: ProduceOptions, *, is_newest: bool
    ) -> Encode:
        """Return the function that encodes records. With `is_newest`, ask the registry anyway."""
        with needed_for("a schema registry", extra="registry"):
            from .schemas.registry import schema_in

        schema = None if options.schema is None else schema_in(options.schema, ARGUMENT)
        end = self._schemas_end(brokers)
        need = _Need(str(options.registry), options.topic, schema, topic.layout, end)
        kept_s = LOCAL_KEPT_S if need.url == LOCAL and end is not None else KEPT_S
        return self._encoder(topic.session, need, monotonic_s() - (0 if is_newest else kept_s))

    def _schemas_end(self, brokers: Brokers) -> int | None:
        """Return the end offset of `_schemas`, or None if it is missing, hidden or offline."""
        with suppress(ClientError), until(monotonic_s() + limited(END_WAIT_S)):
            if self._may_describe and not self._leaders:
                (topic,) = brokers.metadata([SCHEMAS_TOPIC]).topics
                self._may_describe = topic.error_code != Code.TOPIC_AUTHORIZATION_FAILED
                self._leaders = {} if topic.error_code else brokers.leaders([SCHEMAS_TOPIC])
            if leaders := self._leaders:
                ends = list_offsets(brokers, {SCHEMAS_LOG: LATEST}, leaders=leaders, retry_s=0)
                if isinstance(end := ends[SCHEMAS_LOG], OffsetAt):
                    return end.offset
        self._leaders = {}
        return None

    def _encoder(self, session: Session, need: _Need, since_s: float) -> Encode:
        lookup = self._lookups.get(need.topic)
        if lookup is None or not lookup.serves(need, since_s):
            if len(self._lookups) > TOPICS_MAX:
                self._lookups.clear()
            # Two threads may rarely both get here, which only repeats the lookup.
            lookup = _Lookup(need, monotonic_s(), Future())
            try:
                self._lookups[need.topic] = lookup
                threading.Thread(target=self._look_up, args=(session, lookup), daemon=True).start()
            except BaseException:  # After Ctrl-C, the lookup may never run.
                self._lookups.pop(need.topic, None)
                raise
        try:
            return lookup.outcome.result(limited(threading.TIMEOUT_MAX))
        except TimeoutError:
            raise Unreachable(f"the schema registry {need.url} does not answer") from None

    def _look_up(self, session: Session, lookup: _Lookup) -> None:
        url, topic, schema, *_ = lookup.need
        try:
            registry = self._registries[url] = self._registries.get(url) or open_registry(
                session, url, start=self.start_embedded
            )
            lookup.outcome.set_result(registry.encoder(topic, schema, argument=ARGUMENT))
        except Exception as error:
            self._registries.pop(url, None)  # The client properties may have a new login by now.
            lookup.outcome.set_exception(error)


def _encoded(
    records: Iterable[Record], encode: Encode, find_newest: Callable[[], Encode]
) -> Iterator[Record]:
    for number, record in enumerate(records, 1):
        try:
            yield encode(record, number)
        except ClientError:
            # The record may be meant for a version that was registered a moment ago.
            encode = find_newest()
            yield encode(record, number)
