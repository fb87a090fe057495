"""A tiered cluster moves to Apache Kafka with Aiven's plugin, and back.

Each system reads, continues and deletes what the other has tiered.

Needs java, Kafka's jars in KAFKA_CLASSPATH, and the plugin in KAFKA_PLUGIN_CLASSPATH.
`scripts/checks/other_programs.py` downloads both.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from raftlog_cli.main import run

from raftlog import Admin
from raftlog.base.config.loading import load
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.slices import at_once
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.connection.wire import WireClient
from raftlog.node.core.archive import records
from raftlog.node.core.archive.merging import is_merged
from raftlog.node.core.archive.objects import INDEXES, MANIFEST, Indexes, Manifest, key_of
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.datadir import plugin_settings
from raftlog.ops.local.files.node_files import (
    edit_properties,
    prepare_data_directory,
    read_properties,
    write_properties,
)
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.waiting import PATIENT, WAIT_S, eventually

sys.path.insert(0, str(Path(__file__).parents[2] / "released"))

from stored_cluster import COMMAND, ENVIRONMENT, StoredCluster, read

CLASS_PATHS = ("KAFKA_CLASSPATH", "KAFKA_PLUGIN_CLASSPATH")
# The second is tiered but has nothing in the archive, and the third is not tiered.
ORDERS = "orders"
WAITING = "waiting"
PLAIN = "plain"
PARTITIONS = range(4)
METADATA_PARTITIONS = 5
JVM_NODE = 9
RECORDS = 70  # Of 10 KB, in each transaction and partition. So most transactions span two segments.
ABORTED = (1, 3, 6, 9)  # The numbers of transactions.
START_MS = int(time.time() + 3000) * 1000  # Later than the markers of the transactions.
TIERED = {
    "remote.storage.enable": "true",
    "segment.bytes": 2**20,
    "local.retention.bytes": 1,
    "retention.ms": -1,
}
QUICK = {
    **PATIENT,
    "log.retention.check.interval.ms": "200",
    "log.initial.task.delay.ms": "0",
    "remote.log.manager.task.interval.ms": "200",
    "transaction.state.log.num.partitions": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "offsets.topic.num.partitions": "1",
    "rlmm.config.remote.log.metadata.topic.replication.factor": "1",
}
EARLIEST_LOCAL = -4
LATEST_TIERED = -5
EARLIEST_PENDING = -6
DEFAULTS = (
    "remote.copy.lag.ms",
    "remote.copy.lag.bytes",
    "local.retention.ms",
    "local.retention.bytes",
    "remote.log.delete.on.disable",
)

pytestmark = [
    pytest.mark.failover,
    pytest.mark.skipif(
        shutil.which("java") is None or any(name not in os.environ for name in CLASS_PATHS),
        reason=f"needs java, {' and '.join(CLASS_PATHS)}",
    ),
]


def kafka_command() -> list[str]:
    class_path = ":".join(os.environ[name] for name in CLASS_PATHS)
    return [
        "java",
        "-Xmx800m",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-cp",
        class_path,
        "kafka.Kafka",
    ]


class Shop:
    """A secure cluster of one node, whichever system runs it, and the transactions that were
    written to it.
    """

    def __init__(self, place: Path, settings: Mapping[str, str]) -> None:
        self.node = place / "cluster" / "node-1"
        self.archive = place / "bucket" / "shop"
        self.config = self.node / "server.properties"
        self.login = place / "cluster" / "security" / "admin.properties"
        self.archive.mkdir(parents=True)
        self.transaction_count = 0
        with StoredCluster(place / "cluster", "--nodes", "1", "--secure") as self.cluster:
            edit_properties(self.config, QUICK | settings)

    @contextlib.contextmanager
    def running(self, command: Sequence[str]) -> Iterator[None]:
        with (self.node / "moved.log").open("ab") as log:
            process = subprocess.Popen(
                [*command, str(self.config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=ENVIRONMENT,
            )
        try:
            with Admin(
                self.cluster.bootstrap_servers, client_config=self.login, timeout_s=WAIT_S
            ) as self.admin:
                eventually(
                    lambda: process.poll() is not None or self.admin.list_brokers(),
                    "the start",
                    ignoring=ClientError,
                )
                assert process.poll() is None, (self.node / "moved.log").read_text()
                yield
            process.terminate()
            process.wait(WAIT_S)
        finally:
            process.kill()
            process.wait()

    def on_raftlog(self) -> contextlib.AbstractContextManager[None]:
        return self.running([*COMMAND, "start", "-c"])

    def on_kafka(self) -> contextlib.AbstractContextManager[None]:
        return self.running(kafka_command())

    def migrate(self, direction: str, written: str, changes: Mapping[str, str]) -> None:
        assert run(["migrate", direction, str(self.node), "--config-file", str(self.config)]) == 0
        self.config = self.node / written
        edit_properties(self.config, changes)

    def write(self, count: int, *, waits_for_uploads: bool = False) -> None:
        """Write transactions, and wait until all segments but the last have left the disk."""
        producer = Producer(
            self.cluster.client_settings(transactional_id="shop", batch_size=50_000)
        )
        producer.init_transactions(WAIT_S)
        for transaction in range(self.transaction_count, self.transaction_count + count):
            producer.begin_transaction()
            for number in range(transaction * RECORDS, (transaction + 1) * RECORDS):
                for partition in PARTITIONS:
                    producer.produce(
                        ORDERS,
                        b"%05d" % number * 2000,
                        partition=partition,
                        timestamp=START_MS + number,
                    )
            assert producer.flush(WAIT_S) == 0
            (producer.abort_transaction if transaction in ABORTED else producer.commit_transaction)(
                WAIT_S
            )
            self.transaction_count += 1
            eventually(lambda: self.offsets("latest") == {self.end_offset}, "the markers")
            if waits_for_uploads:
                eventually(
                    lambda: self.offsets("earliest-pending-upload") == {self.end_offset},
                    "the uploads",
                )
        eventually(
            lambda: len(list(self.node.glob(f"data/{ORDERS}-*/*.log"))) == len(PARTITIONS),
            "the local retention",
        )

    @property
    def end_offset(self) -> int:
        return self.transaction_count * (RECORDS + 1)

    def offsets(self, at: str | int) -> set[int | None]:
        return {found.offset for found in self.admin.find_offsets(ORDERS, at=at).values()}

    def ends(self) -> dict[tuple[int, str, int], tuple[int, int, int]]:
        """Return the error, offset and leader epoch that ListOffsets gives for the tiers."""
        host, _, port = self.cluster.bootstrap_servers.rpartition(":")
        found = {}
        asked = {ORDERS: PARTITIONS, WAITING: [0], PLAIN: [0]}
        with WireClient(
            host, int(port), timeout_s=WAIT_S, login=ClientLogin(read_properties(self.login))
        ) as client:
            for time_ms in (EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING):
                item = {"current_leader_epoch": -1, "timestamp": time_ms}
                topics = [
                    {
                        "name": name,
                        "partitions": [item | {"partition_index": index} for index in some],
                    }
                    for name, some in asked.items()
                ]
                for topic in client.request(
                    ApiKey.LIST_OFFSETS, {"replica_id": -1, "isolation_level": 0, "topics": topics}
                ).topics:
                    for each in topic.partitions:
                        found[time_ms, topic.name, each.partition_index] = (
                            each.error_code,
                            each.offset,
                            each.leader_epoch,
                        )
        return found

    def defaults(self) -> dict[str, Any]:
        of_broker = self.admin.describe_configs(
            "broker", 1, keys=["log.remote.copy.lag.ms", "log.remote.copy.lag.bytes"]
        )
        return {
            name: config.value
            for name, config in (
                self.admin.describe_configs("topic", PLAIN, keys=DEFAULTS) | of_broker
            ).items()
        }

    def consumer(self, isolation: str = "read_uncommitted") -> contextlib.closing[Consumer]:
        own = {
            "isolation.level": isolation,
            "check.crcs": True,
            "max.partition.fetch.bytes": 200_000,
            "fetch.wait.max.ms": 10,
        }
        settings = self.cluster.client_settings(
            group_id="none",
            enable_auto_commit=False,
            enable_partition_eof=True,
            auto_offset_reset="error",
        )
        return contextlib.closing(Consumer(settings | own))

    def check_records(self, *, start_offset: int = 0) -> None:
        """Read all that was written, in both isolations, and search it by time."""
        offsets = {
            number: number + number // RECORDS for number in range(self.transaction_count * RECORDS)
        }
        offsets = {number: offset for number, offset in offsets.items() if offset >= start_offset}
        for isolation, hidden in (("read_uncommitted", ()), ("read_committed", ABORTED)):
            expected = [
                (offset, b"%05d" % number * 2000)
                for number, offset in offsets.items()
                if number // RECORDS not in hidden
            ]
            with self.consumer(isolation) as consumer:
                for partition in PARTITIONS:
                    # Most of them begin in the middle of a segment.
                    first = expected[partition * 25][0]
                    found = [
                        (offset, value)
                        for offset, _, _, value, _ in read(
                            consumer, TopicPartition(ORDERS, partition, first)
                        )
                    ]
                    assert [offset for offset, _ in found] == [
                        offset for offset, _ in expected[partition * 25 :]
                    ]
                    assert found == expected[partition * 25 :]
        for number in list(offsets)[::47]:
            assert self.offsets(START_MS + number) == {offsets[number]}
        assert self.offsets("max-timestamp") == {max(offsets.values())}

    def manifests(self, *, of_kafka: bool) -> list[Manifest]:
        found = []
        for path in self.archive.glob(f"{ORDERS}-*/*/*{MANIFEST}"):
            with contextlib.suppress(FileNotFoundError):
                found.append(Manifest.parse(path.read_bytes()))
        return [manifest for manifest in found if (manifest.checksums is None) == of_kafka]

    def check_metadata_records(self, *, partition_count: int) -> None:
        """Whoever wrote a record, raftlog would write the same bytes to the same partition."""
        with self.consumer() as consumer:
            for partition in range(partition_count):
                for _, _, key, value, _ in read(
                    consumer, TopicPartition(REMOTE_METADATA_TOPIC, partition, 0)
                ):
                    record = records.decode(value)
                    assert (key, value) == (None, records.encode(record))
                    assert (
                        records.metadata_partition(record.segment_id.name, partition_count)
                        == partition
                    )

    def check_indexes(self) -> None:
        """Check that a new replica would begin with Kafka's stored leader epochs and producers."""
        for manifest in self.manifests(of_kafka=True):
            name, segment = manifest.described()
            indexes = Indexes.parse(
                manifest, (self.archive / (key_of(name, segment) + INDEXES)).read_bytes()
            )
            assert (
                EpochCache.from_text(bytes(indexes.epochs).decode()).epoch_at(
                    segment.end_offset - 1
                )
                == segment.epochs[-1][0]
            )
            assert at_once(
                ProducerStates.from_snapshot(
                    indexes.producers, end_offset=segment.end_offset, now_ms=0
                )
            )

    def check_retention(self) -> None:
        """Let the retention delete all that Kafka has tiered."""
        # Otherwise deleted records stay for a day.
        self.admin.alter_configs("broker", "default", configs={"archive.history.ms": 0})
        self.admin.alter_configs("topic", ORDERS, configs={"retention.bytes": 2 * 2**20})
        eventually(lambda: not self.manifests(of_kafka=True), "the retention")
        self.admin.alter_configs("topic", ORDERS, configs={"retention.bytes": -1})
        self.check_records(start_offset=self.end_offset - 2 * (RECORDS + 1))


