"""Writes into topics in transactions, so that a job commits its position with its output.

A broker answers "fenced" also after a transaction has timed out, as in each long outage. So that
error is transient. Only the stored position tells the next attempt that a rival has taken over.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import Code
from raftlog.base.extras import needed_for
from raftlog.base.ids import TopicName, TopicPartition
from raftlog.clients.admin.queries.configs import BROKER, visible_configs
from raftlog.clients.admin.queries.groups import Commit
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.clients.connection.lookups import TRANSACTION
from raftlog.clients.connection.session import Session
from raftlog.clients.records.delivery_problems import error_of_kind, why_refused
from raftlog.clients.records.librdkafka_producer.producers import (
    LINGER_MS,
    QUEUE_KIB_MAX,
    RECORD_BYTES_MAX,
    has_topic,
    open_producer,
)
from raftlog.clients.records.librdkafka_producer.transaction_calls import (
    STEP_S,
    finish,
    kafka_error_of,
)
from raftlog.pipelines.job_state.problems import Cause

from .credentials import LibrdkafkaLogin
from .failures import explained, failure_of

if TYPE_CHECKING:
    from confluent_kafka import KafkaError, Message

# After a job is killed, the consumers of its topics wait this long, unless it starts again.
TRANSACTION_S_MAX: Final = 60
TIMEOUT_LIMIT: Final = "transaction.max.timeout.ms"
TIMEOUT_LIMIT_MS_DEFAULT: Final = 900_000
ABORT_S_MAX: Final = 1.0
BATCH_BYTES_MAX: Final = 1_000_000
BATCH_MARGIN_BYTES: Final = 256  # Compression can make a batch a little larger.
REBOOTSTRAP_VERSION_MIN: Final = (2, 10)  # An older librdkafka refuses the setting.
# Another attempt would get these errors again.
LASTING_CODES: Final = (
    Code.MESSAGE_TOO_LARGE,
    Code.INVALID_TIMESTAMP,
    Code.INVALID_RECORD,
    Code.POLICY_VIOLATION,
    Code.OFFSET_METADATA_TOO_LARGE,
)


class TimeoutRefused(Unreachable):
    """The cluster does not allow such long transactions."""


def timeout_limit_s(brokers: Brokers, transactional_id: str) -> int:
    """Return the cluster's limit, or Kafka's default if that is hidden. Raises ClientError."""
    node_id, _, _ = brokers.retry(lambda: brokers.coordinator(transactional_id, TRANSACTION))
    (configs,) = visible_configs(brokers, BROKER, [str(node_id)], [TIMEOUT_LIMIT]).values()
    return int(configs.get(TIMEOUT_LIMIT, TIMEOUT_LIMIT_MS_DEFAULT)) // 1000


class TransactionalWriter:
    """One transactional producer. Creating it ends the transactions of all earlier ones.

    The methods raise NotAuthorized, Refused with one of LASTING_CODES, and Unreachable. After any
    error, create a new writer, and then read the stored position again.

    Args:
        topics: Those that it will write. An error of no particular topic names the first.
        message_bytes_max: The smallest `max.message.bytes` of these topics.
        timeout_s: How long a transaction may last.
        settings: They override the usual ones of librdkafka.
        advice: What to do about an error, by its code.
        on_wait: It gets the seconds for which the cluster has not answered, and may raise.
    """

    def __init__(
        self,
        session: Session,
        transactional_id: str,
        topics: Sequence[TopicName],
        *,
        message_bytes_max: int = RECORD_BYTES_MAX,
        timeout_s: int = TRANSACTION_S_MAX,
        settings: Mapping[str, object] = {},
        advice: Mapping[int, str] = {},
        on_wait: Callable[[float], object] = lambda _waited_s: None,
    ) -> None:
        self._session = session
        self._id = transactional_id
        self._topic = topics[0]
        self._advice = advice
        self._on_wait = on_wait
        self._refusals: list[tuple[TopicName, KafkaError]] = []  # More exact than a commit's error.
        # A record with its own callback must call this one, too. It does not refer to the writer,
        # because a reference cycle would keep the producer's threads alive.
        self.on_delivery = partial(_note_refusal, self._refusals)
        usual = {
            "transactional.id": transactional_id,
            "transaction.timeout.ms": timeout_s * 1000,
            "compression.type": "lz4",
            "batch.size": max(min(message_bytes_max - BATCH_MARGIN_BYTES, BATCH_BYTES_MAX), 1),
            "linger.ms": LINGER_MS,
            "message.max.bytes": RECORD_BYTES_MAX,
            "queue.buffering.max.kbytes": QUEUE_KIB_MAX,
            "queue.buffering.max.messages": 0,
            "allow.auto.create.topics": False,
            **_without_rebootstrap(),
            "delivery.report.only.error": True,
            "on_delivery": self.on_delivery,
        }
        self._login = LibrdkafkaLogin(session)
        self._producer = open_producer(session, {**usual, **settings})
        with self._aborting():
            for topic in topics:
                self.look_up(topic)
            self._finish(self._producer.init_transactions)

    def look_up(self, topic: TopicName) -> None:
        """Fetch a topic's metadata. Otherwise librdkafka waits up to a second for each topic."""
        has_topic(self._producer, topic, timeout_s=self._session.timeout_s)

    @contextmanager
    def transaction(self) -> Iterator[Callable[..., object]]:
        """Yield librdkafka's `produce`. Commit at the end, or abort after any exception."""
        with self._aborting():
            self._producer.begin_transaction()
            yield self._producer.produce
            self._finish(self._producer.commit_transaction)

    def flush(self) -> None:
        """Wait until the records of the open transaction are written."""
        started_s = time.monotonic()
        # After a refusal, librdkafka may keep the later records until they time out.
        while self._producer.flush(STEP_S) and not self._refusals:
            self._note_wait(time.monotonic() - started_s)
        if self._refusals:
            raise self._explained(*self._refusals[0])

    def send_offsets(self, commits: Mapping[TopicPartition, Commit]) -> None:
        """Add offsets to the open transaction. Their group is named like the transactional id."""
        import confluent_kafka

        offsets = [
            confluent_kafka.TopicPartition(*key, each.offset, each.metadata, each.leader_epoch)
            for key, each in commits.items()
        ]
        self._finish(partial(self._producer.send_offsets_to_transaction, offsets, self._group))

    @cached_property
    def _group(self) -> Any:
        """Only a consumer can make this description of a group. It never joins the group."""
        with closing(self._session.consumer(**{"group.id": self._id})) as consumer:
            return consumer.consumer_group_metadata()

    def _finish(self, call: Callable[[float], object]) -> None:
        self._watch_connections()  # `send_offsets_to_transaction` can outlast its timeout.
        finish(call, TRANSACTION_S_MAX, self._note_wait)

    def _note_wait(self, waited_s: float) -> None:
        # After any other change than a password, the wait times out, and a new writer follows.
        self._login.update(self._producer)
        self._watch_connections()
        self._on_wait(waited_s)

    def _watch_connections(self) -> None:
        self._producer.poll(0)  # The watch needs librdkafka's log.
        self._producer.watch.begin()

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        from confluent_kafka import KafkaException

        try:
            yield
        except BaseException as error:
            # If this fails, the next writer or the timeout ends the transaction.
            with suppress(KafkaException, SystemError):
                self._producer.abort_transaction(ABORT_S_MAX)
            if isinstance(error, SystemError) and isinstance(error.__cause__, KeyboardInterrupt):
                raise error.__cause__ from None  # Ctrl-C has met a callback of librdkafka.
            if isinstance(error, BufferError):
                problem = f"the records for {self._topic} are too large"
                raise Refused(Code.MESSAGE_TOO_LARGE, problem) from None
            if (cause := kafka_error_of(error)) is None:
                raise
            is_refusal = self._refusals and not (cause.fatal() or _is_purge(self._refusals[0][1]))
            topic, cause = self._refusals[0] if is_refusal else (self._topic, cause)
            raise self._explained(topic, cause) from None
        finally:
            self._producer.watch.end()

    def _explained(self, topic: TopicName, error: KafkaError) -> ClientError:
        reason = error.str().rstrip(".")
        if error.code() in self._advice:
            reason += f"; {self._advice[error.code()]}"
        elif error.code() == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
            reason += f"; it needs WRITE on the transactional id {self._id}"
        else:
            reason = why_refused(self._session, topic, error).reason.rstrip(".")
        found = error_of_kind(error, f"can't write into {topic}: {reason}")
        is_lasting = error.code() in LASTING_CODES or isinstance(found, NotAuthorized)
        failure = failure_of(found)
        is_too_long = error.code() == error.INVALID_TRANSACTION_TIMEOUT
        transient = TimeoutRefused if is_too_long else Unreachable
        outcome = found if is_lasting else transient(str(found))
        code = None if failure.code is Cause.ERROR else failure.code
        figures = {**failure.figures, "topic": topic, "transactional_id": self._id}
        return explained(outcome, code, **figures)


def _without_rebootstrap() -> dict[str, str]:
    """With it, `send_offsets` hangs after all brokers were down. A new writer bootstraps anyway."""
    with needed_for("sending records"):
        from confluent_kafka import libversion

    text, _ = libversion()
    major, minor, *_ = text.split(".")
    is_known = (int(major), int(minor)) >= REBOOTSTRAP_VERSION_MIN
    return {"metadata.recovery.strategy": "none"} if is_known else {}


def _is_purge(error: KafkaError) -> bool:
    return error.code() in (error._PURGE_QUEUE, error._PURGE_INFLIGHT)


def _note_refusal(
    refusals: list[tuple[TopicName, KafkaError]], error: KafkaError | None, message: Message
) -> None:
    # A refusal purges the queue. Those records may be reported first, but they are not the cause.
    if error is not None and (not refusals or _is_purge(refusals[0][1])):
        refusals[:] = [(str(message.topic()), error)]
