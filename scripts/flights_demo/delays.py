"""The delays per airport and hour, by a query that keeps running, and again in plain Python."""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import time
from collections import defaultdict
from pathlib import Path
from typing import Final, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition

from flights_demo import flights
from raftlog.base.system.processes import Process, terminate
from raftlog.clients.children.processes import raftlog_command, start_process
from raftlog.clients.connection.errors import ClientError

TARGET: Final = "delays"
QUERY: Final = (
    "select time_hour, origin, count(*) flights, median(dep_delay) median_delay, "
    "max(dep_delay) max_delay from flights group by all"
)
# A year passes in 40 seconds, and each window takes milliseconds. So a window has a day of hours.
WINDOW: Final = "1d"
KEY: Final = "time_hour,origin"
COMMAND: Final = ("sql", QUERY, "--window", WINDOW, "--key", KEY, "--into", TARGET)
WORST: Final = (
    f"select time_hour, origin, flights, median_delay, max_delay from {TARGET} "
    "where flights >= 10 order by median_delay desc limit 5"
)
SILENCE_S_MAX: Final = 60.0


class Delays(NamedTuple):
    """In minutes. Cancelled flights have no delay."""

    flights: int
    median_delay: float | None
    max_delay: int | None


type Rows = dict[tuple[int, str], Delays]  # By the start of the hour, and the airport.


def start(servers: str, log: Path) -> Process:
    return start_process(raftlog_command(*COMMAND, "--bootstrap-server", servers), log)


def start_job(servers: str, directory: Path) -> Process:
    """Continue the query as a job, which reports its state to the console."""
    keys = {"sql": QUERY, "window": WINDOW, "key": KEY, "into": TARGET, "bootstrap-server": servers}
    lines = "".join(f"{name} = {json.dumps(value)}\n" for name, value in keys.items())
    path = directory / "jobs.toml"
    path.write_text(f"[hourly-delays]\n{lines}", encoding="utf-8")
    return start_process(raftlog_command("jobs", "run", str(path)), directory / "jobs.log")


def from_file(count: int) -> Rows:
    """Compute the rows for the first `count` flights, without raftlog and DuckDB."""
    lines = flights.file_rows()
    hour, origin, delay = map(next(lines).index, ("time_hour", "origin", "dep_delay"))
    groups: defaultdict[tuple[int, str], list[str]] = defaultdict(list)
    for line in itertools.islice(lines, count):
        groups[flights.time_ms(line[hour]), line[origin]].append(line[delay])
    rows = {}
    for key, texts in groups.items():
        known = [int(text) for text in texts if text not in ("", "NA")]
        median = statistics.median(known) if known else None
        rows[key] = Delays(len(texts), median, max(known, default=None))
    return rows


def wait_for_rows(servers: str, running: Process, *, flight_count: int) -> Rows:
    """Read the target with librdkafka until it counts all flights, and then stop the query.

    Return the latest rows. Raises ClientError, KafkaException.
    """
    rows: Rows = {}
    settings = {"bootstrap.servers": servers, "group.id": "unused", "enable.auto.commit": False}
    with contextlib.closing(Consumer(settings)) as consumer:
        partitions = consumer.list_topics(TARGET, timeout=SILENCE_S_MAX).topics[TARGET].partitions
        consumer.assign([TopicPartition(TARGET, number, OFFSET_BEGINNING) for number in partitions])
        heard_s = time.monotonic()
        while (counted := sum(row.flights for row in rows.values())) < flight_count:
            if running.poll() is not None or time.monotonic() - heard_s > SILENCE_S_MAX:
                raise ClientError(f"the query has counted only {counted:,} flights; see its log")
            for message in consumer.consume(10_000, 0.2):
                if message.error() is not None:
                    raise KafkaException(message.error())
                row = json.loads(message.value())
                key = flights.time_ms(row["time_hour"]), row["origin"]
                rows[key] = Delays(*(row[name] for name in Delays._fields))
                heard_s = time.monotonic()
    terminate(running)
    running.wait(SILENCE_S_MAX)
    return rows