@pytest.mark.long
def test_each_system_continues_what_the_other_has_tiered(tmp_path: Path) -> None:
    interval = {"archive.interval.ms": "500"}
    shop = Shop(
        tmp_path,
        interval
        | {
            "archive.url": str(tmp_path / "bucket" / "shop"),
            plugin_settings.PARTITION_COUNT: str(METADATA_PARTITIONS),
        },
    )
    with shop.on_raftlog():
        shop.admin.create_topic(ORDERS, partitions=len(PARTITIONS), configs=TIERED)
        shop.admin.create_topic(
            WAITING, configs={"remote.storage.enable": "true", "remote.log.copy.disable": "true"}
        )
        shop.admin.create_topic(PLAIN)
        for topic in (WAITING, PLAIN):
            shop.cluster.produce(topic, [{"value": b"one"}])
        # So ranges end in the middle of local segments, also in the last one.
        shop.write(4, waits_for_uploads=True)
        ends = shop.ends()
        defaults = shop.defaults()
    # The topic counts, not the setting.
    edit_properties(shop.config, {plugin_settings.PARTITION_COUNT: None})

    shop.migrate("to-kafka", "kafka.properties", {})
    with shop.on_kafka():
        eventually(
            lambda: shop.offsets("latest-tiered") == {shop.end_offset - 1},
            "Kafka to find the segments",
        )
        # If nothing is pending, raftlog names the end of the log, and Kafka names no offset.
        assert shop.ends() == ends | {
            (EARLIEST_PENDING, ORDERS, partition): (0, -1, -1) for partition in PARTITIONS
        }
        assert shop.defaults() == defaults
        shop.check_records()
        assert not shop.manifests(of_kafka=True)
        shop.write(4)
        shop.check_records()
        shop.check_metadata_records(partition_count=METADATA_PARTITIONS)
        assert len(shop.manifests(of_kafka=True)) >= 2 * len(PARTITIONS)
        shop.check_indexes()
        shop.admin.alter_configs(
            "topic",
            ORDERS,
            configs={"remote.log.copy.disable": "true", "local.retention.bytes": -2},
        )
        ends = shop.ends()

    shop.migrate("from-kafka", "raftlog.properties", interval)
    with shop.on_raftlog():
        shop.check_records()
        assert shop.ends() == ends
        shop.admin.alter_configs(
            "topic",
            ORDERS,
            configs={"remote.log.copy.disable": "false", "local.retention.bytes": 1},
        )
        shop.write(5)
        shop.check_records()
        shop.check_retention()


