"""Keeps the registries and the schemas of `Admin.produce` between calls.

Schemas are looked up in a thread, because the registry's client knows no deadline. Calls that need
the same schemas share one lookup, and each waits for it only until its own deadline.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.client.deadlines import TimeLimit, limited
from raftlog.client.errors import ClientError, Unreachable
from raftlog.client.session import Session
from raftlog.extras import needed_for
from raftlog.registry.embedded import EmbeddedRegistry
from raftlog.system.clocks import monotonic_s

from .producing import ProduceOptions
from .schemas.registry_access import open_registry
from .text.lines import Record

if TYPE_CHECKING:
    from .schemas.codec import Schema
    from .schemas.registry import Encode, SchemaRegistry

# A lookup costs as much CPU as five calls. It is repeated after both minimums, or at the maximum.
KEPT_CALLS_MIN: Final = 10
KEPT_S_MIN: Final = 1.0
KEPT_S_MAX: Final = 60.0
TOPICS_MAX: Final = 1000
ARGUMENT: Final = "schema="


class _Need(NamedTuple):
    """What a lookup depends on."""

    url: str
    topic: str
    schema: Schema | None
    layout: object  # A topic that was created again may have other schemas.


@dataclass
class _Lookup:
    need: _Need
    started_s: float
    outcome: Future[Encode]
    call_count: int = 0

    def serves(self, need: _Need, since_s: float) -> bool:
        """True if this lookup is still running, or has succeeded and is recent enough."""
        if need != self.need:
            return False
        is_due = self.call_count >= KEPT_CALLS_MIN and monotonic_s() - self.started_s >= KEPT_S_MIN
        return not self.outcome.done() or (
            self.started_s >= since_s and not is_due and self.outcome.exception() is None
        )


class KeptSchemas:
    """The registries and schemas of one `Admin` in one process."""

    def __init__(self) -> None:
        self._embedded: EmbeddedRegistry | None = None
        self._embedded_lock = threading.Lock()
        self._registries: dict[str, SchemaRegistry] = {}  # By URL.
        self._lookups: dict[str, _Lookup] = {}  # The latest one of each topic.
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[type[KeptSchemas], tuple[()]]:
        return type(self), ()

    def close(self) -> None:
        self._lookups.clear()
        while self._registries:
            self._registries.popitem()[1].close()
        with self._embedded_lock:
            if self._embedded is not None:
                self._embedded.close()

    def start_embedded(self, session: Session) -> str:
        """Return the URL of the registry `local`. Raises ClientError, RaftlogError."""
        with self._embedded_lock:
            self._embedded = self._embedded or EmbeddedRegistry(session)
            return self._embedded.url

    def encode(
        self,
        records: Iterable[Record],
        session: Session,
        options: ProduceOptions,
        layout: object,
        limit: TimeLimit,
    ) -> Iterator[Record]:
        """Return the records, encoded with their schemas. Raises ClientError, RaftlogError."""
        with needed_for("a schema registry", extra="registry"):
            from .schemas.registry import schema_in

        schema = None if options.schema is None else schema_in(options.schema, ARGUMENT)
        need = _Need(str(options.registry), options.topic, schema, layout)

        def find(since_s: float) -> Encode:
            return limit.run(partial(self._encoder, session, need, since_s))

        called_s = monotonic_s()
        return _encoded(records, find(called_s - KEPT_S_MAX), partial(find, called_s))

    def _encoder(self, session: Session, need: _Need, since_s: float) -> Encode:
        with self._lock:
            lookup = self._lookups.get(need.topic)
            if lookup is None or not lookup.serves(need, since_s):
                if len(self._lookups) > TOPICS_MAX:
                    self._lookups.clear()
                lookup = _Lookup(need, monotonic_s(), Future())
                threading.Thread(target=self._look_up, args=(session, lookup), daemon=True).start()
                self._lookups[need.topic] = lookup
            lookup.call_count += 1
        try:
            return lookup.outcome.result(limited(threading.TIMEOUT_MAX))
        except TimeoutError:
            raise Unreachable(f"the schema registry {need.url} does not answer") from None

    def _look_up(self, session: Session, lookup: _Lookup) -> None:
        url, topic, schema, _ = lookup.need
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
