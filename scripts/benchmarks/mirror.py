"""Measure the CPU time, memory and lag of `raftlog mirror`, and compare it with MirrorMaker 2."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from clusters.kafka_cluster import Skipped
from clusters.local_cluster import cpu_s
from confluent_kafka import KafkaException, Producer

from benchmarks.archive import positive, print_markdown
from benchmarks.client import SAMPLE_TIMEOUT_S
from benchmarks.cluster import print_measures
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.mirror_setup import (
    MIRRORMAKER,
    RECORD_BYTES,
    Sites,
    SourceTopic,
    fetch_mirrormaker,
    running_site,
)
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.fetcher import Fetcher
from raftlog.clients.records.batch_fetcher.unpacking import Batches

MANY_PARTITIONS: Final = 1000
LAG_RECORDS_PER_S: Final = 1000
LAG_SAMPLE_S: Final = 3
JVM_WARMING_RUNS: Final = 4


class Plan(NamedTuple):
    """`record_count` is the size of the backlog that a sample copies."""

    sites: Sites
    runs: int
    record_count: int


def mebibytes(record_count: int) -> float:
    return record_count * RECORD_BYTES / MEBIBYTE


def partitions_text(count: int) -> str:
    return "1 partition" if count == 1 else f"{count:,} partitions"


def backlog(plan: Plan, *, partitions: int, where: str = "") -> Iterator[Measure]:
    size = Measure(f"{partitions_text(partitions)}{where}, in one CPU second", "MiB", "> 100")
    rate = Measure("  the same in records", "records")
    memory = Measure("  peak memory", "MiB", "< 100")
    yield from (size, rate, memory)
    topic = SourceTopic(plan.sites.source, f"backlog-{partitions}", partitions=partitions)
    with plan.sites.mirror(topic) as mirror:
        for _ in range(plan.runs):
            mirror.pause()
            count = topic.write(plan.record_count)
            used_s = max(mirror.catch_up().cpu_s, 0.01)
            size.samples.append(mebibytes(count) / used_s)
            rate.samples.append(count / used_s)
        memory.samples.append(mirror.peak_bytes() / MEBIBYTE)


def single_records(plan: Plan) -> Iterator[Measure]:
    rate = Measure("batches of one record, in one CPU second", "records")
    memory = Measure("  peak memory", "MiB", "< 100")
    yield from (rate, memory)
    topic = SourceTopic(plan.sites.source, "single", batch_records=1)
    with plan.sites.mirror(topic) as mirror:
        for _ in range(plan.runs):
            mirror.pause()
            count = topic.write(1 + plan.record_count // 20)
            rate.samples.append(count / max(mirror.catch_up().cpu_s, 0.01))
        memory.samples.append(mirror.peak_bytes() / MEBIBYTE)


def lags_s(producer: Producer, reader: Fetcher, topic: SourceTopic, count: int) -> list[float]:
    """Write records at a steady rate, and return how long each takes to reach the reader."""
    found: list[float] = []
    sent_count = 0
    began_s = time.monotonic()
    while len(found) < count:
        passed_s = time.monotonic() - began_s
        if passed_s > count / LAG_RECORDS_PER_S + SAMPLE_TIMEOUT_S:
            raise ClientError(f"only {len(found)} of {count} records have arrived")
        while sent_count < min(count, passed_s * LAG_RECORDS_PER_S):
            value = str(time.monotonic()).encode().ljust(RECORD_BYTES)
            producer.produce(topic.name, value, partition=sent_count % topic.partitions)
            sent_count += 1
        producer.poll(0)
        fetched = reader.next(1 / LAG_RECORDS_PER_S)
        if isinstance(fetched, Batches):
            found += (time.monotonic() - float(each.value or b"") for each in fetched.checked())
    return found


def lag(plan: Plan, *, partitions: int) -> Iterator[Measure]:
    p99 = Measure(f"lag at 1,000 records/s, {partitions_text(partitions)}, p99", "ms", "< 100")
    load = Measure("  the mirror's share of a core", "%")
    yield from (p99, load)
    sites = plan.sites
    topic = SourceTopic(sites.source, f"lag-{partitions}", partitions=partitions, batch_records=1)
    producer = Producer(
        {"bootstrap.servers": sites.source.address, "enable.idempotence": True, "log_level": 2}
    )
    # librdkafka has no fetch sessions. With many partitions, its requests would delay the target.
    session = Session(sites.target.address)
    reader = Fetcher(session, [topic.name], is_committed=False, on_outage=lambda: None)
    with closing(reader), sites.mirror(topic) as mirror:
        for number in range(partitions):
            reader.seek(TopicPartition(topic.name, number), 1)
        lags_s(producer, reader, topic, LAG_RECORDS_PER_S)  # The clients connect meanwhile.
        for _ in range(plan.runs):
            used_s = cpu_s(mirror.process.pid)
            found = lags_s(producer, reader, topic, LAG_SAMPLE_S * LAG_RECORDS_PER_S)
            p99.samples.append(1000 * statistics.quantiles(found, n=100, method="inclusive")[-1])
            load.samples.append(100 * (cpu_s(mirror.process.pid) - used_s) / LAG_SAMPLE_S)


def link(plan: Plan, *, far: str) -> Iterator[Measure]:
    rate = Measure(f"1 partition, a round trip of 100 ms to the {far}", "MiB/s", "> 20")
    yield rate
    topic = SourceTopic(plan.sites.source, f"far-{far}")
    with plan.sites.mirror(topic, far=far) as mirror:
        for run in range(1 + plan.runs):
            mirror.pause()
            count = topic.write(1 + plan.record_count // 2)
            elapsed_s = mirror.catch_up().elapsed_s
            if run:  # In the first run, the mirror's requests grow to their full size.
                rate.samples.append(mebibytes(count) / elapsed_s)


def beside_mirrormaker(plan: Plan) -> Iterator[Measure]:
    try:
        jars = fetch_mirrormaker(plan.sites.directory / "jars")
    except Skipped as reason:
        print(f"MirrorMaker 2 is skipped: {reason}", file=sys.stderr)
        return
    theirs = Measure(f"MirrorMaker 2 ({MIRRORMAKER}), 1 partition, in one CPU second", "records")
    memory = Measure("  peak memory", "MiB")
    ratio = Measure("  the mirror's records, divided by these", "times", "> 5")
    yield from (theirs, memory, ratio)
    topic = SourceTopic(plan.sites.source, "compared")
    with plan.sites.mirror(topic) as mirror, plan.sites.mirrormaker(topic, jars) as mirrormaker:
        for run in range(JVM_WARMING_RUNS + plan.runs):
            mirror.pause()
            mirrormaker.pause()
            count = topic.write(plan.record_count)
            our_s = max(mirror.catch_up().cpu_s, 0.01)
            their_s = max(mirrormaker.catch_up().cpu_s, 0.01)
            if run >= JVM_WARMING_RUNS:
                theirs.samples.append(count / their_s)
                ratio.samples.append(their_s / our_s)
        memory.samples.append(mirrormaker.peak_bytes() / MEBIBYTE)


PARTS: Final[Mapping[str, Sequence[Callable[[Plan], Iterator[Measure]]]]] = {
    "one": [partial(backlog, partitions=1)],
    "many": [partial(backlog, partitions=MANY_PARTITIONS)],
    "nodes": [partial(backlog, partitions=12, where=" on three nodes")],
    "single": [single_records],
    "lag": [partial(lag, partitions=1), partial(lag, partitions=MANY_PARTITIONS)],
    "link": [partial(link, far="source"), partial(link, far="target")],
    "mirrormaker": [beside_mirrormaker],
}


def measure(name: str, options: argparse.Namespace, measures: list[Measure]) -> bool:
    """Run a part on new clusters. If it fails, print a line and return False."""
    began_s = time.monotonic()
    record_count = options.mebibytes * MEBIBYTE // RECORD_BYTES
    node_count = 3 if name == "nodes" else 1
    try:
        with (
            tempfile.TemporaryDirectory(prefix="raftlog-mirror-") as directory,
            running_site(node_count) as source,
            running_site(node_count) as target,
        ):
            plan = Plan(Sites(source, target, Path(directory)), options.runs, record_count)
            for workload in PARTS[name]:
                measures.extend(workload(plan))
    except (ClientError, KafkaException, OSError, psutil.Error) as error:
        print(f"bench: {name}: {error}", file=sys.stderr, flush=True)
        return False
    print(f"measured {name} in {time.monotonic() - began_s:.0f} s", file=sys.stderr, flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench mirror", description=__doc__)
    parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (can be repeated)"
    )
    parser.add_argument(
        "--runs", type=positive(int), default=3, help="samples of each row (default 3)"
    )
    parser.add_argument(
        "--mebibytes",
        type=positive(int),
        default=128,
        help="the backlog of each sample; link takes half of it (default 128)",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--markdown",
        action="store_true",
        help="print the results as a Markdown table",
    )
    form.add_argument("--json", action="store_true", help="print all samples as JSON")
    options = parser.parse_args()
    measures: list[Measure] = []
    try:
        passed = [measure(name, options, measures) for name in dict.fromkeys(options.only or PARTS)]
        return 0 if all(passed) else 1
    finally:
        if options.markdown:
            print_markdown(measures)
        else:
            print_measures(measures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
