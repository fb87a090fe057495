"""The steps of a call that shares its batches with other calls.

    call = Call(publisher, options, InLoop(), limit_s=5)
    if await call.check(records) is None:
        delivery = await call.send(records)
        if delivery.errors:
            raise await call.error_of(delivery)

`check` sends nothing. The `Delivery` has the result of each record.

A call waits for metadata only if its topic is new to the publisher, or if it would otherwise refuse
a record. refresher.py keeps the metadata current. The first call with a key also waits for some of
the topic's records, whose keys show the partitioner.
"""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from raftlog.base.extras import needed_for
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.base.system.descriptors import after_fork
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Transient, Unreachable
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.records.delivery_problems import error_of_kind, why_refused
from raftlog.clients.records.librdkafka_producer.ignored_properties import warn_for_producer
from raftlog.clients.records.librdkafka_producer.partitioners import named_partitioner
from raftlog.clients.records.librdkafka_producer.recent_records import recent_records
from raftlog.clients.records.librdkafka_producer.sender import DIAGNOSIS_S_MAX
from raftlog.clients.records.librdkafka_producer.topic_partitioner import (
    USUAL,
    TopicPartitioner,
    partitioner_of,
)
from raftlog.clients.records.librdkafka_producer.topics import TOPICS_MAX, Topic, Topics
from raftlog.clients.records.producing import ProduceOptions
from raftlog.clients.records.text.record_types import ANY_PARTITION, Record

from .delivery import TIMED_OUT, Delivery, Format
from .lookups import Lookups, copy_of
from .shared_producer import SharedProducer
from .turns import Lines, Turn
from .waiting import Waiter, may_block

RECORDS_AT_ONCE: Final = 250  # A call checks or places this many before other tasks may run.
RECENT_S: Final = 1.0  # How long calls share the cause of a refusal, or an answer about a topic.
PROMPT_S: Final = 0.05
SLOW_S: Final = 0.5  # A waiting call checks this often whether the cluster still answers.


class Publisher:
    """What the calls to one cluster share. Any thread and any event loop may use it."""

    def __init__(self, brokers: Brokers, warn: Callable[[str], None]) -> None:
        """`warn` gets the client properties that producers ignore."""
        # By a topic's name and id. A writer that changed its partitioner would split its own keys.
        self.partitioners: dict[tuple[str, UUID], TopicPartitioner] = {}
        self.brokers = brokers
        self._warn = warn
        self.begin_in_process()
        _all.add(self)

    def __reduce__(self) -> tuple[type[Publisher], tuple[object, ...]]:
        return type(self), (self.brokers, self._warn)

    def begin_in_process(self) -> None:
        """Begin without threads and locks. A forked child must not use those of its parent."""
        self.topics = Topics(self.brokers)
        self.lookups = Lookups()
        self.lines: Lines = {}
        self.producer = SharedProducer(self.brokers.session, self.topics)
        self._styles: dict[Hashable, tuple[Format, str | None]] = {}
        self._close_producer = weakref.finalize(self, self.producer.close)

    def close(self) -> None:
        """Close the connections. Running calls finish first, and a later call opens new ones."""
        self._close_producer()
        self.producer.refresher.join()
        self.begin_in_process()

    def leave_to_parent(self) -> None:
        self._close_producer.detach()
        self.producer.leave_to_parent()
        self.begin_in_process()

    def ask(self, name: str) -> Topic:
        """Ask the cluster about a topic, and keep the answer current. Raises ClientError."""
        with needed_for("sending records"):
            import confluent_kafka  # noqa: F401 - It has the texts of the errors.
        topic = self.topics.ask(name)
        self.producer.refresher.start()
        return topic

    def topic_for_librdkafka(self, name: str) -> Topic:
        """Return the current topic if the cluster answers promptly, and otherwise the kept one.

        Unlike the shared producer, librdkafka does not recover from outdated metadata.
        """

        def renew() -> None:
            with suppress(ClientError):
                self.topics.refresh([name])

        client = self.brokers.metadata_client
        if not (self.topics.kept(name) and client and client.seems_usable() and may_block()):
            return self.ask(name)
        if not client.is_busy:
            thread = threading.Thread(target=renew, name="raftlog-lookup", daemon=True)
            thread.start()
            thread.join(PROMPT_S)
        return self.topics.kept(name) or self.ask(name)

    def style_of(self, options: ProduceOptions) -> tuple[Format, str | None]:
        """Return a call's format and named partitioner. At first, warn of ignored properties."""
        key = (options.acks, options.compression, options.partitioner)
        if (style := self._styles.get(key)) is None:
            session = self.brokers.session
            settings = options.settings(session)
            warn_for_producer(session.properties, settings, self._warn)
            is_named = named_partitioner(options.partitioner, session.properties) is not None
            partitioner = settings["partitioner"] if is_named else None
            style = (Format(options.acks, options.compression), partitioner)
            self._styles[key] = style
        return style

    def keep_partitioner(self, topic: Topic, found: TopicPartitioner) -> TopicPartitioner:
        """Return the partitioner for all later keys of a topic. The first that is found stays."""
        if len(self.partitioners) >= TOPICS_MAX:
            self.partitioners.clear()
        return self.partitioners.setdefault((topic.name, topic.layout.topic_id), found)

    def forget_partitioner(self, topic: Topic) -> None:
        self.partitioners.pop((topic.name, topic.layout.topic_id), None)


