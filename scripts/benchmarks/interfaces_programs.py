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


def sum_by_key(topic: str, key: str, field: str) -> None:
    import json
    from collections import Counter

    counts: Counter[object] = Counter()
    sums: Counter[object] = Counter()
    for batch in _batches(topic):
        for message in batch:
            row = json.loads(message.value())
            counts[row[key]] += 1
            sums[row[key]] += row[field]
    for name, count in counts.items():
        print(json.dumps({key: name, "records": count, "total": sums[name]}))


def read_to_arrow(topic: str) -> None:
    import json

    import pyarrow as pa

    def row_of(message: Any) -> Any:
        row = json.loads(message.value())
        row["_partition"] = message.partition()
        row["_offset"] = message.offset()
        row["_timestamp"] = message.timestamp()[1]
        row["_key"] = message.key()
        return row

    print(sum(len(pa.RecordBatch.from_pylist(list(map(row_of, each)))) for each in _batches(topic)))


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


def _send(topic: str, records: Iterable[tuple[Any, Any]]) -> None:
    from confluent_kafka import Producer

    failures = []
    reports = {"delivery.report.only.error": True, "on_delivery": lambda e, _: failures.append(e)}
    producer = Producer(_settings() | {"enable.idempotence": True} | reports)
    producer.list_topics(topic)  # Otherwise, librdkafka may look for the topic a second later.
    for key, value in records:
        while True:
            try:
                producer.produce(topic, value, key)
                break
            except BufferError:
                producer.poll(0.01)
    if producer.flush(TIMEOUT_S) or failures:
        sys.exit(f"not all records were written: {failures[:1]}")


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
