"""`raftlog mirror` copies from a broker of Apache Kafka, and other people's programs read the copy.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH. The tiered topic also needs Aiven's plugin
in KAFKA_PLUGIN_CLASSPATH.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from matrix.programs import GO_VERSION
from moving_shop import GROUP, INVOICES, ORDERS, PARTITIONS, Shop

from raftlog import Admin, ClientError
from raftlog.base.ids import new_kafka_id
from raftlog.base.protocol.batches import CONTROL, DELETE_HORIZON, BatchHeader, iterate_headers
from raftlog.ops.datadir import plugin_settings
from raftlog.ops.local.files.node_files import prepare_data_directory, write_properties
from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    create,
    delete_records,
    offsets,
    read,
    send,
    transact,
    transactional,
)
from tests.released import stored_cluster
from tests.released.stored_cluster import COMMAND, ENVIRONMENT, StoredCluster, ask_registry
from tests.waiting import PATIENT, WAIT_S, eventually

READERS = Path(__file__).parents[1] / "clients" / "reader"
KAFKA_GO = "github.com/segmentio/kafka-go@v0.4.51"
JAVA = ("java", "-Xmx500m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
HAS_PLUGIN = "KAFKA_PLUGIN_CLASSPATH" in os.environ
FAR_OFFSET = 5_000_000_000
DAY_MS = "86400000"
# Kafka's own tool turns these on when it formats a directory.
FEATURES = {"group.version": 1, "streams.version": 1, "transaction.version": 2}
SMALL = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "group.initial.rebalance.delay.ms": "0",
}

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(
        shutil.which("java") is None or "KAFKA_CLASSPATH" not in os.environ,
        reason="Apache Kafka needs java and KAFKA_CLASSPATH",
    ),
]


@contextmanager
def running(command: Sequence[object], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program, and kill it at the end of the block."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            list(map(str, command)),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=ENVIRONMENT,
        )
    try:
        yield process
    except Exception as error:
        error.add_note(f"{log}:\n{log.read_text(errors='replace')[-3000:]}")
        raise
    finally:
        process.kill()
        process.wait()


@contextmanager
def running_kafka(config: Path, servers: str) -> Iterator[None]:
    names = ("KAFKA_CLASSPATH", "KAFKA_PLUGIN_CLASSPATH")
    class_path = os.pathsep.join(os.environ[name] for name in names if name in os.environ)
    command = [*JAVA, "-cp", class_path, "kafka.Kafka", config]
    with (
        running(command, config.with_name("jvm.log")) as process,
        Admin(servers, timeout_s=1) as admin,
    ):
        eventually(lambda: process.poll() is not None or admin.list_brokers(), ignoring=ClientError)
        assert process.poll() is None
        yield


def options_of(settings: Mapping[str, str]) -> list[str]:
    return [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]


@dataclass
class Kafka:
    servers: str
    data: Path

    def run(self, *arguments: str, stdin: str = "") -> str:
        return run_here(*arguments, "-b", self.servers, "--timeout", "60", stdin=stdin)[0]

    def headers(self, topic: str) -> list[BatchHeader]:
        """Return the batches on the disk. Raises OSError if the cleaner replaces a segment."""
        paths = sorted((self.data / f"{topic}-0").glob("*.log"))
        return [header for path in paths for _, header in iterate_headers(path.read_bytes())]


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    place = tmp_path_factory.mktemp("kafka")
    port, controller = free_ports(2)
    kafka = Kafka(f"127.0.0.1:{port}", place / "data")
    prepare_data_directory(kafka.data, cluster_id=new_kafka_id(), node_id=1)
    settings = {
        **SMALL,
        **PATIENT,
        "process.roles": "broker,controller",
        "node.id": "1",
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "controller.quorum.election.timeout.ms": "100",
        "listeners": f"PLAINTEXT://{kafka.servers},CONTROLLER://127.0.0.1:{controller}",
        "controller.listener.names": "CONTROLLER",
        "log.dirs": str(kafka.data),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "offsets.topic.replication.factor": "1",
        "transaction.state.log.replication.factor": "1",
        "transaction.state.log.min.isr": "1",
        "log.cleaner.backoff.ms": "100",
        "log.cleaner.dedupe.buffer.size": "2000000",
        "log.retention.check.interval.ms": "200",
        "log.initial.task.delay.ms": "0",
    }
    if HAS_PLUGIN:
        (place / "bucket").mkdir()
        settings |= {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.manager.class.name": plugin_settings.PLUGIN,
            "remote.log.manager.task.interval.ms": "200",
            "remote.log.metadata.manager.listener.name": "PLAINTEXT",
            "rlmm.config.remote.log.metadata.topic.replication.factor": "1",
            "rlmm.config.remote.log.metadata.topic.min.isr": "1",
            plugin_settings.PARTITION_COUNT: "1",
            "rsm.config.storage.backend.class": plugin_settings.DIRECTORY_BACKEND,
            "rsm.config.storage.root": str(place / "bucket"),
            "rsm.config.chunk.size": str(2**20),
        }
    write_properties(place / "kafka.properties", settings, heading="")
    with running_kafka(place / "kafka.properties", kafka.servers):
        with Admin(kafka.servers, timeout_s=WAIT_S) as admin:
            admin.upgrade_features(FEATURES)
        yield kafka


@pytest.fixture(scope="module")
def pair(kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    directory = tmp_path_factory.mktemp("target") / "cluster"
    with StoredCluster(directory, "--nodes", "1", "--no-console", *options_of(SMALL)) as target:
        yield Pair(kafka.servers, target.bootstrap_servers)


# --- what the logs of Apache Kafka can look like ---


def fill_transactions(kafka: Kafka, topic: str) -> None:
    """Write overlapping transactions. Aborted ones follow each other, and a marker is the end."""
    first, second = (transactional(kafka.servers, f"{topic}-{number}") for number in (1, 2))
    transact(first, topic, ["aborted"], end="abort")
    transact(first, topic, ["a", "b"], end=None)
    transact(second, topic, ["aborted", "too"], end="abort")
    first.commit_transaction(WAIT_S)
    transact(second, topic, ["c"])
    eventually(lambda: len(read(kafka.servers, topic)) == 3)


def fill_compacted(kafka: Kafka, topic: str) -> None:
    """Leave removed markers, an empty batch, and tombstones with a delete horizon."""
    eager = {"segment.ms": "50", "min.cleanable.dirty.ratio": "0", "delete.retention.ms": "0"}
    create(kafka.servers, topic, **{"cleanup.policy": "compact"}, **eager)

    def cleaned() -> list[BatchHeader]:
        # Only a new record rolls a segment, and so starts the cleaner.
        send(kafka.servers, topic, 1, **{"linger.ms": 0})
        return kafka.headers(topic)

    producer = transactional(kafka.servers, topic)
    transact(producer, topic, ["aborted"], end="abort")
    transact(producer, topic, ["replaced"])
    transact(producer, topic, ["replaced", "kept"])
    eventually(lambda: cleaned()[0].base_offset > 3, "the removal of markers", ignoring=OSError)

    kafka.run("configs", "set", "topic", topic, f"delete.retention.ms={DAY_MS}")
    send(kafka.servers, topic, 3, **{"enable.idempotence": True})
    send(kafka.servers, topic, 40, keys=20, **{"compression.type": "zstd"})
    send(kafka.servers, topic, 5, value=None, **{"compression.type": "gzip"})

    def has_all_kinds() -> bool:
        batches = [header for header in cleaned() if not header.attributes & CONTROL]
        has_horizon = any(header.attributes & DELETE_HORIZON for header in batches)
        return has_horizon and any(header.record_count == 0 for header in batches)

    eventually(has_all_kinds, "the cleaner", ignoring=OSError)
    # From now on, neither cluster compacts it.
    kafka.run("configs", "set", "topic", topic, f"min.compaction.lag.ms={DAY_MS}")
    send(kafka.servers, topic, 1)


def fill_stamped(kafka: Kafka, topic: str) -> None:
    create(kafka.servers, topic, **{"message.timestamp.type": "LogAppendTime"})
    send(kafka.servers, topic, 20, **{"enable.idempotence": True})
    send(kafka.servers, topic, 20)
    delete_records(kafka.servers, topic, 3)


def fill_snappy(kafka: Kafka, topic: str) -> None:
    """The broker compresses, so the batches have Java's framing. The start is inside of one."""
    create(kafka.servers, topic, **{"compression.type": "snappy"})
    send(kafka.servers, topic, 50)
    send(kafka.servers, topic, 50, **{"compression.type": "snappy"})
    delete_records(kafka.servers, topic, 17)


