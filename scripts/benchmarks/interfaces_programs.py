"""The small programs that interfaces.py times: `python interfaces_programs.py NAME ARGUMENT...`.

Each has its own process and imports only what it needs, because its start counts. The cluster is in
KAFKA_BOOTSTRAP_SERVERS. The scripts over confluent-kafka are as safe as raftlog: they write
idempotently, check each delivery, and read only committed records.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # Importing `typing` would add to the start of each script.
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Any

BATCH = 1000
TIMEOUT_S = 60
FRAME = b"\0\0\0\0\1"  # Names the schema with the id 1.


# Programs that call raftlog.


def admin_produce(topic: str, path: str) -> None:
    import raftlog

    with raftlog.Admin() as admin:
        admin.produce(topic, _lines(path))


def admin_consume(topic: str) -> None:
    import raftlog

    with raftlog.Admin() as admin:
        print(sum(1 for record in admin.consume(topic) if record.value))


def raftlog_read(topic: str) -> None:
    import raftlog

    print(sum(map(len, raftlog.read(topic))))


def raftlog_write(topic: str, path: str) -> None:
    import raftlog

    raftlog.write(topic, _table(path))


def raftlog_work(topic: str, group: str, count: str) -> None:
    import threading

    import raftlog

    done = set()
    stop = threading.Event()

    def handle(job: raftlog.ConsumedRecord) -> None:
        done.add((job.partition, job.offset))
        if len(done) == int(count):
            stop.set()

    raftlog.work(topic, handle, group=group, stop=stop)
    print(len(done))


# The same jobs without raftlog.


def produce_lines(topic: str, path: str) -> None:
    _send(topic, ((None, line) for line in _lines(path)))


def produce_by_key(topic: str, path: str, field: str) -> None:
    import json

    _send(topic, ((str(json.loads(line)[field]), line) for line in _lines(path)))


def produce_json_lines(topic: str, path: str) -> None:
    import json

    _send(topic, ((record["key"], record["value"]) for record in map(json.loads, _lines(path))))


def produce_csv(topic: str, path: str) -> None:
    import csv
    import json

    with open(path, encoding="utf-8", newline="") as file:
        _send(topic, ((None, json.dumps(row)) for row in csv.DictReader(file)))


def produce_table(topic: str, path: str) -> None:
    import json

    batches = _table(path).to_batches(BATCH)
    _send(topic, ((None, json.dumps(row)) for batch in batches for row in batch.to_pylist()))


def produce_rest(topic: str, path: str, skipped: str) -> None:
    import itertools

    _send(topic, ((None, line) for line in itertools.islice(_lines(path), int(skipped), None)))


def produce_packed(topic: str, path: str, compression: str) -> None:
    _send(topic, ((None, line) for line in _lines(path)), {"compression.type": compression})


def produce_text(topic: str, path: str, encoding: str) -> None:
    with open(path, encoding=encoding) as file:
        _send(topic, ((None, line[:-1]) for line in file))


def produce_pairs(topic: str, path: str) -> None:
    parts = (line.partition(b"=") for line in _lines(path))
    _send(topic, ((key, value or None) for key, _, value in parts))


def produce_with_header(topic: str, path: str, name: str, value: str) -> None:
    headers = [(name, value.encode())]
    _send_fields(topic, ({"value": line, "headers": headers} for line in _lines(path)))


def produce_with_times(topic: str, path: str, field: str) -> None:
    import json
    from datetime import datetime

    def time_ms(line: bytes) -> int:
        return round(datetime.fromisoformat(json.loads(line)[field]).timestamp() * 1000)

    _send_fields(topic, ({"value": line, "timestamp": time_ms(line)} for line in _lines(path)))


def produce_transactions(topic: str, path: str, name: str, size: str) -> None:
    import itertools

    producer, _ = _producer(topic, {"transactional.id": name})
    producer.init_transactions(TIMEOUT_S)
    for lines in itertools.batched(_lines(path), int(size), strict=False):
        producer.begin_transaction()
        for line in lines:
            producer.produce(topic, line)
        producer.commit_transaction(TIMEOUT_S)  # It fails if a record has failed.


def produce_typed(topic: str, path: str, types: str) -> None:
    _send_typed(topic, path, dict(pair.split("=") for pair in types.split(",")))


def produce_inferred(topic: str, path: str) -> None:
    """Give each column the first type that takes all its cells."""
    import csv
    from contextlib import suppress

    with open(path, encoding="utf-8", newline="") as file:
        rows = csv.reader(file)
        columns: dict[str, set[str]] = {name: set() for name in next(rows)}
        for row in rows:
            for cells, cell in zip(columns.values(), row, strict=True):
                cells.add(cell)
    types = {}
    for name, cells in columns.items():
        for kind, convert in _converters().items():
            with suppress(ValueError):
                list(map(convert, filter(None, cells)))
                types[name] = kind
                break
    _send_typed(topic, path, types)


def produce_avro(topic: str, path: str, schema_path: str) -> None:
    import io
    import json

    import fastavro

    schema = fastavro.schema.load_schema(schema_path)

    def encoded(line: bytes) -> bytes:
        output = io.BytesIO()
        fastavro.schemaless_writer(output, schema, json.loads(line))
        return FRAME + output.getvalue()

    _send(topic, ((None, encoded(line)) for line in _lines(path)))


def count_values(topic: str) -> None:
    print(sum(1 for batch in _batches(topic) for message in batch if message.value()))


def print_values(topic: str, tail: str | None = None) -> None:
    for batch in _batches(topic, None if tail is None else int(tail)):
        for message in batch:
            sys.stdout.buffer.write(message.value() + b"\n")


def print_json(topic: str) -> None:
    import json

    for batch in _batches(topic):
        for message in batch:
            key = message.key()
            record = {
                "topic": message.topic(),
                "partition": message.partition(),
                "offset": message.offset(),
                "timestamp": message.timestamp()[1],
                "key": key and key.decode(),
                "value": message.value().decode(),
            }
            sys.stdout.write(json.dumps(record) + "\n")


def print_above(topic: str, field: str, limit: str) -> None:
    import json

    number = int(limit)
    for batch in _batches(topic):
        for message in batch:
            if json.loads(message.value())[field] > number:
                sys.stdout.buffer.write(message.value() + b"\n")


def print_with_key(topic: str, key: str) -> None:
    wanted = key.encode()
    _print(message.value() for message in _messages(topic) if message.key() == wanted)


def print_matching(topic: str, pattern: str) -> None:
    import re

    values = (message.value() for message in _messages(topic))
    _print(filter(re.compile(pattern.encode()).search, values))


def print_since(topic: str, seconds: str) -> None:
    import time

    since_ms = (time.time() - int(seconds)) * 1000
    _print(message.value() for message in _messages(topic) if message.timestamp()[1] >= since_ms)


def print_fields(topic: str) -> None:
    _print(
        b"%b %d %b %b" % (date.encode(), message.offset(), message.key(), message.value())
        for date, message in _with_dates(topic)
    )


def print_csv(topic: str) -> None:
    import csv

    writer = csv.writer(sys.stdout)
    writer.writerow(["partition", "offset", "timestamp", "key", "value"])
    writer.writerows(
        (each.partition(), each.offset(), date, each.key().decode(), each.value().decode())
        for date, each in _with_dates(topic)
    )


def print_indented(topic: str) -> None:
    import json

    _print(json.dumps(json.loads(each.value()), indent=2).encode() for each in _messages(topic))


def print_avro(topic: str, schema_path: str) -> None:
    import io
    import json

    import fastavro

    schema = fastavro.schema.load_schema(schema_path)
    payloads = (io.BytesIO(message.value()[len(FRAME) :]) for message in _messages(topic))
    _print(json.dumps(fastavro.schemaless_reader(each, schema)).encode() for each in payloads)


def print_in_group(topic: str, group: str, count: str) -> None:
    from confluent_kafka import Consumer

    consumer = Consumer(_consumer_settings(group))
    consumer.subscribe([topic])
    left = int(count)
    while left:
        batch: list[Any] = consumer.consume(min(BATCH, left), TIMEOUT_S)
        _print(message.value() for message in batch)
        left -= len(batch)
        consumer.commit(asynchronous=left > 0)
    consumer.close()


def save(topic: str, path: str) -> None:
    import pyarrow as pa
    import pyarrow.csv
    import pyarrow.parquet

    tables = [pa.Table.from_batches([batch]) for batch in _arrow_batches(topic)]
    write = pyarrow.csv.write_csv if path.endswith(".csv") else pyarrow.parquet.write_table
    write(pa.concat_tables(tables, promote_options="default"), path)


def sum_by_key(topic: str, key: str, field: str) -> None:
    import json

    _print_sums((json.loads(message.value()) for message in _messages(topic)), key, field)


def sum_file_by_key(path: str, key: str, field: str) -> None:
    import csv
    import json

    with open(path, encoding="utf-8", newline="") as file:
        rows = csv.DictReader(file) if path.endswith(".csv") else map(json.loads, file)
        _print_sums(rows, key, field)


def _print_sums(rows: Iterable[Any], key: str, field: str) -> None:
    import json
    from collections import Counter

    counts: Counter[object] = Counter()
    sums: Counter[object] = Counter()
    for row in rows:
        counts[row[key]] += 1
        sums[row[key]] += int(row[field])
    for name, count in counts.items():
        print(json.dumps({key: name, "records": count, "total": sums[name]}))


def read_to_arrow(topic: str) -> None:
    print(sum(map(len, _arrow_batches(topic))))


def _arrow_batches(topic: str) -> Iterator[Any]:
    import json

    import pyarrow as pa

    def row_of(message: Any) -> Any:
        row = json.loads(message.value())
        row["_partition"] = message.partition()
        row["_offset"] = message.offset()
        row["_timestamp"] = message.timestamp()[1]
        row["_key"] = message.key()
        return row

    return (pa.RecordBatch.from_pylist(list(map(row_of, each))) for each in _batches(topic))


def commit_each(topic: str, group: str, count: str) -> None:
    from confluent_kafka import Consumer

    consumer = Consumer(_consumer_settings(group))
    consumer.subscribe([topic])
    done: set[object] = set()
    while len(done) < int(count):
        message: Any = consumer.poll(TIMEOUT_S)
        done.add((message.partition(), message.offset()))
        consumer.commit(message=message, asynchronous=False)
    consumer.close()
    print(len(done))


def list_topics() -> None:
    import json

    from confluent_kafka.admin import AdminClient

    admin = AdminClient(_settings())
    topics = admin.list_topics(timeout=TIMEOUT_S).topics
    names = [name for name in topics if not name.startswith("__")]
    print(
        json.dumps([{"topic": name, "partitions": len(topics[name].partitions)} for name in names])
    )


def create_topics(path: str) -> None:
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    admin = AdminClient(_settings())
    topics = [
        NewTopic(name, int(values.pop("partitions")), config=values)
        for name, values in _wanted_topics(path).items()
    ]
    for name, created in admin.create_topics(topics).items():
        created.result()
        print(name)


def compare_topics(path: str) -> None:
    if not _wanted_topics(path).items() <= _described_topics().items():
        sys.exit("the cluster differs")
    print("the cluster is as the file says")


def export_topics() -> None:
    for name, values in _described_topics().items():
        print(
            f"[topics.{name}]", *(f'"{key}" = "{each}"' for key, each in values.items()), sep="\n"
        )


def print_led_alone(node: str) -> None:
    """Print the partitions that have no other replica in sync."""
    from confluent_kafka.admin import AdminClient

    admin = AdminClient(_settings())
    for name, topic in admin.list_topics(timeout=TIMEOUT_S).topics.items():
        for number, partition in topic.partitions.items():
            if partition.isrs == [int(node)]:
                print(name, number)


def _wanted_topics(path: str) -> dict[str, dict[str, str]]:
    import tomllib

    with open(path, "rb") as file:
        topics = tomllib.load(file)["topics"]
    return {name: {key: str(each[key]) for key in each} for name, each in topics.items()}


def _described_topics() -> dict[str, dict[str, str]]:
    """Return the number of partitions and the own configs of each topic."""
    from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource

    admin = AdminClient(_settings())
    topics = admin.list_topics(timeout=TIMEOUT_S).topics
    found = {name: {"partitions": str(len(topic.partitions))} for name, topic in topics.items()}
    resources = [ConfigResource("topic", name) for name in topics]
    for resource, configs in admin.describe_configs(resources).items():
        for each in configs.result().values():
            if each.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value:
                found[resource.name][each.name] = each.value
    return found


def serve_http(topic: str, _port_option: str, port: str) -> None:
    """Write a JSON body, or each element of an array, and answer when all are acknowledged."""
    import asyncio
    import json

    import uvicorn
    from confluent_kafka import Producer

    producer = Producer(_settings() | {"enable.idempotence": True, "linger.ms": 0})

    def write(body: bytes) -> bool:
        failures = []
        content = json.loads(body)
        for value in map(json.dumps, content) if isinstance(content, list) else [body]:
            producer.produce(topic, value, on_delivery=lambda error, _: failures.append(error))
        return producer.flush(TIMEOUT_S) == 0 and not any(failures)

    async def answer(_scope: object, receive: Any, send: Any) -> None:
        parts = [await receive()]
        while parts[-1].get("more_body"):
            parts.append(await receive())
        is_written = await asyncio.to_thread(write, b"".join(part["body"] for part in parts))
        await send({"type": "http.response.start", "status": 200 if is_written else 503})
        await send({"type": "http.response.body", "body": b"{}"})

    uvicorn.run(answer, port=int(port), lifespan="off", access_log=False)


# The clients of the servers.


def post(port: str, address: str, path: str, length: str) -> None:
    """Send one request after the other. With a `length` above 1, each has an array of lines."""
    import itertools
    from http.client import HTTPConnection

    connection = HTTPConnection("127.0.0.1", int(port))
    lines = _lines(path)
    while chunk := list(itertools.islice(lines, int(length))):
        body = chunk[0] if length == "1" else b"[%b]" % b",".join(chunk)
        connection.request("POST", address, body, {"Content-Type": "application/json"})
        _response(connection).read()


def get(port: str, address: str) -> None:
    import shutil
    from http.client import HTTPConnection

    connection = HTTPConnection("127.0.0.1", int(port))
    connection.request("GET", address)
    shutil.copyfileobj(_response(connection), sys.stdout.buffer)


def timed(report: str, *command: str) -> None:
    """Run a command, and write its wall time, CPU time and peak memory into the file `report`.

    Linux counts the memory of the parent toward the peak of a child, so the parent must be small.
    """
    import time

    start_s = time.monotonic()
    _, status, usage = os.wait4(os.posix_spawnp(command[0], command, os.environ), 0)
    with open(report, "w", encoding="utf-8") as file:
        cpu_s = usage.ru_utime + usage.ru_stime
        print(time.monotonic() - start_s, cpu_s, usage.ru_maxrss * 1024, file=file)
    sys.exit(os.waitstatus_to_exitcode(status))


def _response(connection: Any) -> Any:
    response = connection.getresponse()
    if response.status != 200:
        sys.exit(f"the server has answered {response.status}: {response.read(500)!r}")
    return response


def _lines(path: str) -> Iterator[bytes]:
    with open(path, "rb") as file:
        for line in file:
            yield line[:-1]


def _table(path: str) -> Any:
    import pyarrow.parquet

    return pyarrow.parquet.ParquetFile(path).read()


def _settings() -> dict[str, Any]:
    return {"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"]}


def _consumer_settings(group: str) -> dict[str, Any]:
    # With librdkafka's defaults for the two waits, a script would mostly be asleep.
    return _settings() | {
        "group.id": group,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 10,
        "fetch.wait.max.ms": 10,
    }


def _producer(topic: str, settings: dict[str, Any] | None = None) -> tuple[Any, list[Any]]:
    """Return a producer, and the list that gets its failures."""
    from confluent_kafka import Producer

    failures: list[Any] = []
    reports = {"delivery.report.only.error": True, "on_delivery": lambda e, _: failures.append(e)}
    producer = Producer(_settings() | {"enable.idempotence": True} | reports | (settings or {}))
    producer.list_topics(topic)  # Otherwise, librdkafka may look for the topic a second later.
    return producer, failures


def _send(
    topic: str, records: Iterable[tuple[Any, Any]], settings: dict[str, Any] | None = None
) -> None:
    producer, failures = _producer(topic, settings)
    for key, value in records:
        while True:
            try:
                producer.produce(topic, value, key)
                break
            except BufferError:
                producer.poll(0.01)
    _flush(producer, failures)


def _send_fields(topic: str, records: Iterable[dict[str, Any]]) -> None:
    """Like `_send`, with keyword arguments, which are slower."""
    producer, failures = _producer(topic)
    for fields in records:
        while True:
            try:
                producer.produce(topic, **fields)
                break
            except BufferError:
                producer.poll(0.01)
    _flush(producer, failures)


def _flush(producer: Any, failures: list[Any]) -> None:
    if producer.flush(TIMEOUT_S) or failures:
        sys.exit(f"not all records were written: {failures[:1]}")


def _converters() -> dict[str, Any]:
    from datetime import datetime

    return {
        "long": int,
        "double": float,
        "timestamp": lambda cell: datetime.fromisoformat(cell).isoformat(),
    }


def _send_typed(topic: str, path: str, types: dict[str, str]) -> None:
    import csv
    import json

    converters = [(name, _converters()[kind]) for name, kind in types.items()]

    def typed(row: dict[str, Any]) -> str:
        for name, convert in converters:
            row[name] = convert(row[name]) if row[name] else None
        return json.dumps(row)

    with open(path, encoding="utf-8", newline="") as file:
        _send(topic, ((None, typed(row)) for row in csv.DictReader(file)))


def _print(lines: Iterable[bytes]) -> None:
    for line in lines:
        sys.stdout.buffer.write(line + b"\n")


def _messages(topic: str) -> Iterator[Any]:
    import itertools

    return itertools.chain.from_iterable(_batches(topic))


def _with_dates(topic: str) -> Iterator[tuple[str, Any]]:
    from datetime import UTC, datetime

    for message in _messages(topic):
        moment = datetime.fromtimestamp(message.timestamp()[1] / 1000, UTC)
        yield moment.isoformat(timespec="milliseconds"), message


def _batches(topic: str, tail: int | None = None) -> Iterator[list[Any]]:
    """Yield the messages of a topic with one partition: all, or the last `tail`."""
    from confluent_kafka import Consumer, TopicPartition

    consumer = Consumer(_consumer_settings("unused"))
    start, end = consumer.get_watermark_offsets(TopicPartition(topic, 0))
    if tail is not None:
        start = max(start, end - tail)
    consumer.assign([TopicPartition(topic, 0, start)])
    while start < end:
        batch = consumer.consume(min(BATCH, end - start), TIMEOUT_S)
        start += len(batch)
        yield batch
    consumer.close()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
