"""Measure the reader of tables and the sink on one node.

The records are the demo's flights, as JSON and as Avro.

Rates are records per CPU second of the reading process, from the call to the last row; imports are
not counted. Each measurement has a new process, and the best run counts.

The loop over confluent-kafka gets 1,000 messages at a time, and deserializes each value with
json.loads or AvroDeserializer. It adds partition, offset, time, key and headers, and passes these
rows to Arrow. Unlike the reader, it is told the columns, and checks no value. A second loop only
deserializes the values. Each loop ends with the topic, or after 5 CPU seconds.
"""

from __future__ import annotations

import argparse
import importlib
import io
import itertools
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from clusters.local_cluster import memory_bytes, running_cluster
from flights_demo import flights
from raftlog_cli.terminal.output import print_table

import raftlog
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import EmbeddedRegistry

PARTITIONS: Final = 6
# Each with its target. The topics have these names.
FORMATS: Final = {"JSON": 150_000, "Avro": 300_000}
SINK_RATE_MIN: Final = 100_000
RATIO_MIN: Final = 3
MEMORY_MB_MAX: Final = 500
LAST_MINUTE_S_MAX: Final = 1
RECENT: Final = 1000  # The records of the last minute.
# As in a real stream, time advances. A lookup by time reads all records that share one timestamp.
RECORDS_PER_MS: Final = 100
# In a short loop, the start and the records that were fetched ahead would count too much.
LOOP_S: Final = 5
LOOP_BATCH: Final = 1000
QUERY: Final = (
    "select count(*), sum(distance) from JSON where _timestamp > now() - interval 1 minute"
)


def fill(servers: str, url: str, topic: str, count: int, time_ms: int) -> None:
    """Write the flights, again and again."""
    import fastavro
    from confluent_kafka import Producer
    from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

    records = [(event.key, event.value) for event in flights.events(count)]
    if topic == "Avro":
        schema = fastavro.parse_schema(flights.avro_schema())
        number = SchemaRegistryClient({"url": url}).register_schema(
            f"{topic}-value", Schema(json.dumps(flights.avro_schema()), "AVRO")
        )
        for index, (key, value) in enumerate(records):
            fastavro.schemaless_writer(file := io.BytesIO(), schema, json.loads(value))
            records[index] = key, b"\0" + number.to_bytes(4) + file.getvalue()
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 50, "enable.idempotence": True})
    for index, (key, value) in enumerate(itertools.islice(itertools.cycle(records), count), 1):
        producer.produce(topic, value, key, timestamp=time_ms + index // RECORDS_PER_MS)
        if not index % 50_000:
            producer.flush()
    producer.flush()


@contextmanager
def watched_memory() -> Iterator[list[int]]:
    """Yield a list that gets the resident memory of this process every 50 ms."""
    sizes = [memory_bytes(os.getpid())]
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.wait(0.05):
            sizes.append(memory_bytes(os.getpid()))

    threading.Thread(target=watch, daemon=True).start()
    yield sizes
    is_done.set()


def read_table(servers: str, url: str, topic: str, count: int) -> tuple[float, int]:
    """Return the rate, and the largest resident memory."""
    # Imports the modules.
    next(raftlog.read(topic, bootstrap_servers=servers, registry=url, sample=1))
    with watched_memory() as sizes:
        start_s = time.process_time()
        rows = sum(map(len, raftlog.read(topic, bootstrap_servers=servers, registry=url)))
        rate = rows / (time.process_time() - start_s)
    assert rows == count, rows
    return rate, max(sizes)


def sink_into(form: str, servers: str, url: str, topic: str, count: int) -> tuple[float, int]:
    """Return the rate, and the largest resident memory."""
    from raftlog.pipelines.jobs.sink.options import Committed, Options
    from raftlog.pipelines.jobs.sink.sink import Sink
    from raftlog.pipelines.tables.client import TableClient

    kind = getattr(
        importlib.import_module(f"raftlog.pipelines.jobs.sink.stores.{form.lower()}"),
        f"{form}Store",
    )
    commits: list[Committed] = []
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-") as directory,
        TableClient(servers) as client,
        watched_memory() as sizes,
    ):
        start_s = time.process_time()
        Sink(
            client,
            topic,
            kind(f"{directory}/flights"),
            Options(until_end=True, registry=url),
            report=commits.append,
            warn=print,
        ).run()
        rate = count / (time.process_time() - start_s)
    assert sum(commit.rows for commit in commits) == count, commits
    return rate, max(sizes)


