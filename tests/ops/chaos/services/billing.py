"""Makes an invoice of each order, with confluent-kafka."""

import os
import sqlite3
import sys
import time
import uuid

from confluent_kafka import Consumer, KafkaException, Producer

VARIANT = sys.argv[1]
SERVERS = {"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"]}


def batches():
    consumer.subscribe(["orders"])
    while True:
        if orders := [each for each in consumer.consume(50, 0.2) if not each.error()]:
            yield orders


def check(error, _):
    if error and VARIANT != "ignores-errors":
        raise KafkaException(error)


def send(producer, orders):
    for order in orders:
        producer.produce("invoices", order.value(), order.key(), on_delivery=check)


def at_least_once():
    producer = Producer(SERVERS | {"enable.idempotence": True})
    for orders in batches():
        if VARIANT == "commits-first":
            consumer.commit(asynchronous=False)
        send(producer, orders)
        if VARIANT == "does-not-wait":
            producer.poll(0)
        else:
            producer.flush()
        if VARIANT != "commits-first":
            consumer.commit(asynchronous=False)


def with_rare_commits():
    producer = Producer(SERVERS | {"enable.idempotence": True})
    for orders in batches():
        send(producer, orders)
        producer.poll(0)


def with_dead_letters():
    def set_aside(error, record):
        if error:
            producer.produce("failed", record.value(), on_delivery=check)

    producer = Producer(SERVERS | {"enable.idempotence": True})
    for orders in batches():
        for order in orders:
            producer.produce("invoices", order.value(), order.key(), on_delivery=set_aside)
        while producer.flush():
            pass
        consumer.commit(asynchronous=False)


def in_transactions():
    producer = Producer(SERVERS | {"transactional.id": "billing"})
    producer.init_transactions()
    for orders in batches():
        producer.begin_transaction()
        send(producer, orders)
        offsets = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.commit_transaction()


def into_database():
    database = sqlite3.connect(sys.argv[2], timeout=30)
    database.execute("create table if not exists invoices (id integer primary key)")
    for orders in batches():
        if VARIANT == "database-commits-first":
            consumer.commit(asynchronous=False)
        with database:
            rows = [(int(each.key()),) for each in orders]
            database.executemany("insert or ignore into invoices values (?)", rows)
        if VARIANT != "database-commits-first":
            consumer.commit(asynchronous=False)


def only_produce():
    def tell(error, record):
        check(error, record)
        if VARIANT != "producer-prints-first":
            print(record.key().decode())

    producer = Producer(SERVERS | {"enable.idempotence": VARIANT != "producer-retries"})
    while True:
        key = uuid.uuid4().hex
        producer.produce("invoices", "{}", key, on_delivery=tell)
        if VARIANT == "producer-prints-first":
            print(key)
        producer.poll(0)
        time.sleep(0.03)


if VARIANT.startswith("producer"):
    only_produce()
settings = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
if VARIANT == "commits-rarely":
    settings |= {"enable.auto.commit": True, "auto.commit.interval.ms": 20_000}
if VARIANT == "new-protocol":
    settings["group.protocol"] = "consumer"
consumer = Consumer(SERVERS | settings)
if VARIANT.startswith("database"):
    into_database()
elif VARIANT == "commits-rarely":
    with_rare_commits()
elif VARIANT == "dead-letters":
    with_dead_letters()
elif VARIANT == "transactions":
    in_transactions()
else:
    at_least_once()
