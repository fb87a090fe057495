"""Measure what the archive costs.

The parts are uploads, reads, the producers' latency, memory and start, and replacing a broker.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import Skipped, TieredKafkaCluster
from confluent_kafka import KafkaException

from benchmarks.archive_clusters import Plan
from benchmarks.archive_starts import replace_broker, start_and_memory
from benchmarks.archive_traffic import latency, upload_and_read
from benchmarks.cluster import print_measures
from benchmarks.measures import Measure
from raftlog.clients.connection.errors import ClientError

# Uploads are what the reads read, so one function measures both.
PARTS: Final[Mapping[str, Callable[[Plan], None]]] = {
    "upload": upload_and_read,
    "read": upload_and_read,
    "latency": latency,
    "start": start_and_memory,
    "replace": replace_broker,
}


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 < (value := kind(text)) < 10**9:
            raise argparse.ArgumentTypeError(f"{text} must be more than 0 and less than a billion")
        return value

    return number


def measure(plan: Plan) -> bool:
    """Run the chosen parts.

    One that fails gets a line, and the others continue. Return True if all have succeeded.
    """
    has_failed = False
    for part in dict.fromkeys(PARTS[name] for name in plan.parts):
        name = " and ".join(name for name in plan.parts if PARTS[name] is part)
        began_s = time.monotonic()
        try:
            part(plan)
            print(
                f"measured {name} in {time.monotonic() - began_s:.0f} s",
                file=sys.stderr,
                flush=True,
            )
        except (ClientError, KafkaException, OSError, RuntimeError) as error:
            print(f"bench: {name}: {error}", file=sys.stderr, flush=True)
            has_failed = True
    return not has_failed


def print_markdown(measures: Sequence[Measure]) -> None:
    print("| what | median | range | target |\n|---|--:|--:|---|")
    for what, median, least, most, _, target in (each.row() for each in measures):
        print(
            f"| {'… ' * what.startswith(' ')}{what.strip()} | {median} | "
            f"{'' if least == most else f'{least} to {most}'} | {target} |"
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench archive", description=__doc__)
    parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (can be repeated)"
    )
    parser.add_argument(
        "--runs",
        type=positive(int),
        default=3,
        help=(
            "samples of each row; latency takes twice as many and one more, replace one (default 3)"
        ),
    )
    parser.add_argument(
        "--mebibytes",
        type=positive(int),
        default=512,
        help="the size of each upload and read (default 512)",
    )
    parser.add_argument(
        "--segments",
        type=positive(int),
        default=100_000,
        help="the remote segments of start (default 100000)",
    )
    parser.add_argument(
        "--gigabytes",
        type=positive(float),
        default=5.0,
        help="the size of the partition of replace (default 5)",
    )
    parser.add_argument(
        "--kafka",
        action="store_true",
        help="also measure upload and read of Apache Kafka with Aiven's plugin; needs java and mvn",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--markdown",
        action="store_true",
        help="print the results as a Markdown table",
    )
    form.add_argument("--json", action="store_true", help="print all samples as JSON")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # As Ctrl-C: the servers are stopped.
    with tempfile.TemporaryDirectory(prefix="raftlog-archive-") as directory:
        has_kafka = options.kafka
        try:
            if has_kafka:
                TieredKafkaCluster.fetch(Path(directory, "jars"))
        except Skipped as reason:
            print(f"Apache Kafka is skipped: {reason}", file=sys.stderr)
            has_kafka = False
        plan = Plan(
            directory=Path(directory),
            parts=tuple(dict.fromkeys(options.only or PARTS)),
            runs=options.runs,
            traffic_bytes=options.mebibytes * 2**20,
            segment_count=options.segments,
            replaced_bytes=int(options.gigabytes * 10**9),
            has_kafka=has_kafka,
        )
        try:
            return 0 if measure(plan) else 1
        finally:
            if options.markdown:
                print_markdown(plan.measures)
            else:
                print_measures(plan.measures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
