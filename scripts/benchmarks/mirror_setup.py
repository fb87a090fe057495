"""The two clusters of the mirror's benchmarks, and the programs that copy between them."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from clusters.kafka_cluster import OPTIONS
from clusters.local_cluster import HOST, LocalCluster, cpu_s, peak_memory_bytes
from confluent_kafka import Producer
from matrix.programs import LOGGING, built_with_maven

from benchmarks.client import SAMPLE_TIMEOUT_S
from benchmarks.delayed_link import delayed_link
from benchmarks.shared import SETTINGS
from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import OffsetAt, list_offsets
from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.lookups import LATEST
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.node_files import edit_properties, read_properties, write_properties
from raftlog.ops.local.ports import free_ports

RECORD_BYTES: Final = 300
# That fills 16 KiB, the default size of a batch in Kafka's producer.
BATCH_RECORDS: Final = 52
ROUND_TRIP_S: Final = 0.1
POLL_S: Final = 0.05
COPY_TIMEOUT_S: Final = 120
MIRRORMAKER: Final = "4.3.2"


class Site(NamedTuple):
    """The direct address of a cluster, and the one behind a delayed link."""

    address: str
    far_address: str


@contextmanager
def running_site(node_count: int) -> Iterator[Site]:
    settings = SETTINGS | {
        "default.replication.factor": "1",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,FAR:PLAINTEXT",
    }
    with LocalCluster(node_count, settings=settings) as cluster, ExitStack() as links:
        far_addresses = []
        for node in cluster.nodes.values():
            port, server_port = free_ports(2)
            links.enter_context(
                delayed_link(port=port, server_port=server_port, round_trip_s=ROUND_TRIP_S)
            )
            far_addresses.append(f"{HOST}:{port}")
            listeners = read_properties(node.config)["listeners"]
            changes = {
                "listeners": f"{listeners},FAR://{HOST}:{server_port}",
                "advertised.listeners": f"PLAINTEXT://{node.address},FAR://{HOST}:{port}",
            }
            edit_properties(node.config, changes)
        cluster.start()
        cluster.wait_ready()
        yield Site(cluster.bootstrap_servers, ",".join(far_addresses))


class SourceTopic:
    """A new topic, and an idempotent producer that writes whole batches to it."""

    def __init__(
        self, site: Site, name: str, *, partitions: int = 1, batch_records: int = BATCH_RECORDS
    ) -> None:
        self.name = name
        self.partitions = partitions
        self.record_count = 0
        self._batch_records = batch_records
        with Admin(site.address) as admin:
            admin.create_topic(name, partitions=partitions, replication_factor=1)
        self._producer = Producer(
            {
                "bootstrap.servers": site.address,
                "enable.idempotence": True,
                "batch.num.messages": batch_records,
                "linger.ms": 1000,
                "log_level": 2,
            }
        )

    def write(self, count: int) -> int:
        """Write at least `count` records, equally to all partitions. Return their number."""
        value = os.urandom(RECORD_BYTES)
        count_before = self.record_count
        while self.record_count < count_before + count:
            for partition in range(self.partitions):
                while len(self._producer) > 20_000:
                    self._producer.poll(0.01)
                for _ in range(self._batch_records):
                    self._producer.produce(self.name, value, None, partition)
                self.record_count += self._batch_records
        if self._producer.flush(SAMPLE_TIMEOUT_S):
            raise ClientError("not all records were acknowledged")
        return self.record_count - count_before


class Cost(NamedTuple):
    cpu_s: float
    elapsed_s: float


@dataclass(frozen=True)
class Copier:
    """A running program that copies `topic` to `target_name`."""

    process: subprocess.Popen[bytes]
    log: Path
    topic: SourceTopic
    target: Brokers
    target_name: str

    def pause(self) -> None:
        psutil.Process(self.process.pid).suspend()

    def catch_up(self) -> Cost:
        """Let the program run until the target has all records. Raises ClientError."""
        used_s = cpu_s(self.process.pid)
        began_s = time.monotonic()
        psutil.Process(self.process.pid).resume()
        while self._copied_count() < self.topic.record_count:
            if self.process.poll() is not None or time.monotonic() - began_s > COPY_TIMEOUT_S:
                output = self.log.read_text(encoding="utf-8")[-1000:]
                raise ClientError(f"{self.target_name} was not copied. The output ends: {output}")
            time.sleep(POLL_S)
        return Cost(cpu_s(self.process.pid) - used_s, time.monotonic() - began_s)

    def _copied_count(self) -> int:
        keys = [TopicPartition(self.target_name, each) for each in range(self.topic.partitions)]
        ends = list_offsets(self.target, dict.fromkeys(keys, LATEST), retry_s=0)
        return sum(end.offset for end in ends.values() if isinstance(end, OffsetAt))

    def peak_bytes(self) -> int:
        return peak_memory_bytes(self.process.pid)


@dataclass(frozen=True)
class Sites:
    """The source and the target. `directory` takes the files of the copiers."""

    source: Site
    target: Site
    directory: Path

    def mirror(self, topic: SourceTopic, *, far: str = "") -> AbstractContextManager[Copier]:
        """Run `raftlog mirror`. It reaches the "source" or "target" in `far` over the link."""
        source = self.source.far_address if far == "source" else self.source.address
        target = self.target.far_address if far == "target" else self.target.address
        command = raftlog_command("mirror", "--from", source, "--to", target, topic.name)
        return self._running(command, topic, topic.name)

    def mirrormaker(self, topic: SourceTopic, jars: str) -> AbstractContextManager[Copier]:
        """Run MirrorMaker 2's connector for records, with its defaults, in a standalone worker."""
        converter = "org.apache.kafka.connect.converters.ByteArrayConverter"
        worker = {
            "bootstrap.servers": self.target.address,
            "listeners": f"http://{HOST}:{free_ports(1)[0]}",
            "key.converter": converter,
            "value.converter": converter,
            "offset.storage.file.filename": str(self.directory / "offsets"),
            "plugin.discovery": "service_load",
        }
        connector = {
            "name": "mirror",
            "connector.class": "org.apache.kafka.connect.mirror.MirrorSourceConnector",
            "source.cluster.alias": "source",
            "target.cluster.alias": "target",
            "source.cluster.bootstrap.servers": self.source.address,
            "target.cluster.bootstrap.servers": self.target.address,
            "topics": topic.name,
            "replication.factor": "1",
            "offset-syncs.topic.replication.factor": "1",
            "sync.topic.acls.enabled": "false",
        }
        # The heap is that of Kafka's bin/connect-mirror-maker.sh.
        command = ["java", "-Xms256M", "-Xmx2G", *OPTIONS, "-cp", jars]
        command.append("org.apache.kafka.connect.cli.ConnectStandalone")
        for name, properties in (("worker", worker), ("connector", connector)):
            path = self.directory / f"{name}.properties"
            write_properties(path, properties, heading=f"The {name} of MirrorMaker 2.")
            command.append(str(path))
        return self._running(command, topic, f"source.{topic.name}")

    @contextmanager
    def _running(self, command: Sequence[str], topic: SourceTopic, name: str) -> Iterator[Copier]:
        """Yield a copier once it has copied a first record of each partition."""
        topic.write(1)
        log = self.directory / f"{name}.log"
        with Brokers(Session(self.target.address)) as target:
            process = start_process(command, log)
            try:
                copier = Copier(process, log, topic, target, name)
                copier.catch_up()
                yield copier
            finally:
                kill_processes([process])


def fetch_mirrormaker(directory: Path) -> str:
    """Download MirrorMaker 2, and return its class path. Raises Skipped."""
    return built_with_maven(directory, {"org.apache.kafka:connect-mirror": MIRRORMAKER, **LOGGING})
