"""Creates the librdkafka producers that a `Sender` uses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.extras import needed_for
from raftlog.clients.connection.deadlines import limited
from raftlog.clients.connection.session import TIMEOUT_S_DEFAULT, Session, silent_logger

from .partitioners import choose_partitioner

if TYPE_CHECKING:
    from confluent_kafka import Message, Producer

    from .connection_watch import WatchedProducer

ALL_REPLICAS: Final = ("all", "-1")  # Values of acks.
COMPRESSIONS: Final = ("none", "gzip", "snappy", "lz4", "zstd")
DELIVERY_TIMEOUT_S_DEFAULT: Final = 120.0  # Kafka's delivery.timeout.ms.
RECORD_BYTES_MAX: Final = 100_000_000  # The limit that matters is the topic's max.message.bytes.
# Records that are not acknowledged yet. The largest record must fit.
QUEUE_KIB_MAX: Final = 128 * 1024
SETUP_S_MAX: Final = 30.0  # librdkafka's default for opening a connection.
# A producer outlives an outage. By default, it would find the broker up to 10 s after its return.
RECONNECT_MS_MAX: Final = 500
LINGER_MS: Final = 5
BATCH_BYTES_DEFAULT: Final = 1_000_000  # librdkafka's batch.size.


def open_producer(session: Session, settings: Mapping[str, object]) -> WatchedProducer:
    """Return a producer with these settings of librdkafka. Raises ClientError."""
    with needed_for("sending records"):
        from .connection_watch import WatchedProducer

    session.reach()
    # The watch can't reset a connection that is still being opened.
    setup_s = min(max(session.timeout_s, TIMEOUT_S_DEFAULT), SETUP_S_MAX)
    setup = {
        "socket.connection.setup.timeout.ms": round(1000 * setup_s),
        "reconnect.backoff.max.ms": RECONNECT_MS_MAX,
        "throttle_cb": lambda each: session.known.note_throttle(ApiKey.PRODUCE, each.throttle_time),
    }
    return WatchedProducer(
        session, {**session.client_settings(), **setup, **settings}, silent_logger()
    )


def settings_for(
    session: Session,
    *,
    acks: str,
    compression: str,
    delivery_timeout_s: float,
    transactional_id: str | None,
    lingers: bool,
    batch_bytes_max: int,
    partitioner: str | None,
) -> dict[str, Any]:
    """Return the settings of a producer, which is idempotent if it waits for all replicas.

    It creates no topics. `batch_bytes_max` is the topic's max.message.bytes, or 0 if that is not
    known.
    """
    timeout_ms = int(delivery_timeout_s * 1000)
    settings: dict[str, Any] = {
        "acks": acks,
        "enable.idempotence": acks in ALL_REPLICAS,
        "compression.type": compression,
        "message.max.bytes": RECORD_BYTES_MAX,
        "queue.buffering.max.kbytes": QUEUE_KIB_MAX,
        "linger.ms": LINGER_MS if lingers else 0,
        "delivery.timeout.ms": timeout_ms,
        "allow.auto.create.topics": False,
        "partitioner": choose_partitioner(partitioner, session.properties),
    }
    if fitted_batch_bytes(batch_bytes_max) < BATCH_BYTES_DEFAULT:
        settings["batch.size"] = batch_bytes_max
    if transactional_id is not None:
        settings |= {"transactional.id": transactional_id, "transaction.timeout.ms": timeout_ms}
    return settings


def fitted_batch_bytes(size_bytes_max: int) -> int:
    """Return the size of batches for a topic's max.message.bytes, which is 0 if it is unknown."""
    return min(size_bytes_max or BATCH_BYTES_DEFAULT, BATCH_BYTES_DEFAULT)


def offset_of(message: Message) -> int | None:
    """Return the offset of an acknowledged record, or None if librdkafka has not learned it."""
    offset = message.offset()
    return None if offset is None or offset < 0 else offset


def has_topic(producer: Producer, topic: str, *, timeout_s: float) -> bool:
    """Return True if the topic exists, and False if it does not or if that is not known.

    The producer needs this metadata anyway. A request with our own client would import the whole
    protocol, which takes longer than sending a record.
    """
    from confluent_kafka import KafkaException

    try:
        # librdkafka requests the id of an idempotent producer when metadata arrives and a broker is
        # connected. The first answer arrives too early for that. Without a second one, librdkafka
        # waits for 0.5 s.
        producer.list_topics(topic, limited(timeout_s))
        return producer.list_topics(topic, limited(timeout_s)).topics[topic].error is None
    except KafkaException:
        return False
