"""Producers whose batches concurrent calls share.

Each producer has a thread, which works in rounds: it passes the waiting deliveries to librdkafka,
flushes them, and wakes their callers. A lone caller that may block runs its first round itself,
because the two switches between threads would add a fifth to its CPU time.

If a broker refuses a shared batch, its deliveries are suspects. They are sent again by a producer
for suspects, one at a time in each partition. So they wait for no other partition, and no other
call waits for them.

No record may be sent after its call has timed out. But librdkafka can only drop all records of a
producer, and sending the others again could write them twice. So deliveries share a producer only
if their deadlines are close, and they time out together, at the last of these deadlines.
"""

from __future__ import annotations

import atexit
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from raftlog.client.deadlines import WAIT_S_MIN, until
from raftlog.client.errors import ClientError, InvalidArgument, Unreachable
from raftlog.codes import Code
from raftlog.records.kept_producers import IDLE_S_MAX, PRODUCERS_MAX, leak
from raftlog.records.producing import ProduceOptions
from raftlog.records.sending.file_check import size_bytes_min
from raftlog.records.sending.producers import LINGER_MS, has_topic, offset_of
from raftlog.records.sending.topics import Layout, Topic
from raftlog.records.text.lines import Record
from raftlog.system.clocks import monotonic_s
from raftlog.system.descriptors import after_fork

from .waiting import Blocking, Waiter, wake_all

if TYPE_CHECKING:
    from confluent_kafka import KafkaError, Message, Producer

ROUND_S_MAX: Final = 0.02  # A partition that does not answer delays the others by this much.
# A call may time out this late: by a share of its limit, or by the minimum. While a partition is
# offline, each such period needs another producer.
LATENESS_SHARE: Final = 0.05
LATENESS_S_MIN: Final = 0.5
SLOW_S: Final = 0.5  # A caller is woken after this time, to check that the topic still exists.
REST_S_MAX: Final = 1.0  # Ctrl-C may have kept a caller from notifying the thread.
CLOSE_S_MAX: Final = 2.0
INVALID_DIFFERENT_RECORD: Final = -138  # librdkafka's code if a broker names the bad records.
# With these errors, a broker refuses a whole batch because of one record, and writes none of it.
BATCH_CODES: Final = frozenset(
    {
        INVALID_DIFFERENT_RECORD,
        Code.CORRUPT_MESSAGE,
        Code.INVALID_RECORD,
        Code.INVALID_TIMESTAMP,
        Code.MESSAGE_TOO_LARGE,
        Code.RECORD_LIST_TOO_LARGE,
    }
)
SETTINGS: Final = {
    # After a timeout of its own, librdkafka starts a new epoch, in which a retry is a duplicate.
    "delivery.timeout.ms": 0,
    "linger.ms": 100,  # The flush ends a round's batches, not the time.
    "sticky.partitioning.linger.ms": 2 * LINGER_MS,  # The default would be twice linger.ms.
    # Records without keys find added partitions this way. The age is librdkafka's default.
    "topic.metadata.refresh.interval.ms": 5000,
    "metadata.max.age.ms": 900_000,
    # The callers hold these records anyway, and one of them must not fill the queue of all.
    "queue.buffering.max.messages": 0,
    "queue.buffering.max.kbytes": 2**31 - 1,
}