def fill_far(kafka: Kafka, topic: str, **configs: str) -> None:
    # A new partition adopts the segments in its folder.
    (kafka.data / f"{topic}-0").mkdir()
    (kafka.data / f"{topic}-0" / f"{FAR_OFFSET:020}.log").touch()
    create(kafka.servers, topic, **configs)
    fill_transactions(kafka, topic)
    assert offsets(kafka.servers, topic).start == FAR_OFFSET


def fill_far_compacted(kafka: Kafka, topic: str) -> None:
    """The target can't move the start of this one, so it keeps the largest empty batches."""
    fill_far(kafka, topic, **{"cleanup.policy": "compact"})


def fill_aborted(kafka: Kafka, topic: str) -> None:
    create(kafka.servers, topic)
    fill_transactions(kafka, topic)


SOURCES = {
    "odd.aborted": fill_aborted,
    "odd.compacted": fill_compacted,
    "odd.stamped": fill_stamped,
    "odd.snappy": fill_snappy,
    "odd.far": fill_far,
    "odd.far-compacted": fill_far_compacted,
}


@pytest.fixture(scope="module")
def odd(kafka: Kafka, pair: Pair) -> dict[str, list[tuple]]:
    """Mirror the topics of SOURCES, and return the records that Kafka has in them."""
    for topic, fill in SOURCES.items():
        fill(kafka, topic)
    pair.copy("odd.*")
    return {topic: read(kafka.servers, topic) for topic in SOURCES}


