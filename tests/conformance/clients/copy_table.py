"""Applies the changes that Debezium reports for the table `items` to the table `copies`.

Usage: copy_table.py BOOTSTRAP DATABASE TOPIC. DATABASE is a connection string of PostgreSQL.
SIGTERM stops it. A change may arrive twice after a failure. Applying it again does no harm, because
all changes of a row arrive in order.
"""

import json
import sys

import psycopg
from confluent_kafka import Consumer

bootstrap, database, topic = sys.argv[1:]
settings = {
    "group.id": "copy",
    "auto.offset.reset": "earliest",
    "enable.auto.commit": False,
    "isolation.level": "read_committed",
}
consumer = Consumer(
    {"bootstrap.servers": bootstrap, "topic.metadata.refresh.interval.ms": 1000, **settings}
)
consumer.subscribe([topic])

with psycopg.connect(database) as connection:
    while True:
        changes = [
            json.loads(message.value())
            for message in consumer.consume(100, timeout=0.2)
            if message.error() is None
        ]
        for change in changes:
            if change["op"] == "d":
                connection.execute("DELETE FROM copies WHERE id = %(id)s", change["before"])
            else:
                row = "INSERT INTO copies VALUES (%(id)s, %(name)s, %(price)s)"
                connection.execute(
                    f"{row} ON CONFLICT (id) DO UPDATE SET name = excluded.name, "
                    "price = excluded.price",
                    change["after"],
                )
        if changes:
            connection.commit()
            consumer.commit(asynchronous=False)