@pytest.mark.long
def test_raftlog_takes_over_a_directory_that_only_kafka_has_filled(tmp_path: Path) -> None:
    plugin = {
        "storage.backend.class": plugin_settings.DIRECTORY_BACKEND,
        "storage.root": str(tmp_path / "bucket"),
        "key.prefix": "shop/",
    }
    plugin |= {
        "chunk.size": "100000",
        "custom.metadata.fields.include": "REMOTE_SIZE,OBJECT_PREFIX,OBJECT_KEY",
    }
    # raftlog never runs with it.
    shop = Shop(tmp_path, {"archive.url": str(tmp_path / "bucket" / "shop")})
    own = {f"rsm.config.{name}": value for name, value in plugin.items()} | {
        "remote.log.metadata.custom.metadata.max.bytes": "500"
    }
    shop.migrate("to-kafka", "kafka.properties", own | {plugin_settings.PARTITION_COUNT: None})
    with shop.on_kafka():
        shop.admin.create_topic(ORDERS, partitions=len(PARTITIONS), configs=TIERED)
        shop.write(4)
        shop.check_metadata_records(partition_count=plugin_settings.KAFKAS_PARTITION_COUNT)
    shop.migrate("from-kafka", "raftlog.properties", {"archive.interval.ms": "500"})
    with shop.on_raftlog():
        shop.check_records()
        shop.write(5)
        shop.check_records()
        shop.check_retention()