class Misfit(NamedTuple):
    """The first record that a topic would refuse. `position` counts from 0."""

    position: int
    error: Refused


class Call:
    """One call that writes to `options.topic`. Each step can raise ClientError.

    With `limit_s`, all steps together keep trying for that long. Without it, they wait the
    session's timeout for the cluster, and `options.delivery_timeout_s` for acknowledgements.

    With a `turn`, its records are queued after those of the earlier calls in that line.
    """

    def __init__(
        self,
        publisher: Publisher,
        options: ProduceOptions,
        waiter: Waiter,
        limit_s: float | None,
        *,
        turn: Turn | None = None,
    ) -> None:
        self.publisher = publisher
        self.options = options
        self.waiter = waiter
        self.started_s = monotonic_s()
        self.deadline_s = self.started_s + (limit_s or math.inf)
        self._limit_s = limit_s
        self._turn = turn
        self._producer = publisher.producer  # The call keeps it if the publisher is closed.
        self._topic = publisher.topics.kept(options.topic)

    def begin_next_part(self) -> None:
        """Restart the limit of a long call."""
        now_s = monotonic_s()
        self.deadline_s = now_s + (self._limit_s or math.inf)
        if self._turn is not None:
            self._turn.line.progress_s = now_s

    async def refresh_topic(self) -> None:
        """Let a long call see the layout that new calls see."""
        self._topic = self.publisher.topics.kept(self.options.topic)
        await self.topic()

    async def topic(self) -> Topic:
        """Return the topic, whose layout may be older than the call."""
        return self._topic or await self.current_topic(self.started_s)

    async def current_topic(self, since_s: float) -> Topic:
        """Return the topic with all changes that were made before this time."""
        self._topic = await self.find_topic(self.options.topic, since_s=since_s)
        return self._topic

    async def find_topic(self, name: str, *, since_s: float = -math.inf) -> Topic:
        since_s = max(since_s, monotonic_s() - RECENT_S, TopicChanges.latest_s)
        return await self.look_up(name, partial(self.publisher.ask, name), since_s=since_s)

    async def look_up[T](self, key: Hashable, ask: Callable[[], T], *, since_s: float) -> T:
        """Return the result of a blocking function. Calls with the same key share it."""
        try:
            return await self.publisher.lookups.find(
                key,
                ask,
                self.waiter,
                since_s=since_s,
                deadline_s=self.deadline_s,
                patience_s=self.publisher.brokers.timeout_s,
            )
        except (Unreachable, Transient) as error:
            if self._limit_s is None:
                raise
            raise Unreachable(f"gave up after {self._limit_s:g} s: {error}") from None

    async def find_partitioner(self, topic: Topic, *, since_s: float) -> TopicPartitioner:
        """Return the partitioner that explains the topic's keys, as read at `since_s` or later."""

        def ask() -> TopicPartitioner:
            recent = recent_records(topic.session, topic.name)
            limits = topic.limits
            return partitioner_of(
                topic.name, recent, limits.partition_count, is_compacted=limits.is_compacted
            )

        key = ("partitioner", topic.name, topic.layout.topic_id)
        return await self.look_up(key, ask, since_s=since_s)

    async def check(self, records: Sequence[Record]) -> Misfit | None:
        """Check the partitions, and the keys and sizes if the user may read the topic's limits."""
        topic = self._topic or await self.topic()
        if len(records) == 1 and topic.refusal(records[0], is_compressed=False) is None:
            return None  # The most frequent case needs no further coroutine.
        misfit = await self._first_misfit(topic, records)
        if misfit is not None and topic.limits_read_s < self.started_s:
            # The topic may have been changed for this record a moment ago.
            misfit = await self._first_misfit(await self._renew_topic(), records)
        return misfit

    async def _first_misfit(self, topic: Topic, records: Sequence[Record]) -> Misfit | None:
        is_compressed = self.options.compression != "none"
        for number, record in enumerate(records, 1):
            if error := topic.refusal(record, is_compressed=is_compressed):
                return Misfit(number - 1, error)
            if number % RECORDS_AT_ONCE == 0:
                await self.waiter.give_way()
        return None

    async def _renew_topic(self) -> Topic:
        self.publisher.topics.forget_limits(self.options.topic)
        return await self.current_topic(monotonic_s())

    async def send(self, records: Sequence[Record], *, is_last: bool = True) -> Delivery:
        """Send records in their order, and return when each is acknowledged or has failed.

        After a cancellation, the records that are on their way may still be written.
        """
        turn = self._turn
        if turn is not None and not turn.has_come:
            await self._wait_for(turn)
        format, partitioner = self.publisher.style_of(self.options)
        topic = self._topic or await self.topic()
        if partitioner is None:
            kept = self.publisher.partitioners.get((topic.name, topic.layout.topic_id))
            if kept is not None and not kept.refusal:
                partitioner = kept.name
            elif topic.limits.partition_count > 1 and _needs_partitioner(topic, records):
                partitioner = await self._checked_partitioner(topic, kept, records)
            else:
                partitioner = USUAL
        delivery = Delivery(
            topic,
            records,
            self.waiter,
            format=format,
            partitioner=partitioner,
            timestamp_ms=wall_ms(),
            deadline_s=min(self.deadline_s, monotonic_s() + self.options.delivery_timeout_s),
            sticky_seed=self._producer.sticky_seed(),
        )
        rest = range(len(records))
        while len(rest) > RECORDS_AT_ONCE:
            delivery.place(rest[:RECORDS_AT_ONCE])
            rest = rest[RECORDS_AT_ONCE:]
            await self.waiter.give_way()
        delivery.place(rest)
        try:
            self._producer.submit(delivery)
            if turn is not None and is_last:
                turn.leave()
            sent_s = monotonic_s()
            while not delivery.is_done:
                await self.waiter.wait(min(SLOW_S, delivery.deadline_s - monotonic_s()))
                if not delivery.is_done:
                    self._check_unanswered(delivery, sent_s)
        except GeneratorExit:
            # The garbage collector may close an abandoned call in a thread that holds the lock.
            delivery.deadline_s = -math.inf
            raise
        except BaseException:
            self._producer.cancel(delivery)
            raise
        return delivery

    async def check_keys(self, records: Sequence[Record]) -> None:
        """Raise WouldSplitKey if `send` would. A call with several parts checks them all first."""
        _, named = self.publisher.style_of(self.options)
        topic = self._topic or await self.topic()
        if (
            named is None
            and topic.limits.partition_count > 1
            and _needs_partitioner(topic, records)
        ):
            kept = self.publisher.partitioners.get((topic.name, topic.layout.topic_id))
            if kept is None or kept.refusal:
                await self._checked_partitioner(topic, kept, records)

    async def _checked_partitioner(
        self, topic: Topic, kept: TopicPartitioner | None, records: Sequence[Record]
    ) -> str:
        """Return the partitioner of a topic. Raises WouldSplitKey if it would split a key."""
        if kept is not None:
            with suppress(ClientError):
                kept.check(records)
                return kept.name
            self.publisher.forget_partitioner(topic)  # The keys may have been repaired since.
        found = await self.find_partitioner(topic, since_s=self.started_s)
        kept = self.publisher.keep_partitioner(topic, found)
        kept.check(records)
        return kept.name

    async def _wait_for(self, turn: Turn) -> None:
        """Wait for the earlier calls. The progress of a long one restarts the limit."""
        while True:
            limit_s = self._limit_s or math.inf
            self.deadline_s = max(self.deadline_s, turn.line.progress_s + limit_s)
            if turn.has_come:
                self._topic = self.publisher.topics.kept(self.options.topic) or self._topic
                return
            if monotonic_s() >= self.deadline_s:
                raise Unreachable(
                    f"gave up after {limit_s:g} s: an earlier call for topic {self.options.topic} "
                    "is still waiting; nothing was sent"
                )
            await self.waiter.wait(self.deadline_s - monotonic_s())

    def _check_unanswered(self, delivery: Delivery, sent_s: float) -> None:
        """Give up at the deadline, or earlier if the call has no limit and the cluster is down."""
        refresher = self._producer.refresher
        now_s = monotonic_s()
        refresher.start()  # Its thread may have been ending when the records were queued.
        is_silent = refresher.answered_s < sent_s
        if now_s >= delivery.deadline_s:
            reason = refresher.failure or self._producer.refusal_for(delivery.topic)
            is_outage = reason or (is_silent and now_s - sent_s > 2 * SLOW_S)
            self._producer.give_up(delivery, self._outage(reason) if is_outage else None)
        elif is_silent:
            refresher.hurry()
            is_overdue = now_s - sent_s >= self.publisher.brokers.timeout_s
            if self._limit_s is None and is_overdue and refresher.is_cluster_down:
                self._producer.give_up(delivery, refresher.failure)

    def _outage(self, failure: ClientError | None) -> ClientError:
        reason = failure or "the cluster does not answer"
        return Unreachable(f"gave up after {self.options.delivery_timeout_s:g} s: {reason}")

    async def error_of(self, delivery: Delivery, *, suffix: str = "") -> Exception:
        """Return the error of the first bad record, with its cause if that can be found."""
        from confluent_kafka import KafkaError

        if delivery.cause is not None:
            cause = copy_of(delivery.cause)
            if isinstance(cause, ClientError):
                cause.args = (f"{cause.args[0]}{suffix}",)
            return cause
        codes = [delivery.errors[index] for index in sorted(delivery.errors)]
        error = KafkaError(min(codes, key=lambda code: code == TIMED_OUT))
        topic = delivery.topic
        self.publisher.topics.forget_limits(topic.name)
        try:
            refusal = await self.publisher.lookups.find(
                ("refusal", topic.name, error.code()),
                partial(why_refused, topic.session, topic.name, error),
                self.waiter,
                since_s=max(self.started_s, monotonic_s() - RECENT_S),
                deadline_s=max(self.deadline_s, monotonic_s()) + DIAGNOSIS_S_MAX,
            )
        except ClientError:
            return error_of_kind(error, error.str() + suffix)
        return error_of_kind(error, refusal.reason + suffix)


def _needs_partitioner(topic: Topic, records: Sequence[Record]) -> bool:
    count = topic.limits.partition_count
    for record in records:  # A generator would take longer, in each call without keys.
        if record.key is not None and not ANY_PARTITION < record.partition < count:
            return True
    return False


_all: Final[weakref.WeakSet[Publisher]] = weakref.WeakSet()


def _begin_all_in_child() -> None:
    for publisher in _all:
        publisher.leave_to_parent()


after_fork(_begin_all_in_child)