@pytest.mark.parametrize("topic", SOURCES)
@pytest.mark.usefixtures("odd")
def test_records_and_offsets_are_those_of_kafka(pair: Pair, topic: str) -> None:
    pair.assert_same(topic)
    copied, original = offsets(pair.target, topic), offsets(pair.source, topic)
    assert copied.stop == original.stop
    assert copied.start == original.start or "compacted" in topic
    # A second run compares the last record, and finds nothing to do.
    assert "copied 0 records" in pair.copy(topic)


@pytest.mark.skipif(not HAS_PLUGIN, reason="needs KAFKA_PLUGIN_CLASSPATH")
def test_a_tiered_topic_is_copied_from_its_first_record(kafka: Kafka, pair: Pair) -> None:
    tiered = {"remote.storage.enable": "true", "local.retention.bytes": "1"}
    create(kafka.servers, "tiered", **tiered, **{"segment.bytes": str(2**20)})
    producer = transactional(kafka.servers, "tiered")
    for end in ("commit", "abort", "commit", "abort", "commit"):
        transact(producer, "tiered", [f"{number:05}" * 1000 for number in range(70)], end=end)
    eventually(lambda: kafka.headers("tiered")[0].base_offset > 150, ignoring=OSError)
    pair.copy("tiered")
    pair.assert_same("tiered")
    assert len(read(pair.target, "tiered")) == 210


def test_a_topic_that_kafka_has_created_again_stops(kafka: Kafka, pair: Pair) -> None:
    fill_aborted(kafka, "again")
    pair.copy("again")
    kafka.run("topics", "delete", "again", "--yes")
    fill_aborted(kafka, "again")
    assert "deleted and created again" in pair.copy("again", status=1)


def test_a_promotion_names_the_clients_that_kafka_still_has(kafka: Kafka, pair: Pair) -> None:
    fill_aborted(kafka, "busy")
    producer = transactional(kafka.servers, "forgotten")
    transact(producer, "busy", ["open"], end=None)
    pair.copy("busy")
    settings = {"group.id": "late", "group.protocol": "consumer", "auto.offset.reset": "earliest"}
    with closing(Consumer({"bootstrap.servers": kafka.servers, **settings})) as member:
        member.subscribe(["busy"])
        assert member.poll(WAIT_S).error() is None
        refusal = pair.command("promote", "busy", status=1)
    producer.abort_transaction(WAIT_S)
    assert "the transaction of forgotten is open in busy-0" in refusal
    assert "the group late has members on the source" in refusal


# --- who reads a mirror topic ---


def reader_command(client: str, place: Path) -> list[object]:
    if client == "java":
        return [*JAVA, "-cp", os.environ["KAFKA_CLASSPATH"], READERS / "Reader.java"]
    if client != "kafka-go":
        return [sys.executable, READERS / "reader.py", client]
    if shutil.which("go") is None:
        pytest.skip("needs go")
    shutil.copy(READERS / "reader.go", place)
    (place / "go.mod").write_text(f"module reader\n\ngo {GO_VERSION}\n", encoding="utf-8")
    for words in (["get", KAFKA_GO], ["build", "-p", "1", "."]):
        subprocess.run(["go", *words], cwd=place, check=True)
    return [place / "reader"]


def lines_of(topic: str, records: Sequence[tuple]) -> list[str]:
    return [f"{topic} {offset} {(value or b'').decode()}" for offset, _, value, *_ in records]


