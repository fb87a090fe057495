"""Keeps the producers of `Admin.produce` between calls.

A new producer needs connections and a producer id, whose state the brokers keep for a day.

These producers serve one call at a time: a file, a generator, a long list or a transaction. Other
calls share their batches: see shared_producer/.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakSet, ref

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.system.descriptors import after_fork
from raftlog.clients.connection.deadlines import limited
from raftlog.clients.connection.errors import Unreachable

from .librdkafka_producer.producers import has_topic
from .librdkafka_producer.topics import Layout, Topic
from .producing import ProduceOptions

if TYPE_CHECKING:
    from raftlog.clients.records.librdkafka_producer.connection_watch import WatchedProducer

# A producer has threads and sockets for each broker, so further calls wait for their turn.
PRODUCERS_MAX: Final = 4
TURN_S_MAX: Final = 1.0  # A longer call no longer counts: it may never end, or wait for another.
DRAIN_S_MAX: Final = 0.1
# An unused producer is closed. Nobody reads its log, which would fill the memory during an outage.
IDLE_S_MAX: Final = 300.0


@dataclass
class _Kept:
    producer: WatchedProducer
    settings: object
    layouts: dict[str, Layout] = field(default_factory=dict)  # The layout of each used topic.
    ready: set[str] = field(default_factory=set)  # The topics whose leaders it has looked up.
    used_s: float = 0.0


class KeptProducers:
    """The idle producers of one `Admin`. A producer closes when its last reference is dropped."""

    def __init__(self) -> None:
        self._idle: list[_Kept] = []  # The one that was used last is first.
        self._turn_ends_s: list[float] = []  # When each running call's turn ends, earliest first.
        self._lock = threading.Condition()
        self._timer: threading.Timer | None = None
        _all.add(self)

    def __reduce__(self) -> tuple[type[KeptProducers], tuple[()]]:
        return type(self), ()

    def close(self) -> None:
        """Close the idle producers now, and the borrowed ones when their calls end."""
        with self._lock:
            self._idle.clear()
            self._idle = []  # Running calls return their producers to the old list, and drop it.
        if timer := self._timer:
            self._timer = None
            timer.cancel()

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait up to TURN_S_MAX until fewer than PRODUCERS_MAX recent calls are running.

        Do this before `borrow`. It takes at most half of the time until the call's deadline.
        """
        deadline_s = monotonic_s() + limited(2 * TURN_S_MAX) / 2
        with self._lock:
            ends_s = self._turn_ends_s
            while len(ends_s) >= PRODUCERS_MAX:
                wait_s = min(ends_s[-PRODUCERS_MAX], deadline_s) - monotonic_s()
                if wait_s <= 0:
                    break
                self._lock.wait(wait_s)
            end_s = monotonic_s() + TURN_S_MAX
            ends_s.append(end_s)
        try:
            yield
        finally:
            with self._lock:
                ends_s.remove(end_s)
                self._lock.notify()

    @contextmanager
    def borrow(
        self,
        target: Topic,
        options: ProduceOptions,
        *,
        warn: Callable[[str], None],
    ) -> Iterator[WatchedProducer]:
        """Yield a producer. It is not kept after a refusal, which librdkafka may remember."""
        topic = options.topic
        session = target.session
        layout = target.layout
        settings = (session, options.producer_settings, target.batch_bytes_max)
        with self._lock:
            idle = self._idle
            # librdkafka would notice new partitions only after minutes, and misplace keys.
            idle[:] = [
                each
                for each in idle
                if each.layouts.get(topic, layout) == layout
                and monotonic_s() - each.used_s < IDLE_S_MAX
            ]
            kept = next((each for each in idle if each.settings == settings), None)
            if kept is not None:
                idle.remove(kept)
        if kept is None:
            opened = options.open_producer(
                session, warn=warn, batch_bytes_max=target.batch_bytes_max
            )
            kept = _Kept(opened, settings)
        if topic not in kept.ready:
            # The result is not needed, but the request makes the producer ready 0.5 s sooner.
            has_topic(kept.producer, topic, timeout_s=session.timeout_s)
            kept.layouts[topic] = layout
            kept.ready.add(topic)

        is_reusable = False
        try:
            yield kept.producer
            is_reusable = True
        except Unreachable:
            # With the same producer id, a broker refuses a late batch once it has a newer one.
            is_reusable = _is_drained(kept.producer)
            # It would look for the leaders only after a second, and the next call could time out.
            kept.ready.clear()
            raise
        finally:
            if is_reusable and options.transactional_id is None:
                kept.used_s = monotonic_s()
                with self._lock:
                    idle.insert(0, kept)
                    del idle[PRODUCERS_MAX:]
                self._start_timer()

    def _start_timer(self) -> None:
        def expire() -> None:
            if producers := owner():
                producers._close_unused()

        if self._idle and self._timer is None:
            # An `Admin` that is dropped without `close` must leave neither producer nor thread.
            timer = self._timer = threading.Timer(IDLE_S_MAX, expire)
            owner = ref(self, lambda _: timer.cancel())
            timer.daemon = True
            with suppress(RuntimeError):  # Python starts no thread while it exits.
                timer.start()

    def _close_unused(self) -> None:
        since_s = monotonic_s() - IDLE_S_MAX
        with self._lock:
            self._idle[:] = [each for each in self._idle if each.used_s > since_s]
            self._timer = None
        self._start_timer()

    def leave_to_parent(self) -> None:
        leak(self._idle)
        self._timer = None
        self._idle = []
        self._turn_ends_s = []
        self._lock = threading.Condition()


def _is_drained(producer: WatchedProducer) -> bool:
    from confluent_kafka import KafkaException

    try:
        return producer.flush(DRAIN_S_MAX) == 0
    except KafkaException:  # The cluster refuses the producer itself.
        return False


def leak(producers: Sequence[object]) -> None:
    """Leak producers in a forked child. Closing one would wait for the parent's threads."""
    if producers:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(producers))


_all: Final[WeakSet[KeptProducers]] = WeakSet()


def _leave_all_to_parent() -> None:
    for producers in _all:
        producers.leave_to_parent()


after_fork(_leave_all_to_parent)
