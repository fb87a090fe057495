"""Commits records together with the offsets of a group."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Final

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from raftlog import ids
from raftlog.admin.queries.groups import Commit
from raftlog.client.errors import ClientError, NotAuthorized, Unreachable
from raftlog.client.session import Session
from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.records.delivery_problems import error_of_kind
from raftlog.records.sending.partitioners import choose_partitioner
from raftlog.records.sending.producers import LINGER_MS, QUEUE_KIB_MAX, RECORD_BYTES_MAX, has_topic
from raftlog.records.sending.transaction_calls import STEP_S, finish, kafka_error_of
from raftlog.records.text.lines import Headers, Record

# After a kill, the target's consumers wait this long, unless the query starts again.
TRANSACTION_S_MAX: Final = 60
ABORT_S_MAX: Final = 1.0
BATCH_BYTES_MAX: Final = 1_000_000
BATCH_MARGIN_BYTES: Final = 256  # Compression can make a batch a little larger.
# Another attempt would get these errors again.
ADVICE: Final = {
    KafkaError.MSG_SIZE_TOO_LARGE: "raise max.message.bytes of the topic",
    KafkaError.INVALID_TIMESTAMP: "raise the topic's limits for the timestamps of messages",
    KafkaError.INVALID_RECORD: "a compacted topic needs --key",
    KafkaError.POLICY_VIOLATION: "if the topic is a mirror, promote it first",
    KafkaError.OFFSET_METADATA_TOO_LARGE: (
        "the offsets can't store the types of so many columns; select fewer, "
        "or raise the brokers' offset.metadata.max.bytes"
    ),
}


class Transactions:
    """The producer of one query. Creating it ends the transactions of all earlier ones.

    `name` is the group and the transactional id. After a ClientError, create a new one.
    """

    def __init__(
        self,
        session: Session,
        name: str,
        target: str,
        *,
        batch_bytes_max: int,
        on_wait: Callable[[], None],
    ) -> None:
        self._target = target
        self._on_wait = on_wait
        self._is_open = False
        refusals = self._refusals = list[KafkaError]()  # More precise than the commit's error.
        settings = {
            "transactional.id": name,
            "transaction.timeout.ms": TRANSACTION_S_MAX * 1000,
            "compression.type": "lz4",
            "partitioner": choose_partitioner(None, session.properties),
            "batch.size": max(min(batch_bytes_max - BATCH_MARGIN_BYTES, BATCH_BYTES_MAX), 1),
            "linger.ms": LINGER_MS,
            "message.max.bytes": RECORD_BYTES_MAX,
            "queue.buffering.max.kbytes": QUEUE_KIB_MAX,
            "queue.buffering.max.messages": 0,
            "allow.auto.create.topics": False,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: refusals.append(error),
        }
        # Only a consumer can make this description of a group. It never joins the group.
        with closing(session.consumer(**{"group.id": name})) as consumer:
            self._group = consumer.consumer_group_metadata()
        self._producer = session.producer(**settings)
        with self._errors():
            # Without this metadata, librdkafka waits up to a second.
            has_topic(self._producer, target, timeout_s=session.timeout_s)
            self._finish(self._producer.init_transactions)

    def send(self, topic: str, records: Sequence[Record], headers: Headers) -> None:
        """Add records to the transaction, each with these further headers."""
        produce = self._producer.produce
        with self._errors():
            self._begin()
            for key, value, own, partition, time_ms, *_ in records:
                while True:
                    try:
                        produce(
                            topic,
                            value,
                            key,
                            partition,
                            timestamp=time_ms,
                            headers=[*own, *headers],
                        )
                        break
                    except BufferError:
                        if not len(self._producer):
                            raise PossibleLoss(f"a row is too large for {topic}") from None
                        self._producer.poll(STEP_S)
                        self._on_wait()

    def commit(self, commits: Mapping[ids.TopicPartition, Commit]) -> None:
        offsets = [
            TopicPartition(*key, each.offset, each.metadata, each.leader_epoch)
            for key, each in commits.items()
        ]
        producer = self._producer
        with self._errors():
            self._begin()
            self._finish(
                lambda wait_s: producer.send_offsets_to_transaction(offsets, self._group, wait_s)
            )
            self._finish(producer.commit_transaction)
        self._is_open = False

    def close(self) -> None:
        # If this fails, the next producer or the timeout ends the transaction.
        if self._is_open:
            with suppress(KafkaException, SystemError):
                self._producer.abort_transaction(ABORT_S_MAX)
        self._is_open = False

    def _begin(self) -> None:
        if not self._is_open:
            self._producer.begin_transaction()
            self._is_open = True

    def _finish(self, call: Callable[[float], object]) -> None:
        finish(call, TRANSACTION_S_MAX, lambda _waited_s: self._on_wait())

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (KafkaException, SystemError) as error:
            cause = kafka_error_of(error)
            if cause is None:
                raise
            is_refusal = bool(self._refusals) and not cause.fatal()
            raise self._explained(self._refusals[0] if is_refusal else cause) from None

    def _explained(self, error: KafkaError) -> ClientError:
        problem = f"can't write into {self._target}: {error.str()}"
        if error.code() in ADVICE:
            return PossibleLoss(f"{problem}; {ADVICE[error.code()]}")
        found = error_of_kind(error, problem.rstrip("."))
        return found if isinstance(found, NotAuthorized) else Unreachable(problem)