@contextlib.contextmanager
def jvm_broker(cluster: Cluster, place: Path, archive: Path) -> Iterator[None]:
    settings = QUICK | {
        "process.roles": "broker",
        "node.id": str(JVM_NODE),
        "log.dirs": str(place / "data"),
    }
    settings |= {
        "controller.quorum.voters": ",".join(cluster.node(1).settings.controller_quorum_voters),
        "controller.listener.names": "CONTROLLER",
    }
    settings["listeners"] = f"PLAINTEXT://127.0.0.1:{free_ports(1)[0]}"
    settings = plugin_settings.for_kafka(
        settings, load(overrides=settings | {"archive.url": str(archive)}), MetadataImage()
    ).settings
    prepare_data_directory(place / "data", cluster_id=cluster.cluster_id, node_id=JVM_NODE)
    write_properties(place / "server.properties", settings, heading="A broker of Apache Kafka.")
    with (place / "log").open("wb") as log:
        process = subprocess.Popen(
            [*kafka_command(), str(place / "server.properties")],
            stdout=log,
            stderr=log,
            env=ENVIRONMENT,
        )
    try:
        yield
    finally:
        process.kill()
        process.wait()


@pytest.mark.long
def test_a_new_replica_begins_after_the_segments_of_the_other_system(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    count = 0
    archive.mkdir()
    with (
        Cluster(1, QUICK | {"archive.url": str(archive)}) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        admin.create_topic(ORDERS, configs=TIERED)
        producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap_servers,
                "enable.idempotence": True,
                "batch.size": 50_000,
            }
        )

        def offset(at: str) -> int:
            return admin.find_offsets(ORDERS, at=at)[ORDERS, 0].offset or 0

        with jvm_broker(cluster, tmp_path / "jvm", archive):
            eventually(
                lambda: any(
                    broker.id == JVM_NODE and not broker.is_fenced
                    for broker in admin.list_brokers()
                ),
                "Kafka's broker",
            )
            for next_node in (JVM_NODE, 1):
                for number in range(count, count := count + 350):
                    producer.produce(ORDERS, b"%05d" % number * 2000)
                assert producer.flush(WAIT_S) == 0
                eventually(
                    lambda count=count: offset("earliest-local") > count - 110,
                    "the local retention",
                )
                admin.reassign({(ORDERS, 0): [next_node]})
                assert offset("earliest-local") > count - 110
                with contextlib.closing(
                    Consumer(
                        {
                            "bootstrap.servers": cluster.bootstrap_servers,
                            "group.id": "none",
                            "enable.partition.eof": True,
                        }
                    )
                ) as consumer:
                    assert [
                        int(value[:5])
                        for _, _, _, value, _ in read(consumer, TopicPartition(ORDERS, 0, 0))
                    ] == list(range(count))


