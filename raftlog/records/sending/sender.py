"""Sends records to a topic, with or without transactions, for `Admin.produce` and
`raftlog produce`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.errors import ClientError, Interrupted
from raftlog.client.interrupts import Interrupts
from raftlog.client.session import Session
from raftlog.records.delivery_problems import (
    ends_sending,
    error_of_kind,
    is_timeout,
    why_key_needed,
    why_no_answer,
    why_refused,
)
from raftlog.records.text.lines import ANY_PARTITION, NOW, Record
from raftlog.records.text.rejects import Rejects

if TYPE_CHECKING:
    from confluent_kafka import KafkaError, Message, Producer

# Records between two polls for delivery reports. Polling for each record would be slow.
POLL_EVERY: Final = 200
SHOW_EVERY_S: Final = 0.1
# Say why the cluster is silent after this time without an acknowledgement.
SILENCE_S_MAX: Final = 5.0
# Ctrl-C works after this time at the latest: librdkafka does not return earlier.
STEP_S_MAX: Final = 0.5
# After Ctrl-C, wait this long for the acknowledgements that are on the way.
INTERRUPTED_S_MAX: Final = 2.0


class Sender:
    """Sends records to a topic, and counts those that were sent, acknowledged and refused."""

    def __init__(
        self,
        session: Session,
        producer: Producer,
        topic: str,
        *,
        acks: str = "all",
        rejects: Rejects | None = None,
        warn: Callable[[str], object] = lambda text: None,
        advise: Callable[[KafkaError, str], str] = lambda error, reason: reason,
    ) -> None:
        """`warn` gets problems that do not end the sending.

        `advise` may add to the reason for a refusal what the user can do.
        """
        # By partition: the offset after the last acknowledged record.
        self.end_offsets: dict[int, int] = {}
        self.sent = self.acknowledged = self.failed = 0
        # Records in committed transactions; None without transactions.
        self.committed: int | None = None
        self.first_error: KafkaError | None = None
        # A command enters it before the first record, so that Ctrl-C loses no counts.
        self.interrupts = Interrupts()
        # The latest one that a user who types records has not seen.
        self._unseen_error: KafkaError | None = None
        self._session = session
        self._warn = warn
        self._advise = advise
        self._producer = producer
        self._topic = topic
        self._acks = acks
        self._rejects = rejects
        self._started_s = self._answered_s = time.monotonic()
        self._is_silence_explained = False
        # The records of refused batches, if there are `rejects`.
        self._again: deque[Record] = deque()
        self._are_alone = self._is_overtaken = False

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
            for record in self.interrupts.awaited(records):
                if self._has_timed_out:
                    raise ClientError("the cluster does not take the records")
                while rate is not None and (left_s := self.sent / rate - self.elapsed_s) > 0:
                    self._producer.poll(min(left_s, SHOW_EVERY_S))
                    self._explain_silence()
                    refresh()
                    self.interrupts.check()
                self._send(record)
                if self.sent % poll_every == 0:
                    self._producer.poll(0)
                    refresh()
        except (ClientError, OSError) as error:
            problem = ClientError(f"{error}; {self.outcome}")
        except KeyboardInterrupt:
            problem, wait_until_s = Interrupted("interrupted"), time.monotonic() + INTERRUPTED_S_MAX
            self._is_silence_explained = True
        try:
            # Each record fails after the delivery time-out.
            while self._is_waiting() and time.monotonic() < wait_until_s:
                refresh()
                self.interrupts.check()
            if not isinstance(problem, Interrupted):
                self._send_again(refresh)
        except KeyboardInterrupt:
            problem = Interrupted("interrupted")
        while self._again and self._rejects is not None:
            self._rejects.add(
                self._again.popleft().line, "a record of a refused batch was not sent again"
            )
        refresh()
        return self._end(problem)

    @property
    def _has_timed_out(self) -> bool:
        return self.first_error is not None and is_timeout(self.first_error)

    def warn_of_refusal(self) -> None:
        """Wait a moment for the acknowledgements, and warn at once if a record was refused.

        This is for users who type their records.
        """
        self._is_waiting()
        if self._unseen_error is not None:
            self._warn(self.why_refused(self._unseen_error))
            self._unseen_error = None

    def why_refused(self, error: KafkaError) -> str:
        return self._advise(error, why_refused(self._session, self._topic, error))

    def _is_waiting(self) -> bool:
        """Wait for acknowledgements for a while. False if there are none left to wait for."""
        from confluent_kafka import KafkaException

        self._explain_silence()
        try:
            return self._producer.flush(SHOW_EVERY_S) > 0
        except KafkaException as error:  # The cluster refuses the producer itself.
            self.first_error, self.failed = error.args[0], self.sent - self.acknowledged
            return False

    def _explain_silence(self) -> None:
        """Say once why there are no acknowledgements, if that is so for a while."""
        is_silent = (
            self.sent > self.acknowledged + self.failed
            and time.monotonic() - self._answered_s > SILENCE_S_MAX
        )
        if is_silent and not self._is_silence_explained:
            self._is_silence_explained = True
            reason = why_no_answer(self._session, self._topic) or "the reason is not known"
            self._warn(f"no acknowledgement for {SILENCE_S_MAX:.0f} s, still trying: {reason}")

    def _end(self, problem: ClientError | None) -> ClientError | None:
        """All records were acknowledged or have failed. Returns the error that ends the sending."""
        return problem

    @property
    def outcome(self) -> str:
        """What was done before an error ended the input."""
        return (
            "the records before it were sent, nothing after it" if self.sent else "nothing was sent"
        )

    def _send(self, record: Record) -> None:
        """Send one record.

        Waits while the producer's queue is full. Raises ClientError if librdkafka refuses the
        record.
        """
        from confluent_kafka import KafkaException

        arguments: dict[str, Any] = {
            "key": record.key,
            "value": record.value,
            "headers": record.headers or None,
            "on_delivery": self._delivered,
        }
        if self._rejects is not None:
            if record.key is None and self._why_key_needed is not None:
                self._refuse_keyless(record, self._why_key_needed)
                return
            arguments["on_delivery"] = partial(self._delivered_or_rejected, record)
        if record.partition != ANY_PARTITION:
            arguments["partition"] = record.partition
        if record.timestamp_ms != NOW:
            arguments["timestamp"] = record.timestamp_ms
        if self.sent == self.acknowledged + self.failed:
            self._answered_s = time.monotonic()  # There was nothing to answer.
        while True:
            try:
                self._producer.produce(self._topic, **arguments)
                self.sent += 1
                return
            except BufferError:
                self._explain_silence()
                self._producer.poll(SHOW_EVERY_S)
                self.interrupts.check()
            except KafkaException as error:
                self.first_error = self.first_error or error.args[0]
                problem = f"record {self.sent + 1}: {self.why_refused(error.args[0])}"
                if self._rejects is None:
                    raise ClientError(problem) from None
                self._rejects.add(record.line, problem)
                return

    @cached_property
    def _why_key_needed(self) -> str | None:
        return why_key_needed(self._session, self._topic)

    def _refuse_keyless(self, record: Record, reason: str) -> None:
        """The broker would refuse its whole batch.

        The other records would then arrive late, and replace newer values of their keys.
        """
        from confluent_kafka import KafkaError

        assert self._rejects is not None
        error = KafkaError(KafkaError.INVALID_RECORD)
        self.sent += 1
        self._fail(error)
        self._rejects.add(record.line, self._advise(error, reason))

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
            self.end_offsets[message.partition() or 0] = (message.offset() or 0) + 1
            self.acknowledged += 1
            self._answered_s = time.monotonic()
        else:
            self._fail(error)

    def _delivered_or_rejected(
        self, record: Record, error: KafkaError | None, message: Message
    ) -> None:
        """A broker refuses a whole batch for one of its records, so each is sent again on its own."""
        assert self._rejects is not None
        if error is not None and not self._are_alone and not is_timeout(error):
            self.sent -= 1
            self._again.append(record)
            return
        self._is_overtaken |= bool(self._again) and not self._are_alone
        self._delivered(error, message)
        if error is not None:
            self._rejects.add(record.line, self.why_refused(error))

    def _send_again(self, refresh: Callable[[], None]) -> None:
        """Send the records of refused batches, one in each batch."""
        self._are_alone = True
        if self._is_overtaken and not self._has_timed_out:
            self._warn(
                f"{len(self._again):,} records of refused batches are sent again, "
                "so they come after later records, also of the same key"
            )
        while self._again and not self._has_timed_out:
            self._send(self._again.popleft())
            while self._is_waiting():
                refresh()
                self.interrupts.check()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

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
        acknowledged = (
            f"{self.acknowledged:,} acknowledged"
            if self._acks != "0"
            else "without acknowledgement"
        )
        committed = "" if self.committed is None else f", {self.committed:,} committed"
        return f"{self.sent:,} sent, {acknowledged}, {self.failed:,} failed{committed}"


class _TimedOut(ClientError):
    """A step of a transaction has no answer.

    It is not Unreachable: the cluster may be waiting for another producer.
    """


class TransactionalSender(Sender):
    """Sends records in transactions of `size` records, or all in one."""

    committed: int

    def __init__(
        self,
        session: Session,
        producer: Producer,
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
        self._is_in_doubt = False  # A commit has no answer.
        self._do(producer.init_transactions, timeout_s)

    def _send(self, record: Record) -> None:
        if not self._is_open:
            self._do(self._producer.begin_transaction)
            self._is_open = True
        super()._send(record)
        if self.sent - self.committed == self._size:
            self._commit()

    def _commit(self) -> None:
        try:
            self._do(self._producer.commit_transaction, self._timeout_s)
        except _TimedOut:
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
            # The coordinator aborts the transaction after its time-out.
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

    def _do(self, step: Callable[..., object], timeout_s: float | None = None) -> None:
        """Take a step of a transaction.

        After Ctrl-C, it has little time left. Raises ClientError.
        """
        from confluent_kafka import KafkaError, KafkaException

        deadline_s = time.monotonic() + (timeout_s or 0)
        while True:
            try:
                step(*(() if timeout_s is None else (STEP_S_MAX,)))
                return
            except KafkaException as error:
                if self.interrupts.count:
                    deadline_s = min(deadline_s, time.monotonic() + INTERRUPTED_S_MAX)
                # After a time-out, the step continues.
                if error.args[0].code() != KafkaError._TIMED_OUT or time.monotonic() >= deadline_s:
                    raise _refusal(
                        error.args[0], f"{step.__name__.replace('_', ' ')}: {error.args[0].str()}"
                    ) from None


def _refusal(error: KafkaError, text: str) -> ClientError:
    return _TimedOut(text) if is_timeout(error) else error_of_kind(error, text)