@pytest.mark.parametrize(
    "client",
    [
        "java",
        "librdkafka",
        "aiokafka",
        "kafka-python",
        "kafka-go",  # It must be downloaded.
    ],
)
def test_a_group_reads_over_gaps_and_from_a_copied_offset(kafka, pair, odd, client, tmp_path):
    own = f"of-{client}"
    fill_aborted(kafka, own)
    # The group stands after the last marker, with a leader epoch that the target never had.
    end = TopicPartition(own, 0, offsets(kafka.servers, own).stop, leader_epoch=7)
    with closing(Consumer({"bootstrap.servers": kafka.servers, "group.id": client})) as consumer:
        consumer.commit(offsets=[end], asynchronous=False)
    pair.copy(own, "--groups")

    log = tmp_path / "read.log"
    command = [*reader_command(client, tmp_path), pair.target, client, own, *odd]
    with running(command, log) as reader:

        def assert_read(topic: str, records: Sequence[tuple]) -> None:
            def printed() -> list[str]:
                whole_lines = log.read_text().split("\n")[:-1]
                return [line for line in whole_lines if line.startswith(f"{topic} ")]

            eventually(lambda: reader.poll() is not None or len(printed()) >= len(records), topic)
            assert printed() == lines_of(topic, records)

        for topic, records in odd.items():
            assert_read(topic, records)
        producer = transactional(kafka.servers, own)
        transact(producer, own, ["aborted"], end="abort")
        send(kafka.servers, own, 1)
        eventually(lambda: len(read(kafka.servers, own)) == 4)
        pair.copy(own)
        assert_read(own, read(kafka.servers, own)[3:])


def test_kafka_starts_on_the_directories_of_a_mirror(kafka: Kafka, odd, tmp_path: Path) -> None:
    node = tmp_path / "cluster" / "node-1"
    with StoredCluster(node.parent, "--nodes", "1", "--no-console") as target:
        pair = Pair(kafka.servers, target.bootstrap_servers)
        pair.copy("odd.*")
        pair.command("promote", "odd.*")
    run_here("migrate", "to-kafka", str(node))
    # Without this file, Kafka checks each batch and builds its own indexes.
    (node / "data" / ".kafka_cleanshutdown").unlink()
    (node / "data" / "recovery-point-offset-checkpoint").unlink()
    with running_kafka(node / "kafka.properties", pair.target):
        for topic, records in odd.items():
            end = eventually(lambda t=topic: offsets(pair.target, t), ignoring=KafkaException).stop
            assert end == offsets(kafka.servers, topic).stop
            assert read(pair.target, topic) == records
            send(pair.target, topic, 1)
            assert read(pair.target, topic)[-1][0] == end


# --- a whole move ---


def records_of(shop: Shop) -> dict[tuple[str, int], list]:
    own = {"group.id": "shop-reader", "enable.partition.eof": True, "enable.auto.commit": False}
    with closing(Consumer({**shop.settings, **own, "fetch.wait.max.ms": 10})) as consumer:
        return {
            (topic, partition): stored_cluster.read(consumer, TopicPartition(topic, partition, 0))
            for topic in (ORDERS, INVOICES)
            for partition in PARTITIONS
        }


def positions_of(shop: Shop) -> list[object]:
    """Return the offsets of the group, and the ends of all partitions."""
    keys = [TopicPartition(topic, number) for topic in (ORDERS, INVOICES) for number in PARTITIONS]
    with closing(Consumer({**shop.settings, "group.id": GROUP})) as consumer:
        committed = [each.offset for each in consumer.committed(keys, WAIT_S)]
        return [committed, [stored_cluster.ends_of(consumer, key) for key in keys]]


def wait_for_more(done: Sequence[str]) -> None:
    count = len(done)
    eventually(lambda: len(done) >= count + 50, "the application")


def assert_continues(shop: Shop) -> None:
    """Let the shop work for a while. Then each order of its whole life must have one invoice."""
    with shop.billing():
        with shop.ordering("shop-till-1"), shop.ordering("shop-till-2"):
            wait_for_more(shop.ordered)
        eventually(lambda: set(shop.billed) >= set(shop.ordered), "the last invoices")
    assert sorted(shop.billed) == sorted(shop.ordered)

    def orders_in(topic: str) -> list[str]:
        decode = shop.decoder(topic)
        logs = [records for (name, _), records in records_of(shop).items() if name == topic]
        return sorted(decode(value) for records in logs for _, _, _, value, _ in records)

    eventually(lambda: len(orders_in(INVOICES)) >= len(shop.ordered), "the last markers")
    assert orders_in(ORDERS) == orders_in(INVOICES) == sorted(shop.ordered)


def is_whole(admin: Admin) -> bool:
    found = admin.describe_cluster()
    return len(found.brokers) == 3 and not found.under_replicated and not found.leaderless


