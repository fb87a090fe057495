"""The steps of a call that shares its batches with other calls.

    call = Call(publisher, options, InLoop(), limit_s=5)
    if await call.check(records) is None:
        delivery = await call.send(records)
        if delivery.errors:
            raise await call.error_of(delivery)

`check` sends nothing. The `Delivery` has the result of each record.

A call uses the kept metadata if a broker would refuse what is wrong about it. Otherwise it waits
for a request that began after the call, and that concurrent calls share.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, NotFound, Refused, Transient, Unreachable
from raftlog.client.topic_changes import TopicChanges
from raftlog.codes import Code
from raftlog.records.delivery_problems import error_of_kind, why_refused
from raftlog.records.producing import ProduceOptions
from raftlog.records.sending.sender import DIAGNOSIS_S_MAX
from raftlog.records.sending.topics import LAYOUT_KEPT_S, Topic, Topics
from raftlog.records.text.lines import Record
from raftlog.system.clocks import monotonic_s
from raftlog.system.descriptors import after_fork

from .lookups import Lookups
from .shared_producer import INVALID_DIFFERENT_RECORD, Delivery, SharedProducers
from .waiting import Waiter

CHECKS_AT_ONCE: Final = 500
RECENT_S: Final = 1.0  # How long calls share the cause of a refusal, or a recent layout.

T = TypeVar("T")


class Publisher:
    """What the calls to one cluster share. Any thread and any event loop may use it."""

    def __init__(self, brokers: Brokers, warn: Callable[[str], None]) -> None:
        """`warn` gets the client properties that producers ignore."""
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
        self.producers = SharedProducers(self._warn)
        weakref.finalize(self, self.producers.retire)

    def close(self) -> None:
        """Close the producers. Running calls finish first, and a later call opens a new one."""
        self.topics = Topics(self.brokers)
        self.lookups = Lookups()
        self.producers.close()


class Misfit(NamedTuple):
    """The first record that a topic would refuse. `position` counts from 0."""

    position: int
    error: Refused


class Call:
    """One call that writes to `options.topic`. Each step can raise ClientError.

    With `limit_s`, all steps together keep trying for that long. Without it, they wait the
    session's timeout for the cluster, and `options.delivery_timeout_s` for acknowledgements.

    With `trusts_recent_layout`, a layout counts as current for RECENT_S, and is not used later.
    """

    def __init__(
        self,
        publisher: Publisher,
        options: ProduceOptions,
        waiter: Waiter,
        limit_s: float | None,
        *,
        trusts_recent_layout: bool = False,
    ) -> None:
        self.publisher = publisher
        self.options = options
        self.waiter = waiter
        self.started_s = monotonic_s()
        self.deadline_s = self.started_s + (limit_s or math.inf)
        self._limit_s = limit_s
        age_s_max = RECENT_S if trusts_recent_layout else LAYOUT_KEPT_S
        self._topic = publisher.topics.kept(options.topic, self.started_s, age_s_max=age_s_max)
        self._is_topic_current = trusts_recent_layout

    def restart_limit(self) -> None:
        self.deadline_s = monotonic_s() + (self._limit_s or math.inf)

    async def topic(self) -> Topic:
        """Return the topic, whose layout may be older than the call."""
        return self._topic or await self.current_topic()

    async def current_topic(self) -> Topic:
        """Return the topic with all changes that were made before the call."""
        if self._topic is None or not self._is_topic_current:
            await self.waiter.let_others_join()
            return await self._update_topic(self.started_s)
        return self._topic

    async def refresh_topic(self) -> None:
        """Let a long call see the layout that new calls see. Each change replaces the producer."""
        await self._update_topic(self.started_s)

    async def _update_topic(self, since_s: float) -> Topic:
        self._topic = await self.find_topic(self.options.topic, since_s=since_s)
        self._is_topic_current = True
        return self._topic

    def _topic_for(self, records: Sequence[Record]) -> Topic | None:
        """Return the topic, or None if these records must wait for `current_topic`."""
        topic = self._topic
        if topic is None or self._is_topic_current:
            return topic
        # With acks=0, no refusal would arrive.
        return None if self.options.acks == 0 or topic.needs_current_layout(records) else topic

    async def find_topic(self, name: str, *, since_s: float = -math.inf) -> Topic:
        since_s = max(since_s, monotonic_s() - RECENT_S, TopicChanges.latest_s)
        return await self.look_up(name, partial(self.publisher.topics.ask, name), since_s=since_s)

    async def look_up(self, key: Hashable, ask: Callable[[], T], *, since_s: float) -> T:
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

    async def check(self, records: Sequence[Record]) -> Misfit | None:
        """Check the partitions, and the keys and sizes if the user may read the topic's limits."""
        topic = self._topic_for(records) or await self.current_topic()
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
            if number % CHECKS_AT_ONCE == 0:
                await self.waiter.give_way()
        return None

    async def _renew_topic(self) -> Topic:
        self.publisher.topics.forget_limits(self.options.topic)
        return await self._update_topic(monotonic_s())

    async def send(self, records: Sequence[Record]) -> Delivery:
        """Send records in their order, and return when each is acknowledged or has failed.

        After a cancellation, the records that librdkafka already has may still be written.
        """
        topic = self._topic_for(records) or await self.current_topic()
        while True:
            deadline_s = min(self.deadline_s, monotonic_s() + self.options.delivery_timeout_s)
            delivery = Delivery(topic, records, self.waiter, deadline_s)
            await self._deliver(delivery)
            while delivery.is_returned or (delivery.errors and delivery.is_suspect):
                if delivery.errors:
                    delivery.prepare_resending()
                await self._deliver(delivery)

            if isinstance(delivery.problem, Unreachable) and self._limit_s is not None:
                if monotonic_s() >= deadline_s or delivery.is_partly_written:
                    raise delivery.problem
                topic = await self._renew_topic()  # No producer could be opened.
            elif delivery.problem is not None:
                raise delivery.problem
            elif delivery.errors and await self._has_met_change(delivery):
                topic = await self.topic()
            else:
                return delivery

    async def _deliver(self, delivery: Delivery) -> None:
        try:
            self.publisher.producers.submit(delivery, self.options)
            while not (delivery.is_done or delivery.is_slow):
                await self.waiter.wait()
            if not delivery.is_done:
                await self._check_topic_of(delivery)
            while not delivery.is_done:
                await self.waiter.wait()
        except BaseException:
            delivery.is_abandoned = True
            raise
        if delivery.topic_error is not None and delivery.problem is not None:
            raise delivery.topic_error

    async def _check_topic_of(self, delivery: Delivery) -> None:
        """Note the error that the call would have begun with, had it asked for metadata."""
        try:
            await self.find_topic(self.options.topic, since_s=delivery.started_s)
        except ClientError as error:
            delivery.topic_error = error
            delivery.is_abandoned = isinstance(error, NotFound) or self._limit_s is None

    async def _has_met_change(self, delivery: Delivery) -> bool:
        """True if nothing was written, because the topic is new or its limit was lowered."""
        from confluent_kafka import KafkaError

        outdated = {
            Code.MESSAGE_TOO_LARGE,
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            KafkaError._UNKNOWN_PARTITION,
            KafkaError._UNKNOWN_TOPIC,
        }
        codes = {error.code() for error in delivery.errors.values()}
        if delivery.is_partly_written or not codes <= outdated:
            return False
        topic = await self._renew_topic()
        if codes == {Code.MESSAGE_TOO_LARGE}:
            return topic.batch_bytes_max < delivery.topic.batch_bytes_max
        return topic.layout != delivery.topic.layout

    async def error_of(self, delivery: Delivery, *, suffix: str = "") -> ClientError:
        """Return the error of the first bad record, with its cause if that can be found."""
        if (cause := delivery.topic_error) is not None:
            cause.args = (f"{cause.args[0]}{suffix}",)
            return cause
        errors = [delivery.errors[index] for index in sorted(delivery.errors)]
        error = min(errors, key=lambda each: each.code() == INVALID_DIFFERENT_RECORD)
        topic = delivery.topic
        self.publisher.topics.forget_limits(topic.name)
        try:
            refusal = await self.publisher.lookups.find(
                ("refusal", topic.name, error.code()),
                partial(why_refused, topic.session, topic.name, error),
                self.waiter,
                since_s=max(delivery.started_s, monotonic_s() - RECENT_S),
                deadline_s=max(self.deadline_s, monotonic_s()) + DIAGNOSIS_S_MAX,
            )
        except ClientError:
            return error_of_kind(error, error.str() + suffix)
        return error_of_kind(error, refusal.reason + suffix)


_all: Final[weakref.WeakSet[Publisher]] = weakref.WeakSet()


def _begin_all_in_child() -> None:
    for publisher in _all:
        publisher.begin_in_process()


after_fork(_begin_all_in_child)
