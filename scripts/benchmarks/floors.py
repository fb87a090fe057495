"""Show how fast Python can be at most, in the rows where raftlog is furthest from its goal.

raftlog has the settings of `raftlog up`, and Apache Kafka does not flush. The floor only checks the
CRC, appends, replicates, flushes as raftlog does, and answers. For a commit, it gets one small
write from the same client. It takes about six minutes. Needs Linux, java, mvn and a C compiler.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from clusters.compiled_cluster import CompiledCluster
from clusters.kafka_cluster import KafkaCluster, Skipped
from clusters.local_cluster import LocalCluster, Node, flushing, running_cluster, wait_until
from raftlog_cli.terminal.output import print_table

from benchmarks import transactions
from benchmarks.client import RECORD_BYTES, SAMPLE_TIMEOUT_S, first_write
from benchmarks.comparing import ROUND_S, in_turns, repeated
from benchmarks.measures import Measure
from benchmarks.release import JVM_WARM_UP_S
from benchmarks.replicated_floor import running_replicated_floor
from benchmarks.requests import TOPIC, Loaded, Shape, described, idempotent, idempotent_to
from benchmarks.warming import LIMIT_VARIABLE
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient, check
from raftlog.compile import CompileError
from raftlog.ops.local.ports import HOST

type Samplers = Mapping[str, Callable[[], float]]  # By the name of the row.

SHAPES: Final = ((100, 1), (100, 5))
OFFSET: Final = "commit an offset"
TRANSACTION: Final = "commit an empty transaction"
WRITE: Final = "a small write, against Kafka's commit of an offset"
UNITS: Final = {
    **dict.fromkeys(map(described, SHAPES), "/s"),
    **dict.fromkeys((OFFSET, TRANSACTION, WRITE), "ms"),
}
GROUP: Final = "floors"
GROUP_KEY: Final = 0
PRODUCE_VERSION: Final = 12  # The floor answers only in this version.


def _rate(server: Loaded, shape: Shape) -> float:
    driven = server.run(shape, ROUND_S)
    return driven.requests / driven.seconds


def _rates(server: Loaded) -> dict[str, Callable[[], float]]:
    return {described(shape): partial(_rate, server, shape) for shape in SHAPES}


def _median_ms(request: Callable[[], object]) -> float:
    def timed() -> float:
        began_s = time.monotonic()
        request()
        return 1000 * (time.monotonic() - began_s)

    return statistics.median(repeated(timed))


def _batch() -> bytes:
    return bytes(encode_batch([Record(0, time.time_ns() // 10**6, None, b"v" * RECORD_BYTES)]))


def _writes_ms(port: int) -> float:
    topics = [{"name": TOPIC, "partition_data": [{"index": 0, "records": _batch()}]}]
    fields = {"transactional_id": None, "acks": -1, "timeout": 10_000, "topic_data": topics}

    def write() -> None:
        answer = client.request_unadvertised(ApiKey.PRODUCE, PRODUCE_VERSION, fields)
        check(answer.responses[0].partition_responses[0].error_code)

    with WireClient(HOST, port, timeout_s=SAMPLE_TIMEOUT_S) as client:
        return _median_ms(write)


@contextmanager
def _cluster(kind: type[LocalCluster]) -> Iterator[Samplers]:
    with running_cluster(3, kind) as cluster:
        server = idempotent(cluster)
        first_write(cluster, transactions.TOPIC, acks=-1)
        partitions = [{"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}]
        fields = {"group_id": GROUP, "topics": [{"name": TOPIC, "partitions": partitions}]}

        def commit(client: WireClient) -> bool:
            answer = client.request(ApiKey.OFFSET_COMMIT, fields, version_max=9)
            check(answer.topics[0].partitions[0].error_code)
            return True

        def offsets() -> float:
            with transactions.coordinator(cluster, GROUP, GROUP_KEY) as client:
                wait_until(partial(commit, client), what="a commit", timeout_s=SAMPLE_TIMEOUT_S)
                return _median_ms(partial(commit, client))

        def empty_transactions() -> float:
            return statistics.median(each_ms for each_ms, _ in transactions.commit_many(cluster))

        leader = cluster.nodes[cluster.leaders(TOPIC)[0]]
        writes = offsets if kind is KafkaCluster else partial(_writes_ms, leader.port)
        yield _rates(server) | {OFFSET: offsets, TRANSACTION: empty_transactions, WRITE: writes}


@contextmanager
def _floor() -> Iterator[Samplers]:
    with running_replicated_floor(
        TOPIC, len(_batch()), replicas=3, flushes=True, shares_flushes=True
    ) as (port, pids):
        server = idempotent_to(Node(0, port, Path()), pids)
        writes = partial(_writes_ms, port)
        yield _rates(server) | dict.fromkeys((OFFSET, TRANSACTION, WRITE), writes)


def _sample(row: str, system: Samplers) -> list[float]:
    os.sync()  # A system must not have to flush what the one before it has written.
    return [system[row]()]


def measure(runs: int) -> list[list[str]]:
    """Return the lines of the table. A ratio is the median of those of the single runs."""
    with ExitStack() as stack:
        ours = stack.enter_context(_cluster(flushing(CompiledCluster, shares=True)))
        theirs = stack.enter_context(_cluster(KafkaCluster))
        floor = stack.enter_context(_floor())
        end_s = time.monotonic() + float(os.environ.get(LIMIT_VARIABLE) or JVM_WARM_UP_S)
        while time.monotonic() < end_s:
            for sampler in theirs.values():
                sampler()

        lines = []
        for row, unit in UNITS.items():
            found = in_turns(runs, [ours, floor, theirs], partial(_sample, row), Measure(row, unit))
            measures = [each for (each,) in found]
            ratios = (f"{_times_as_good(each, measures[-1]):.2f}" for each in measures[:-1])
            lines.append([row, *(each.row()[1] for each in measures), *ratios])
        return lines


def _times_as_good(measure: Measure, kafka: Measure) -> float:
    pairs = zip(measure.samples, kafka.samples, strict=True)
    ratio = statistics.median(own / theirs for own, theirs in pairs)
    return ratio if measure.unit == "/s" else 1 / ratio


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench floors", description=__doc__)
    parser.add_argument("--runs", type=int, default=9, help="samples of each figure (default 9)")
    options = parser.parse_args()
    try:
        CompiledCluster.compile()
        with tempfile.TemporaryDirectory(prefix="raftlog-kafka-") as directory:
            KafkaCluster.fetch(Path(directory))
            lines = measure(max(1, options.runs))
    except (ClientError, CompileError, Skipped, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print_table(["what", "raftlog", "floor", "Kafka", "raftlog/Kafka", "floor/Kafka"], lines)
    return 0


if __name__ == "__main__":
    sys.exit(main())