class Delivery:
    """The records of one call, and their results by index.

    A record is acknowledged if the delivery is done and `errors` does not have it. Even then its
    offset can be None: with acks=0, or if only a later batch proved that it was written.
    """

    def __init__(
        self, topic: Topic, records: Sequence[Record], waiter: Waiter, deadline_s: float
    ) -> None:
        self.topic = topic
        self.records = records
        self.waiter = waiter
        self.deadline_s = deadline_s
        self.errors: dict[int, KafkaError] = {}
        self.problem: Exception | None = None  # An error of the whole delivery, not of a record.
        self.topic_error: ClientError | None = None  # Why the topic was not found meanwhile.
        self.is_done = False
        self.is_slow = False
        self.is_returned = False  # It was not sent, and needs another producer.
        self.is_abandoned = False  # The caller no longer wants the records to be sent.

        self.started_s = monotonic_s()
        self.unanswered = set(range(len(records)))
        # The `__setitem__` of each dict takes the delivery report of one record. confluent-kafka
        # loses Ctrl-C in a callback that is written in Python.
        self.reports: list[dict[KafkaError | None, Message]] = [{} for _ in records]
        self.refused_in: dict[int, int] = {}  # The partitions of the records that are sent again.
        self.has_neighbours = False  # Its batches may have had records of other calls.
        self.must_be_alone = False

    @property
    def partitions(self) -> list[int | None]:
        return [next(iter(each.values())).partition() if each else None for each in self.reports]

    @property
    def offsets(self) -> list[int | None]:
        return [offset_of(each[None]) if None in each else None for each in self.reports]

    def read_reports(self) -> None:
        reports = self.reports
        unanswered = set()
        for index in self.unanswered:
            if None in reports[index]:
                continue  # The record is acknowledged.
            if (error := next(iter(reports[index]), None)) is None:
                unanswered.add(index)
            else:
                self.errors[index] = error
        self.unanswered = unanswered

    def fail_from(self, index: int, error: KafkaError | None) -> None:
        """Expect no report for this record and the later ones. Without `error`, set `problem`."""
        self.read_reports()
        rest = {each for each in self.unanswered if each >= index}
        self.unanswered -= rest
        if error is not None:
            self.errors.update(dict.fromkeys(rest, error))

    def prepare_resending(self) -> None:
        """Let the refused records be sent alone, which shows whose record was the bad one."""
        self.unanswered = set(self.errors)
        for index, partition in enumerate(self.partitions):
            if index in self.errors:
                self.reports[index] = {}
                if partition is not None:
                    self.refused_in[index] = partition
        self.errors = {}
        self.has_neighbours = False
        self.must_be_alone = True

    def unanswered_partitions(self) -> set[tuple[str, int | None]]:
        """Return the partitions that a suspect still needs. Its refusals have named them."""
        return {(self.topic.name, self.refused_in.get(index)) for index in self.unanswered}

    @property
    def is_partly_written(self) -> bool:
        return len(self.errors) + len(self.unanswered) < len(self.records)

    @property
    def has_only_refused_batches(self) -> bool:
        return all(error.code() in BATCH_CODES for error in self.errors.values())

    @property
    def is_suspect(self) -> bool:
        """True if the errors may be a neighbour's, and resending keeps the records in order."""
        if self.problem is not None or not self.has_neighbours:
            return False
        refused = set()
        for index, partition in enumerate(self.partitions):
            if index in self.errors:
                refused.add(partition)
            elif partition in refused:
                return False
        return self.has_only_refused_batches