def read_in_loop(servers: str, url: str, topic: str, count: int, is_to_arrow: bool) -> float:
    import pyarrow as pa
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroDeserializer
    from confluent_kafka.serialization import SerializationContext

    avro = AvroDeserializer(SchemaRegistryClient({"url": url}))
    context = SerializationContext(topic, "value")
    deserialize: Callable[[bytes], Any] = (
        json.loads if topic == "JSON" else lambda value: avro(value, context)
    )
    fields = {
        name: pa.string() if type(value) is str else pa.int64()
        for name, value in json.loads(next(flights.events(1)).value).items()
    }
    fields |= {
        "_partition": pa.int32(),
        "_offset": pa.int64(),
        "_timestamp": pa.timestamp("ms", "UTC"),
        "_key": pa.string(),
    }
    kind = pa.struct(
        fields | {"_headers": pa.list_(pa.struct({"key": pa.string(), "value": pa.binary()}))}
    )
    pa.array([{}], kind)  # Imports the modules.

    def row_of(message: Any) -> Any:
        row = deserialize(message.value())
        row["_partition"] = message.partition()
        row["_offset"] = message.offset()
        row["_timestamp"] = message.timestamp()[1]
        row["_key"] = message.key()
        row["_headers"] = message.headers()
        return row

    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "unused",
            "enable.auto.commit": False,
            "queued.min.messages": 10_000,
            "fetch.queue.backoff.ms": 10,
        }
    )
    start_s = time.process_time()
    rows = 0
    consumer.assign(
        [TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)]
    )
    while rows < count and time.process_time() < start_s + LOOP_S:
        messages = consumer.consume(LOOP_BATCH, 1)
        if is_to_arrow:
            rows += len(
                pa.RecordBatch.from_struct_array(
                    pa.array([row_of(message) for message in messages], kind)
                )
            )
        else:
            rows += len([deserialize(message.value()) for message in messages])
    rate = rows / (time.process_time() - start_s)
    consumer.close()
    return rate


def last_minute_s(servers: str) -> float:
    """Return how long the whole command takes."""
    start_s = time.monotonic()
    printed = subprocess.check_output(
        [sys.executable, "-m", "raftlog_cli", "sql", QUERY, "--json", "-b", servers]
    )
    assert next(iter(json.loads(printed).values())) == RECENT, printed
    return time.monotonic() - start_s


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/bench tables",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--records",
        type=int,
        default=3_000_000,
        help=(
            "in each topic (default 3,000,000, which need 1.2 GB of disk; "
            "the target for memory is also for 30,000,000)"
        ),
    )
    parser.add_argument("--runs", type=int, default=3, help="runs of each measurement (default 3)")
    options = parser.parse_args()
    count = options.records
    runs = range(max(1, options.runs))
    rows = []
    with (
        running_cluster(1) as cluster,
        multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool,
    ):
        servers = cluster.bootstrap_servers
        registry = EmbeddedRegistry(Session(servers))
        for topic, target in FORMATS.items():
            with raftlog.Admin(servers) as admin:
                admin.create_topic(topic, partitions=PARTITIONS)
            where = servers, registry.url, topic, count
            pool.apply(fill, (*where, int(time.time() - 3600) * 1000))
            steps = (
                (read_table, where),
                (read_in_loop, (*where, True)),
                (read_in_loop, (*where, False)),
            )
            tables, loops, bare_loops = zip(
                *([pool.apply(*step) for step in steps] for _ in runs), strict=True
            )
            rate = max(rate for rate, _ in tables)
            memory = max(memory for _, memory in tables)
            rows += [
                [
                    f"{topic} to Arrow, records per CPU second",
                    f"{rate:,.0f}",
                    f"at least {target:,}",
                ],
                ["  a loop over confluent-kafka to Arrow", f"{max(loops):,.0f}", ""],
                ["    times as fast", f"{rate / max(loops):.1f}", f"at least {RATIO_MIN}"],
                ["  a loop that only deserializes", f"{max(bare_loops):,.0f}", ""],
                ["    times as fast", f"{rate / max(bare_loops):.1f}", ""],
                [
                    f"  memory (RSS) for {count:,} records",
                    f"{memory / 10**6:.0f} MB",
                    f"under {MEMORY_MB_MAX} MB",
                ],
            ]
            for form in ("Delta", "Iceberg"):
                rates, memories = zip(
                    *(pool.apply(sink_into, (form, *where)) for _ in runs), strict=True
                )
                rows += [
                    [
                        f"{topic} into a table of {form}, records per CPU second",
                        f"{max(rates):,.0f}",
                        f"at least {SINK_RATE_MIN:,}",
                    ],
                    [
                        f"  memory (RSS) for {count:,} records",
                        f"{max(memories) / 10**6:.0f} MB",
                        f"under {MEMORY_MB_MAX} MB",
                    ],
                ]
        # They stay recent for all runs.
        pool.apply(fill, (servers, registry.url, "JSON", RECENT, int(time.time() + 600) * 1000))
        rows.append(
            [
                f"raftlog sql for the last minute of {count:,} records",
                f"{min(last_minute_s(servers) for _ in runs):.2f} s",
                f"under {LAST_MINUTE_S_MAX} s",
            ]
        )
        registry.close()
    print_table(["what", "measured", "target"], rows)


if __name__ == "__main__":
    main()
