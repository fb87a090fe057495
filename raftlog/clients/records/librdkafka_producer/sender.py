"""Sends records to a topic, with or without transactions.

`Sender.send_all` has these steps:

1. It passes the records to librdkafka, until they end, an error occurs or the user presses Ctrl-C.
2. It waits until each record is acknowledged or has failed. After Ctrl-C, it waits only briefly.
3. With a rejects file, it sends the records of refused batches again, one at a time. A broker
   refuses a whole batch because of one bad record, and this finds the bad ones.
4. With transactions, it commits the open transaction, or aborts it after a failure.

A record counts as acknowledged only when its delivery report has arrived. If the producer passes
on only the reports of errors, the others are counted by what has left its queue.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.clients.connection.deadlines import TimeLimit, limited, until
from raftlog.clients.connection.errors import ClientError, Interrupted
from raftlog.clients.connection.interrupts import Interrupts
from raftlog.clients.connection.session import Session
from raftlog.clients.records.delivery_problems import (
    Refusal,
    ends_sending,
    error_of_kind,
    is_timeout,
    why_key_needed,
    why_no_answer,
    why_refused,
)
from raftlog.clients.records.librdkafka_producer.expiry import ExpiryWatch, expiry_configs
from raftlog.clients.records.librdkafka_producer.producers import offset_of
from raftlog.clients.records.text.record_types import NOW, Chunk, Part, Record, parts_of
from raftlog.clients.records.text.rejects import Rejects

if TYPE_CHECKING:
    from confluent_kafka import KafkaError, Message

    from raftlog.clients.records.librdkafka_producer.connection_watch import WatchedProducer

# Records between two polls for delivery reports. Polling for each record would be slow.
POLL_EVERY: Final = 200
SHOW_EVERY_S: Final = 0.1
# Say why the cluster is silent after this time without an acknowledgement.
SILENCE_S_MAX: Final = 5.0
# librdkafka can't be interrupted, so a call waits at most this long before Ctrl-C is checked.
STEP_S_MAX: Final = 0.5
# After Ctrl-C, wait this long for the acknowledgements that are on the way.
INTERRUPTED_S_MAX: Final = 2.0
# The search for the cause of a timeout may end this long after the deadline.
DIAGNOSIS_S_MAX: Final = 0.5


class Sender:
    """Sends records to a topic, and counts those that were sent, acknowledged and refused."""

    def __init__(
        self,
        session: Session,
        producer: WatchedProducer,
        topic: str,
        *,
        acks: str = "all",
        rejects: Rejects | None = None,
        warn: Callable[[str], object] = lambda text: None,
        advise: Callable[[KafkaError, Refusal], str] = lambda error, refusal: refusal.reason,
    ) -> None:
        """`warn` gets problems that do not end the sending.

        `advise` may extend the reason for a refusal with what the user can do.
        """
        self._latest: dict[int | None, Message] = {}  # By partition: the last acknowledged record.
        self.sent = 0
        self.acknowledged = 0
        self.failed = 0
        # Records in committed transactions; None without transactions.
        self.committed: int | None = None
        self.first_error: KafkaError | None = None
        # A command enters this context before the first record, so that Ctrl-C loses no counts.
        self.interrupts = Interrupts()
        # What is left of it after the last record limits the wait for the acknowledgements.
        self.limit = TimeLimit(math.inf)
        # A caller with many senders shares one watch, and may show its warnings in another way.
        self.expiry_watch = ExpiryWatch()
        self.warn_of_expiry = warn
        self._deadline_s = math.inf
        self._expiry: KafkaError | None = None  # The error of records that miss the deadline.
        # The latest error that `warn_of_refusal` has not shown yet.
        self._unseen_error: KafkaError | None = None
        self._session = session
        self._warn = warn
        self._advise = advise
        self._producer = producer
        self._topic = topic
        self._acks = acks
        self._rejects = rejects
        self._started_s = self._answered_s = monotonic_s()
        self._answered_count = 0  # The acknowledgements that `_answered_s` reflects.
        self._is_silence_explained = False
        self._watch_at_s = self._started_s + SHOW_EVERY_S
        # The records of refused batches. They are sent again only if there is a rejects file.
        self._to_resend: deque[Record] = deque()
        self._is_resending = False
        # True if later records were answered while others waited in `_to_resend`.
        self._is_overtaken = False

    def send_all(
        self,
        records: Iterable[Record],
        *,
        rate: float | None,
        poll_every: int,
        refresh: Callable[[], None],
    ) -> ClientError | None:
        """Send all records and wait for their acknowledgements.

        Returns the error that ended the input early, if there was one.
        """
        problem: ClientError | None = None
        wait_until_s = float("inf")
        try:
            self._enqueue_all(records, rate=rate, poll_every=poll_every, refresh=refresh)
        except (ClientError, OSError) as error:
            problem = ClientError(str(error))
        except KeyboardInterrupt:
            problem = Interrupted("interrupted")
            wait_until_s = monotonic_s() + INTERRUPTED_S_MAX
            self._is_silence_explained = True

        self._deadline_s = monotonic_s() + self.limit.left_s
        try:
            # Without a deadline, each record fails after the delivery timeout.
            while self._is_waiting() and monotonic_s() < wait_until_s:
                if monotonic_s() >= self._deadline_s:
                    self._expire()
                refresh()
                self.interrupts.check()
            if not isinstance(problem, Interrupted):
                self._send_again(refresh)
        except KeyboardInterrupt:
            problem = Interrupted("interrupted")

        while self._to_resend and self._rejects is not None:
            record = self._to_resend.popleft()
            self._rejects.add(record.line, "a record of a refused batch was not sent again")
        refresh()
        if problem is not None and not isinstance(problem, Interrupted):
            problem = ClientError(f"{problem}; {self.outcome}")
        with until(self._deadline_s):
            problem = self._end(problem)
        self._producer.watch.end()
        return problem

    def _expire(self) -> None:
        """Fail all unacknowledged records, so that none is sent after the call has ended."""
        from confluent_kafka import KafkaError

        self._expiry = KafkaError(KafkaError._MSG_TIMED_OUT)
        self._producer.purge()
        self._producer.watch.reset()

    def _enqueue_all(
        self,
        records: Iterable[Record],
        *,
        rate: float | None,
        poll_every: int,
        refresh: Callable[[], None],
    ) -> None:
        """Pass the records to librdkafka, at most `rate` in a second."""
        for part in self.interrupts.awaited(self.parts_of(records, rate=rate)):
            # A slow input may need hours for `poll_every` records.
            if monotonic_s() >= self._watch_at_s:
                self._watch_silence()
            if self.first_error is not None:
                self._stop_after_timeout()
            while rate is not None and (left_s := self.sent / rate - self.elapsed_s) > 0:
                self._poll(min(left_s, SHOW_EVERY_S))
                self._watch_silence()
                refresh()
                self.interrupts.check()
            self._send(part)
            if self.sent % poll_every == 0 or type(part) is Chunk:
                self._poll(0)
                self._note_answers()
                refresh()

    def parts_of(self, records: Iterable[Record], *, rate: float | None) -> Iterable[Part]:
        """Return the records in the parts that are sent in one step."""
        return parts_of(records) if rate is None and self._takes_chunks else records

    @property
    def _takes_chunks(self) -> bool:
        return self._rejects is None

    def _poll(self, timeout_s: float) -> None:
        self._producer.poll(timeout_s)
        self._count_unreported()

    def _count_unreported(self, *, is_flushed: bool = False) -> None:
        """Count the acknowledgements of a producer that reports only errors.

        A failed record stays in its queue until it is reported. Unread log lines are in that queue
        too, so the count may be too low for a moment, but never too high.
        """
        if self._producer.reports_only_errors:
            waiting = 0 if is_flushed else len(self._producer)
            self.acknowledged = max(self.acknowledged, self.sent - self.failed - waiting)

    @property
    def end_offsets(self) -> dict[int, int]:
        """By partition: the offset after the last acknowledged record."""
        end_offsets: dict[int, int] = {}
        for partition, message in self._latest.items():
            note_end(end_offsets, partition, offset_of(message))
        return end_offsets

    @property
    def _has_timed_out(self) -> bool:
        return self.first_error is not None and is_timeout(self.first_error)

    def _stop_after_timeout(self) -> None:
        """Raise ClientError after a timeout, so that no further record is stored behind the gap."""
        if self._has_timed_out:
            raise ClientError("the cluster does not take the records")

    def warn_of_refusal(self) -> None:
        """Wait a moment for the acknowledgements, and warn at once if a record was refused.

        This is for users who type their records.
        """
        self._is_waiting()
        if self._unseen_error is not None:
            self._warn(self.why_refused(self._unseen_error))
            self._unseen_error = None

    def why_refused(self, error: KafkaError) -> str:
        with until(self._deadline_s + DIAGNOSIS_S_MAX if is_timeout(error) else math.inf):
            return self._advise(error, why_refused(self._session, self._topic, error))

    def _is_waiting(self) -> bool:
        """Wait briefly for acknowledgements, and return True if some are still missing."""
        from confluent_kafka import KafkaException

        self._watch_silence()
        try:
            is_waiting = self._producer.flush(SHOW_EVERY_S) > 0
        except KafkaException as error:  # The cluster refuses the producer itself.
            self.first_error = error.args[0]
            self._count_unreported()
            self.failed = self.sent - self.acknowledged
            return False
        self._count_unreported(is_flushed=not is_waiting)
        return is_waiting

    def _watch_silence(self) -> None:
        """Watch for a vanished broker, and warn once if acknowledgements stay away."""
        if monotonic_s() < self._watch_at_s:
            return
        self._watch_connections()
        self._note_answers()
        is_waiting = self.sent > self.acknowledged + self.failed
        silent_s = monotonic_s() - self._answered_s if is_waiting else 0
        if silent_s > STEP_S_MAX and self._acks != "0":
            # These records may time out, and must not arrive after those of the next producer.
            self._producer.watch.forget_unsent()
        if silent_s > SILENCE_S_MAX and not self._is_silence_explained:
            self._is_silence_explained = True
            with until(self._deadline_s):
                reason = why_no_answer(self._session, self._topic) or "the reason is not known"
            self._warn(f"no acknowledgement for {SILENCE_S_MAX:.0f} s, still trying: {reason}")

    def _note_answers(self) -> None:
        """Note the time of new acknowledgements. Reading the clock for each one would be slow."""
        if self._answered_count != self.acknowledged:
            self._answered_count = self.acknowledged
            self._answered_s = monotonic_s()

    def _watch_connections(self) -> None:
        from confluent_kafka import KafkaException

        self._watch_at_s = monotonic_s() + SHOW_EVERY_S
        # Nobody has read the delivery reports and the log lines that arrived during a wait.
        with suppress(KafkaException):  # The next call of the producer raises it again.
            self._poll(0)
        self._producer.watch.begin()

    def _end(self, problem: ClientError | None) -> ClientError | None:
        """Finish after the last wait, and return the error that ends the sending, if any."""
        return problem

    @property
    def outcome(self) -> str:
        """Text for an error message: what happened to the records before the error."""
        if self.failed:
            return f"{self.failed:,} of the records before it failed, and nothing after it was sent"
        return outcome_text(self.sent)

    @property
    def done_count(self) -> int | None:
        """How many of the first records are delivered or in the rejects file, after `send_all`.

        It is None if others are missing between them, or if that is not known.
        """
        if self._rejects is None:
            return self.acknowledged if self.acknowledged == self.sent else None
        if self.first_error is not None and ends_sending(self.first_error):
            return None
        if self.sent > self.acknowledged + self.failed:
            return None
        return self.acknowledged + self._rejects.count

    def _send(self, part: Part) -> None:
        """Send one record, or those of a chunk.

        Waits while the producer's queue is full. Raises ClientError if librdkafka refuses a
        record.
        """
        pairs: Iterable[tuple[bytes | None, bytes | None]]
        if type(part) is Record:
            record = part
            pairs = ((part.key, part.value),)
        else:
            record = part.first
            pairs = part.pairs() if part.later is None else self._as_they_arrive(part.pairs())
        headers: Any = record.headers or None
        partition = record.partition
        timestamp_ms = record.timestamp_ms
        report: Callable[[KafkaError | None, Message], None] = self._delivered
        if self._rejects is not None:
            if record.key is None and self._why_key_needed is not None:
                self._refuse_keyless(record, self._why_key_needed)
                return
            report = partial(self._delivered_or_rejected, record)
        if timestamp_ms != NOW and (
            text := self.expiry_watch.warning(self._topic, timestamp_ms, self._configs)
        ):
            self.warn_of_expiry(text)
        if self.sent == self.acknowledged + self.failed:
            # No record is in flight, so the wait for an acknowledgement begins here.
            self._answered_s = monotonic_s()
            self._answered_count = self.acknowledged
        topic = self._topic
        produce = self._producer.produce
        # confluent-kafka reads keyword arguments slowly, so only records that need them get them.
        is_plain = headers is None and timestamp_ms == NOW
        for key, value in pairs:
            while True:
                try:
                    if is_plain:
                        produce(topic, value, key, partition, report)
                    else:
                        produce(
                            topic,
                            value,
                            key,
                            partition,
                            report,
                            timestamp=timestamp_ms,
                            headers=headers,
                        )
                    self.sent += 1
                    break
                except BufferError:
                    self._watch_silence()
                    self._poll(SHOW_EVERY_S)
                    self.interrupts.check()
                    self._stop_after_timeout()
                except _kafka_exception() as error:
                    self.first_error = self.first_error or error.args[0]
                    problem = f"record {self.sent + 1}: {self.why_refused(error.args[0])}"
                    if self._rejects is None:
                        raise ClientError(problem) from None
                    self._rejects.add(record.line, problem)
                    break

    def _as_they_arrive[T](self, pairs: Iterator[T]) -> Iterator[T]:
        """Watch a slow chunk as `_enqueue_all` watches single records. A failure ends it."""
        for pair in self.interrupts.awaited(pairs):
            if monotonic_s() >= self._watch_at_s:
                self._watch_silence()
                self._stop_after_timeout()
            yield pair
            if self.first_error is not None:
                return

    def _configs(self, topic: str) -> Mapping[str, str]:
        return self.limit.run(partial(expiry_configs, self._session, topic))

    @cached_property
    def _why_key_needed(self) -> Refusal | None:
        return why_key_needed(self._session, self._topic)

    def _refuse_keyless(self, record: Record, refusal: Refusal) -> None:
        """Reject a record without a key for a compacted topic, without sending it.

        The broker would refuse its whole batch. The other records of that batch would then arrive
        late, and replace newer values of their keys.
        """
        from confluent_kafka import KafkaError

        assert self._rejects is not None
        error = KafkaError(KafkaError.INVALID_RECORD)
        self.sent += 1
        self._fail(error)
        self._rejects.add(record.line, self._advise(error, refusal))

    def _fail(self, error: KafkaError) -> None:
        """Count a failed record.

        An error that ends the sending replaces one that concerns a single record.
        """
        self.failed += 1
        self._unseen_error = error
        if self.first_error is None or (
            self._rejects is not None and ends_sending(error) and not ends_sending(self.first_error)
        ):
            self.first_error = error

    def _delivered(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self._latest[message.partition()] = message
            self.acknowledged += 1
        else:
            self._fail(self._expiry or error)

    def _delivered_or_rejected(
        self, record: Record, error: KafkaError | None, message: Message
    ) -> None:
        """Handle a delivery report when there is a rejects file.

        A broker refuses a whole batch because of one record. So a refused record is rejected only
        after it was sent again on its own, or after a timeout.
        """
        assert self._rejects is not None
        error = None if error is None else self._expiry or error
        if error is not None and not self._is_resending and not is_timeout(error):
            self.sent -= 1
            self._to_resend.append(record)
            return
        self._is_overtaken |= bool(self._to_resend) and not self._is_resending
        self._delivered(error, message)
        if error is not None:
            self._rejects.add(record.line, self.why_refused(error))

    def _send_again(self, refresh: Callable[[], None]) -> None:
        """Send the records of refused batches, one in each batch."""
        self._is_resending = True
        if self._is_overtaken and not self._has_timed_out:
            self._warn(
                f"{len(self._to_resend):,} records of refused batches are sent again, "
                "so they come after later records, also of the same key"
            )
        while self._to_resend and not self._has_timed_out:
            self._send(self._to_resend.popleft())
            while self._is_waiting():
                refresh()
                self.interrupts.check()

    @property
    def elapsed_s(self) -> float:
        return monotonic_s() - self._started_s

    @property
    def is_complete(self) -> bool:
        """True if all records were acknowledged, and nothing was refused."""
        return (
            not self.failed
            and self.acknowledged == self.sent
            and not (self._rejects and self._rejects.count)
        )

    @property
    def counts(self) -> str:
        acknowledged = None if self._acks == "0" else self.acknowledged
        counts = counts_text(sent=self.sent, acknowledged=acknowledged, failed=self.failed)
        return counts if self.committed is None else f"{counts}, {self.committed:,} committed"


def _kafka_exception() -> type[Exception]:
    """Import the class only after an error, because an import for each record is slow."""
    from confluent_kafka import KafkaException

    return KafkaException


def counts_text(*, sent: int, acknowledged: int | None, failed: int) -> str:
    answers = (
        "without acknowledgement" if acknowledged is None else f"{acknowledged:,} acknowledged"
    )
    return f"{sent:,} sent, {answers}, {failed:,} failed"


def outcome_text(sent: int) -> str:
    return "the records before it were sent, nothing after it" if sent else "nothing was sent"


def skip_advice(written: int) -> str:
    return f"to continue, skip the {counted(written, 'record')} already written"


def note_end(end_offsets: dict[int, int], partition: int | None, offset: int | None) -> None:
    """Note the latest acknowledged record of a partition. Without its offset, no end is known."""
    assert partition is not None
    if offset is None:
        end_offsets.pop(partition, None)
    else:
        end_offsets[partition] = offset + 1


class _TimedOut(ClientError):
    """A step of a transaction has timed out.

    It is not Unreachable: the cluster may be waiting for another producer.
    """


class TransactionalSender(Sender):
    """Sends records in transactions of `size` records, or all in one."""

    committed: int

    def __init__(
        self,
        session: Session,
        producer: WatchedProducer,
        topic: str,
        *,
        size: int | None,
        timeout_s: float,
        **options: Any,
    ) -> None:
        """`options` are those of Sender. Raises ClientError if the cluster refuses the producer."""
        super().__init__(session, producer, topic, **options)
        self.committed = 0
        self._size = size
        self._timeout_s = timeout_s
        self._is_open = False
        self._is_in_doubt = False  # True if a commit has timed out and may still succeed.
        self._do(producer.init_transactions, timeout_s)

    @property
    def _takes_chunks(self) -> bool:
        return self._size is None

    def _send(self, part: Part) -> None:
        if not self._is_open:
            self._do(self._producer.begin_transaction)
            self._is_open = True
        super()._send(part)
        if self.sent - self.committed == self._size:
            self._commit()

    def _commit(self) -> None:
        try:
            self._do(self._producer.commit_transaction, self._timeout_s)
        except _TimedOut:
            # If a record is still unacknowledged, librdkafka has not sent the commit yet.
            self._is_in_doubt = self.acknowledged == self.sent
            raise
        self.committed = self.sent
        self._is_open = False

    def _end(self, problem: ClientError | None) -> ClientError | None:
        try:
            if problem is None and self._is_open:
                self._commit()
        except ClientError as error:
            problem = ClientError(f"{error}; {self.outcome}")
        if self._is_open:
            # If this fails, the coordinator aborts the transaction after its timeout.
            with suppress(ClientError):
                self._do(self._producer.abort_transaction, self._timeout_s)
        return problem

    @property
    def outcome(self) -> str:
        committed = (
            f"{self.committed:,} records before it are committed"
            if self.committed
            else "nothing is committed"
        )
        if self._is_in_doubt:
            return (
                "the last transaction may or may not be committed; "
                f"{self.committed:,} records before it are committed"
            )
        return f"the transaction was aborted; {committed}"

    @property
    def done_count(self) -> int | None:
        return None if self._is_in_doubt else self.committed

    def _do(self, step: Callable[..., object], timeout_s: float | None = None) -> None:
        """Run one of librdkafka's transaction calls, in waits of STEP_S_MAX.

        After Ctrl-C, the call has at most INTERRUPTED_S_MAX left. Raises ClientError.
        """
        from confluent_kafka import KafkaError, KafkaException

        deadline_s = monotonic_s() + limited(timeout_s or 0)
        arguments = () if timeout_s is None else (STEP_S_MAX,)
        while True:
            try:
                step(*arguments)
                return
            except KafkaException as error:
                if self.interrupts.count:
                    deadline_s = min(deadline_s, monotonic_s() + INTERRUPTED_S_MAX)
                # After a timeout, librdkafka continues the step, and the next call waits for it.
                cause = error.args[0]
                # It may name the last error instead, such as a coordinator that is loading.
                is_pending = cause.code() == KafkaError._TIMED_OUT or cause.retriable()
                if not is_pending or monotonic_s() >= deadline_s:
                    step_name = step.__name__.replace("_", " ")
                    raise _refusal(cause, f"{step_name}: {cause.str()}") from None
            self._watch_connections()


def _refusal(error: KafkaError, text: str) -> ClientError:
    return _TimedOut(text) if is_timeout(error) else error_of_kind(error, text)
