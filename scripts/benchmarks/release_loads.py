"""The rows of speed that `scripts/bench release` publishes, and the load of each."""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cached_property, partial
from typing import Final, NamedTuple

from clusters.local_cluster import LocalCluster, wait_until

from benchmarks import transactions
from benchmarks.client import RECORD_BYTES, SAMPLE_TIMEOUT_S, admin_of, first_write
from benchmarks.comparing import repeated
from benchmarks.load import Target, drive
from benchmarks.replication import RECORDS_PER_S, Clients, create_topics
from benchmarks.requests import SHAPES, Loaded, Shape, described, idempotent
from raftlog.base.config.flushing import FLUSH, FLUSH_NEVER

LARGE_TOPIC: Final = "large"
LARGE_PARTITIONS: Final = 6
LARGE_RECORDS: Final = 9000  # With their overhead, these fill a batch of 1 MB.
# Large batches run for only this share of a round, because they fill the disk.
LARGE_TIME_SHARE: Final = 0.5


class Loads:
    """The clients of one cluster. Each method runs a load for some seconds, and returns its figure.

    A client connects when it is first needed, so that its failure affects only its own rows.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self._stack = ExitStack()

    def close(self) -> None:
        self._stack.close()
        vars(self).pop("_producers", None)  # This ends their threads.

    def run_each(self, seconds: float) -> None:
        for row in ROWS.values():
            row.load(self, seconds)

    def single_records(self, seconds: float, *, shape: Shape) -> float:
        driven = self._writers.run(shape, seconds)
        return driven.requests / driven.seconds

    def batches(self, seconds: float) -> float:
        records, passed_s = self._producers.write_freely(seconds)
        return records / passed_s

    def large_batches(self, seconds: float) -> float:
        driven = drive(
            self._large_targets(),
            seconds=seconds * LARGE_TIME_SHARE,
            records=LARGE_RECORDS,
            acks=-1,
        )
        return driven.requests * LARGE_RECORDS * RECORD_BYTES / 1e6 / driven.seconds

    def delay(self, _: float) -> float:
        return statistics.median(self._clients.deliveries())

    def offset_commit(self, _: float) -> float:
        return statistics.median(repeated(self._clients.commit))

    def empty_transaction(self, _: float) -> float:
        first_write(self.cluster, transactions.TOPIC, acks=-1)
        times = transactions.commit_many(self.cluster)
        return statistics.median(answer_ms for answer_ms, _ in times)

    @cached_property
    def _writers(self) -> Loaded:
        return idempotent(self.cluster)

    @cached_property
    def _producers(self) -> transactions.Producers:
        first_write(self.cluster, transactions.TOPIC, acks=-1)
        return transactions.Producers(self.cluster)

    @cached_property
    def _clients(self) -> Clients:
        return self._stack.enter_context(closing(Clients(self.cluster)))

    def _large_targets(self) -> list[Target]:
        if not self.cluster.leaders(LARGE_TOPIC):
            create_topics(self.cluster, [LARGE_TOPIC], partitions=LARGE_PARTITIONS)
        return [
            Target(self.cluster.nodes[leader].port, LARGE_TOPIC, partition)
            for partition, leader in self.cluster.leaders(LARGE_TOPIC).items()
        ]


class Speed(NamedTuple):
    """A row of the published table."""

    label: str
    unit: str
    load: Callable[[Loads, float], float]


class Variant(NamedTuple):
    """A row that repeats the load of the row `like` on another cluster of raftlog."""

    label: str
    like: str
    is_compiled: bool = True
    shares_flushes: bool = True


# The rows run in this order. Large batches are last, because the disk is busy after them.
ROWS: Final = {
    **{
        f"single-{shape[0]}x{shape[1]}": Speed(
            f"single records: {described(shape)}", "/s", partial(Loads.single_records, shape=shape)
        )
        for shape in SHAPES
    },
    "delay": Speed(f"producer to consumer, at {RECORDS_PER_S:,} records/s", "ms", Loads.delay),
    "offset-commit": Speed("commit an offset", "ms", Loads.offset_commit),
    "transaction": Speed("commit an empty transaction", "ms", Loads.empty_transaction),
    "batches": Speed("batches of one producer", "records/s", Loads.batches),
    "large-batches": Speed("batches of 1 MB to six partitions", "MB/s", Loads.large_batches),
}
VARIANT_ROWS: Final = {
    "source": Variant("raftlog without a compiler", "single-10x1", is_compiled=False),
    "each-flushes": Variant(
        "each replica flushes, as on three machines", "single-10x1", shares_flushes=False
    ),
}


class System(NamedTuple):
    """A column of the table. `flushes` is None for raftlog, whose settings stay as they are."""

    loads: Loads
    flushes: bool | None = None

    def sample(self, row: Speed, seconds: float) -> float:
        if self.flushes is not None:
            set_flushing(self.loads.cluster, self.flushes)
        os.sync()  # A system must not have to flush what the one before it has written.
        return row.load(self.loads, seconds)


def set_flushing(cluster: LocalCluster, flushes: bool) -> None:
    """Set `flush.messages` for all topics, also the internal ones. Raises ClientError."""
    value = str(1 if flushes else FLUSH_NEVER)
    with admin_of(cluster) as admin:
        admin.alter_configs("broker", "default", configs={FLUSH: value})
        wait_until(
            lambda: all(
                admin.describe_configs("broker", node_id, keys=[FLUSH])[FLUSH].value == value
                for node_id in cluster.nodes
            ),
            what=f"all brokers to have {FLUSH}={value}",
            timeout_s=SAMPLE_TIMEOUT_S,
        )