class SharedProducer:
    """A producer and its thread, which also opens and closes it."""

    def __init__(self, settings: object, open_producer: Callable[[], Producer]) -> None:
        self.settings = settings
        self.is_retired = False  # It takes no more deliveries, and closes after the last one.
        self._open_producer = open_producer
        self._producer: Producer
        self._layouts: dict[str, Layout] = {}
        self._lock = threading.RLock()  # The garbage collector may call `retire` in any thread.
        self._arrival = threading.Condition(self._lock)
        self._waiting: deque[Delivery] = deque()
        self._sent: list[Delivery] = []
        self._is_resting = False  # The thread is waiting for a first delivery.
        self._is_lent = False  # A caller is running a round, and the thread must keep resting.
        self._caller_count = 1  # How many callers were active at the end of the last round.
        self._used_s = monotonic_s()
        self._wanted_count = 1  # The thread is notified when this many deliveries wait.
        self._earliest_s = math.inf  # The range of the deadlines of all deliveries.
        self._latest_s = -math.inf
        self._thread = threading.Thread(target=self._run, name="raftlog-producer", daemon=True)

    def start(self) -> None:
        _running.add(self)
        self._thread.start()

    @property
    def is_idle(self) -> bool:
        return self._earliest_s == math.inf

    def accept(self, delivery: Delivery) -> bool:
        """Queue a delivery, or return False if it needs another producer. `begin` must follow."""
        topic = delivery.topic
        with self._lock:
            # librdkafka would notice new partitions only after minutes, and misplace keys.
            known = self._layouts.setdefault(topic.name, topic.layout)
            if known is not topic.layout and known != topic.layout:
                self.retire()
            if self.is_retired:
                return False
            earliest_s = latest_s = delivery.deadline_s
            if not self.is_idle:
                earliest_s = min(self._earliest_s, earliest_s)
                latest_s = max(self._latest_s, latest_s)
                lateness_s = max(LATENESS_S_MIN, LATENESS_SHARE * (earliest_s - delivery.started_s))
                if latest_s - earliest_s > lateness_s:
                    return False
            self._earliest_s = earliest_s
            self._latest_s = latest_s
            self._waiting.append(delivery)
            self._used_s = delivery.started_s
            return True

    def begin(self, delivery: Delivery) -> None:
        """Have an accepted delivery sent, by the thread or by its lone caller."""
        is_borrowed = False
        try:
            with self._lock:
                waiting = self._waiting
                is_free = self._is_resting and not self._is_lent and not self._sent
                is_lone = self._caller_count <= 1 and len(waiting) == 1 and waiting[0] is delivery
                if not (is_free and is_lone and isinstance(delivery.waiter, Blocking)):
                    if len(waiting) >= self._wanted_count:
                        self._arrival.notify()
                    return
                self._is_lent = is_borrowed = True
                self._sent.append(waiting.popleft())
            self._send_in_caller(delivery)
        finally:
            if is_borrowed:
                self._is_lent = False
                self._take_back(delivery)

    def _send_in_caller(self, delivery: Delivery) -> None:
        try:
            self._enqueue(delivery)
            self._producer.flush(ROUND_S_MAX)
            delivery.read_reports()
        except BaseException as error:
            self.retire()  # A signal's handler may have interrupted a delivery report.
            if isinstance(error, SystemError):  # Ctrl-C has met librdkafka's callback for logs.
                raise error.__cause__ or KeyboardInterrupt() from None
            if (fatal := _kafka_error_in(error)) is None:
                raise
            delivery.fail_from(0, fatal)

    def _take_back(self, delivery: Delivery) -> None:
        """End a round that a caller has run, and leave any remaining work to the thread."""
        with self._lock:
            is_untouched = self._is_resting and self._sent == [delivery] and not self._waiting
            if is_untouched and not (delivery.unanswered or delivery.errors or self.is_retired):
                self._earliest_s = math.inf
                self._latest_s = -math.inf
                delivery.is_done = True
                self._sent.clear()
            else:
                self._arrival.notify()

    def retire(self) -> None:
        with self._lock:
            self.is_retired = True
            self._arrival.notify()

    def close(self) -> None:
        """Close the producer now if it is idle, and otherwise when its calls have ended."""
        self.retire()
        if self.is_idle and self._thread.is_alive():
            self._thread.join(CLOSE_S_MAX)

    def detach(self) -> object:
        """Give up librdkafka's producer. Return it, or None if it is not open."""
        return vars(self).pop("_producer", None)

    def _run(self) -> None:
        try:
            with until(self._latest_s):
                self._producer = self._open_producer()
            self._serve()
        except Exception as error:
            self.retire()
            for delivery in (*self._sent, *self._waiting):
                delivery.problem = error.with_traceback(None)
            _finish([*self._sent, *self._waiting])
        finally:
            self.detach()  # Dropping the last reference closes it.
            _running.discard(self)

    def _serve(self) -> None:
        from confluent_kafka import KafkaError, KafkaException

        error = KafkaError(KafkaError._MSG_TIMED_OUT)
        try:
            while self._await_deliveries():
                for delivery in self._next_round():
                    self._enqueue(delivery)
                if queued_count := self._producer.flush(ROUND_S_MAX):
                    time.sleep(WAIT_S_MIN)  # With gevent, no other greenlet runs during a flush.
                self._settle(queued_count)
        except KafkaException as fatal:  # The cluster refuses the producer itself.
            error = fatal.args[0]
            self.retire()

        if rest := [*self._sent, *self._waiting]:
            for delivery in rest:
                delivery.fail_from(0, error)
            self._producer.purge()
            _finish(rest)

    def _await_deliveries(self) -> bool:
        """Wait until a round should begin. Retire and return False if the producer should close."""
        with self._lock:
            self._rest()
            # The callers of the last round are likely to return. A lone caller waits for nobody.
            if 0 < len(self._waiting) < self._caller_count and not self._waiting[0].must_be_alone:
                self._wanted_count = self._caller_count
                self._arrival.wait(LINGER_MS / 1000)
            is_unwanted = not self._waiting and all(
                each.is_abandoned and each.is_slow for each in self._sent
            )
            if is_unwanted or monotonic_s() >= self._latest_s:
                self.is_retired = True
                return False
            return True

    def _rest(self) -> None:
        """Wait until there is work, or the producer should close. The caller holds the lock."""
        self._wanted_count = 1
        self._is_resting = True
        while self._is_lent or (self.is_idle and not self.is_retired):
            self._arrival.wait(REST_S_MAX)
            if monotonic_s() - self._used_s > IDLE_S_MAX:
                self.is_retired = True
        self._is_resting = False

    def _next_round(self) -> list[Delivery]:
        """Take the deliveries that fit into one batch together, or a single larger one.

        A bad neighbour then fails all records that a call has for a partition, and they can be
        sent again in their order.
        """
        if self._waiting and self._waiting[0].must_be_alone:
            return self._next_suspects()
        sent = self._sent
        first = len(sent)
        size_bytes = 0
        while self._waiting:
            delivery = self._waiting[0]
            size_bytes += sum(map(size_bytes_min, delivery.records))
            if len(sent) > first and size_bytes > delivery.topic.batch_bytes_max:
                break
            sent.append(self._waiting.popleft())
        if len(sent) > max(first, 1):
            for delivery in sent:
                delivery.has_neighbours = True
        return sent[first:]

    def _next_suspects(self) -> list[Delivery]:
        """Take the suspects that have their partitions to themselves."""
        busy = {partition for each in self._sent for partition in each.unanswered_partitions()}
        chosen = []
        for delivery in self._waiting.copy():
            partitions = delivery.unanswered_partitions()
            if busy.isdisjoint(partitions):
                busy |= partitions
                chosen.append(delivery)
                self._sent.append(delivery)
                self._waiting.remove(delivery)
        return chosen

    def _enqueue(self, delivery: Delivery) -> None:
        if delivery.is_abandoned:
            delivery.problem = Unreachable("the call has ended before its records were sent")
            delivery.unanswered.clear()
        produce = self._producer.produce
        topic = delivery.topic.name
        refused_in = delivery.refused_in
        for index in sorted(delivery.unanswered):
            record = delivery.records[index]
            partition = refused_in.get(index, record.partition) if refused_in else record.partition
            report = delivery.reports[index].__setitem__
            try:
                if not (record.timestamp_ms or record.headers):  # Keywords make the call slower.
                    produce(topic, record.value, record.key, partition, report)
                    continue
                produce(
                    topic,
                    record.value,
                    record.key,
                    partition,
                    report,
                    timestamp=record.timestamp_ms,
                    headers=record.headers or None,  # type: ignore[arg-type]
                )
            except Exception as error:
                refusal = _kafka_error_in(error)
                if isinstance(error, TypeError | ValueError | OverflowError):
                    delivery.problem = InvalidArgument(f"librdkafka can't send a record: {error}")
                elif refusal is None:
                    raise
                delivery.fail_from(index, refusal)
                return

    def _settle(self, queued_count: int) -> None:
        """Wake the callers that have their results. librdkafka still has `queued_count` records."""
        # While a broker stalls, looking at every record in each round would starve other threads.
        if queued_count != sum(len(each.unanswered) for each in self._sent):
            for delivery in self._sent:
                delivery.read_reports()
        done = [each for each in self._sent if not each.unanswered]
        self._sent = [each for each in self._sent if each.unanswered]
        # librdkafka remembers some errors, such as a missing right. And after any refusal, it sends
        # nothing until all its requests are answered, which a frozen broker prevents.
        if any(
            each.errors and (self._sent or not each.has_only_refused_batches)
            for each in (*done, *self._sent)
        ):
            self.retire()
            done += self._return_waiting()

        with self._lock:
            self._caller_count = len(done) + len(self._waiting)
            deadlines_s = [each.deadline_s for each in (*self._sent, *self._waiting)]
            self._earliest_s = min(deadlines_s, default=math.inf)
            self._latest_s = max(deadlines_s, default=-math.inf)
        _finish(done)
        if self._sent:
            self._wake_slow()

    def _return_waiting(self) -> list[Delivery]:
        """Remove the deliveries that librdkafka has not got. Their callers submit them again."""
        with self._lock:
            returned = list(self._waiting)
            self._waiting.clear()
        for delivery in returned:
            delivery.is_returned = True
        return returned

    def _wake_slow(self) -> None:
        before_s = monotonic_s() - SLOW_S
        slow = [each for each in self._sent if not each.is_slow and each.started_s < before_s]
        for delivery in slow:
            delivery.is_slow = True
        wake_all(each.waiter for each in slow)


