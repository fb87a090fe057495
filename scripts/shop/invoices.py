"""Writes exactly one invoice for each record of `orders`. Run one: `python -m shop.invoices`."""

import logging
import signal
import threading
from contextlib import closing

from confluent_kafka import Consumer, KafkaException, Message, Producer, TopicPartition
from pydantic import ValidationError

from . import settings
from .events import INVALID_ORDERS, INVOICES, ORDERS, Invoice, Order

TAX_PERCENT = 20  # Prices include it.
ORDERS_PER_TRANSACTION_MAX = 500
POLL_S = 0.5
START_TIMEOUT_S = 30
RESTART_PAUSE_S = 1

log = logging.getLogger("shop.invoices")


def invoice_for(order: Order) -> Invoice:
    net_cents = order.cents * 100 // (100 + TAX_PERCENT)
    return Invoice(
        order=order.id,
        customer=order.customer,
        net_cents=net_cents,
        tax_cents=order.cents - net_cents,
        currency=order.currency,
    )


def write_invoices(messages: list[Message], producer: Producer, consumer: Consumer) -> None:
    """Commit the invoices and the consumer's new position together."""
    producer.begin_transaction()
    for message in messages:
        try:
            order = Order.model_validate_json(message.value() or b"")
        except ValidationError:
            log.warning("the record at offset %s is not an order", message.offset())
            producer.produce(INVALID_ORDERS, message.value(), key=message.key())
        else:
            producer.produce(INVOICES, invoice_for(order).model_dump_json(), key=order.id)
    producer.send_offsets_to_transaction(ends_of(messages), consumer.consumer_group_metadata())
    producer.commit_transaction()


def ends_of(messages: list[Message]) -> list[TopicPartition]:
    """Return the offset after the last message of each partition."""
    ends = {message.partition(): message.offset() + 1 for message in messages}
    return [TopicPartition(ORDERS, partition, end) for partition, end in ends.items()]


def next_orders(consumer: Consumer) -> list[Message]:
    orders = []
    for message in consumer.consume(ORDERS_PER_TRANSACTION_MAX, POLL_S):
        error = message.error()
        if error is None:
            orders.append(message)
        elif error.fatal():
            raise KafkaException(error)
        else:
            log.warning("%s", error.str())  # The consumer recovers by itself.
    return orders


def follow_orders(stop: threading.Event) -> None:
    """Write invoices from the last committed position on. Raises KafkaException."""
    cluster = settings.client_config()
    # With librdkafka's default recovery, a transaction can hang after all nodes were down.
    recovery = {"metadata.recovery.strategy": "none"}
    producer = Producer({**cluster, **recovery, "transactional.id": "invoices"})
    # This ends the transaction that an earlier producer has left open.
    producer.init_transactions(START_TIMEOUT_S)
    group = {
        "group.id": "invoices",
        "group.protocol": "consumer",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    with closing(Consumer({**cluster, **group})) as consumer:
        consumer.subscribe([ORDERS])
        while not stop.is_set():
            if messages := next_orders(consumer):
                write_invoices(messages, producer, consumer)


def run(stop: threading.Event) -> None:
    while not stop.is_set():
        try:
            follow_orders(stop)
        except KafkaException as error:
            if error.args[0].fatal():  # For example, a newer process has taken over.
                raise
            log.warning("starting again from the last commit: %s", error)
            stop.wait(RESTART_PAUSE_S)


if __name__ == "__main__":
    settings.start_logging()
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())
    run(stopping)