@pytest.mark.long
def test_kafka_reads_merged_segments_of_a_topic_that_is_tiered_by_default(tmp_path: Path) -> None:
    def segment_ids() -> list[bytes]:
        return [manifest.described()[1].id for manifest in shop.manifests(of_kafka=False)]

    settings = {"archive.interval.ms": "500", "log.remote.storage.enable": "true"}
    shop = Shop(tmp_path, settings | {"archive.url": str(tmp_path / "bucket" / "shop")})
    configs = {name: value for name, value in TIERED.items() if name != "remote.storage.enable"}
    with shop.on_raftlog():
        shop.admin.create_topic(ORDERS, partitions=len(PARTITIONS), configs=configs)
        shop.write(7, waits_for_uploads=True)
        count = len(segment_ids())
        shop.admin.alter_configs("topic", ORDERS, configs={"segment.bytes": 4 * 2**20})
        eventually(lambda: sum(map(is_merged, segment_ids())) == len(PARTITIONS), "the merges")
        eventually(lambda: len(segment_ids()) <= count - 3 * len(PARTITIONS), "the deletions")
        shop.check_records()
    shop.migrate("to-kafka", "kafka.properties", {})
    with shop.on_kafka():
        eventually(
            lambda: shop.offsets("latest-tiered") == {shop.end_offset - 1},
            "Kafka to find the segments",
        )
        shop.check_records()