def _kafka_error_in(error: BaseException) -> KafkaError | None:
    from confluent_kafka import KafkaException

    return error.args[0] if isinstance(error, KafkaException) else None


def _finish(deliveries: list[Delivery]) -> None:
    for delivery in deliveries:
        delivery.is_done = True
    wake_all([each.waiter for each in deliveries])


class SharedProducers:
    """The producers of one `Publisher`. Calls with equal options usually need only one."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._producers: list[SharedProducer] = []
        self._lock = threading.Lock()

    def submit(self, delivery: Delivery, options: ProduceOptions) -> None:
        """Begin a delivery. If it must wait, its waiter is woken after SLOW_S and at its end."""
        delivery.is_done = delivery.is_slow = delivery.is_returned = False
        self._queue(delivery, options).begin(delivery)

    def _queue(self, delivery: Delivery, options: ProduceOptions) -> SharedProducer:
        topic = delivery.topic
        settings = (
            topic.session,
            topic.batch_bytes_max,
            options.acks,
            options.compression,
            options.partitioner,
            delivery.must_be_alone,
        )
        with self._lock:
            for producer in self._producers:
                if producer.settings == settings and producer.accept(delivery):
                    return producer
            usable = [each for each in self._producers if not each.is_retired]
            for surplus in [each for each in usable if each.is_idle][:-PRODUCERS_MAX]:
                surplus.retire()
            producer = SharedProducer(settings, partial(self._open, topic, options))
            producer.accept(delivery)
            producer.start()
            self._producers = [*usable, producer]
            return producer

    def _open(self, topic: Topic, options: ProduceOptions) -> Producer:
        producer = options.open_producer(
            topic.session,
            warn=self._warn,
            batch_bytes_max=topic.batch_bytes_max,
            overrides=SETTINGS,
        )
        # The result is not needed, but the request makes the producer ready 0.5 s sooner.
        has_topic(producer, topic.name, timeout_s=topic.session.timeout_s)
        return producer

    def retire(self) -> None:
        # A forked child has none running, and their locks may be held forever.
        for producer in _running.intersection(self._producers):
            producer.retire()

    def close(self) -> None:
        for producer in self._producers:
            producer.close()


_running: Final[set[SharedProducer]] = set()


def _leave_all_to_parent() -> None:
    # With gevent, a producer's thread is a greenlet, which survives the fork. It must neither use
    # nor close the producer.
    leak([each.detach() for each in _running])
    _running.clear()


@atexit.register
def _close_all() -> None:
    for producer in list(_running):
        producer.close()


after_fork(_leave_all_to_parent)