def kill_node(cluster: StoredCluster, number: int) -> None:
    """`raftlog up` starts it again."""
    status = json.loads(run_here("status", "--dir", str(cluster.directory), "--json")[0])
    children = psutil.Process(status["process"]).children(recursive=True)
    (node,) = (child for child in children if f"node-{number}" in " ".join(child.cmdline()))
    node.kill()


def test_an_application_moves_while_the_mirror_and_nodes_are_killed(kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))  # For the profiles.
    kafka.run("topics", "create", ORDERS, INVOICES, "-p", str(len(PARTITIONS)))
    kafka.run("users", "set", "shop", stdin="old secret")
    kafka.run("acls", "allow", "shop", "read", "write", "--topic", "shop.*")
    kafka.run("acls", "allow", "shop", "read", "--group", "shop-*")
    kafka.run("acls", "allow", "shop", "write", "--transactional-id", "shop-*")
    old_port, new_port = free_ports(2)
    old_registry = f"http://127.0.0.1:{old_port}"
    old = Shop({"bootstrap.servers": kafka.servers}, {"url": old_registry})

    registry = [*COMMAND, "registry", "-b", kafka.servers, "--port", old_port]
    secure = ("--secure", "--no-console", "--registry", "--registry-port", str(new_port))
    with (
        running(registry, tmp_path / "registry.log"),
        StoredCluster(tmp_path / "cluster", *secure, *options_of(SMALL)) as cluster,
    ):
        eventually(lambda: ask_registry(f"{old_registry}/subjects")[0] == 200)
        # This takes the first id, so the shop's schemas would get other ids in a new registry.
        SchemaRegistryClient(dict(old.registry)).register_schema("other", Schema('"int"', "AVRO"))
        login = cluster.directory / "security" / "admin.properties"
        arguments = [
            *("--from", kafka.servers, "--from-registry", old_registry),
            *("--to", cluster.bootstrap_servers, "--to-config", str(login)),
            *("--schemas", "--acls", "--timeout", "60"),
        ]
        mirror = [*COMMAND, "mirror", "shop.*", *arguments, "--groups", "--interval", "0.5"]
        log = tmp_path / "mirror.log"
        admin = Admin(cluster.bootstrap_servers, client_config=login)

        def wait_for_the_mirror() -> None:
            wait_for_more(old.billed)
            with Admin(kafka.servers) as source:
                goal = source.find_offsets(ORDERS, at="latest")

            def has_reached_goal() -> bool:
                ends = admin.find_offsets(ORDERS, at="latest")
                return all(ends[key].offset >= goal[key].offset for key in goal)

            eventually(has_reached_goal, "the mirror", ignoring=ClientError)

        with admin, old.ordering("shop-till-1"), old.ordering("shop-till-2"):
            with old.billing():
                for number in (1, 2):
                    with running(mirror, log):
                        wait_for_the_mirror()
                        kill_node(cluster, number)
                        wait_for_the_mirror()
                        eventually(lambda: is_whole(admin), ignoring=ClientError)
                _, refusal = run_here("mirror", "promote", *arguments, status=1)
                assert "nothing was promoted" in refusal
            wait_for_more(old.ordered)  # These orders are billed after the move.

        with running(mirror, log) as process:
            eventually(lambda: log.read_text().count(f"mirroring {ORDERS}") == 3)
            assert "`raftlog users set shop`" in run_here("mirror", "promote", *arguments)[0]
            assert process.wait(WAIT_S) == 0

        cluster.run("users", "set", "shop", text="new secret")
        new = replace(
            old,
            settings=cluster.client_settings(sasl_username="shop", sasl_password="new secret"),
            registry={
                "url": f"http://127.0.0.1:{new_port}",
                "basic.auth.user.info": "shop:new secret",
            },
        )
        assert records_of(new) == records_of(old)
        assert positions_of(new) == positions_of(old)

        assert_continues(new)

        # The way back. The records get new offsets, so the group continues at the end.
        kafka.run("topics", "delete", ORDERS, INVOICES, "--yes")
        kafka.run("profile", "add", "old")
        run_here(
            "-b", cluster.bootstrap_servers, "--client-config", str(login), "profile", "add", "new"
        )
        back = ("--from", "new", "--to", "old", "--schemas", "--to-registry", old_registry)
        run_here("mirror", "shop.*", *back, "--until-end", "--timeout", "60")
        kafka.run("groups", "reset-offsets", GROUP, "--topic", ORDERS, "--to-latest", "--execute")
        assert_continues(old)
