"""Whole nodes in this process with real sockets and files: start, identity, stop, crash, broker-only nodes and metrics."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import random
import shutil
import uuid
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from raftlog.config.loading import load
from raftlog.config.node import Settings
from raftlog.core.metadata import records as r
from raftlog.environment import Environment, SystemClock
from raftlog.errors import ErrorCode, PolicyViolation, RaftlogError, StorageError
from raftlog.ids import METADATA_TOPIC, METADATA_TOPIC_ID, TopicPartition, format_uuid
from raftlog.network.connection import RequestContext
from raftlog.network.listener import OsNetwork
from raftlog.network.peers import PeerConnection, PeerUnreachable
from raftlog.protocol.batches import Record, decode_records, encode_batch, iterate_batches
from raftlog.protocol.messages import ApiKey, Fields
from raftlog.quorum.disk.snapshots import read_bootstrap_checkpoint, write_bootstrap_checkpoint
from raftlog.server.metrics.loop_watch import LoopWatch
from raftlog.server.node import Node, NodeFailed
from raftlog.storage import inventory
from raftlog.storage.files import OsFiles
from raftlog.testing.cluster import Cluster

TIMEOUT_MS = 60_000
CLUSTER_ID = format_uuid(uuid.uuid4())

# The order that Kafka 4.4.0 returns, without configs that raftlog does not have.
ORDER_IN_KAFKA = """
compression.type errors.deadletterqueue.group.enable leader.replication.throttled.replicas min.insync.replicas segment.jitter.ms
cleanup.policy flush.ms follower.replication.throttled.replicas compression.lz4.level segment.bytes retention.ms compression.gzip.level flush.messages
compression.zstd.level max.compaction.lag.ms file.delete.delay.ms max.message.bytes min.compaction.lag.ms message.timestamp.type
preallocate index.interval.bytes min.cleanable.dirty.ratio unclean.leader.election.enable retention.bytes delete.retention.ms
message.timestamp.after.max.ms message.timestamp.before.max.ms segment.ms segment.index.bytes
"""


def settings(directory: Path, *, node_id: int = 1, voters: str | None = None, **more: str) -> Settings:
    """Return the settings of a single-node cluster. The controller port must be known beforehand."""
    port = _free_port()
    own = {
        "node.id": str(node_id),
        "controller.quorum.voters": voters or f"{node_id}@127.0.0.1:{port}",
        "listeners": f"PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:{port}",
        "log.dirs": str(directory),
        "offsets.topic.replication.factor": "1",
        "broker.heartbeat.interval.ms": "200",
    }
    return load(overrides={**own, **{name.replace("_", "."): value for name, value in more.items()}})


def _free_port() -> int:
    import socket

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port: int = taken.getsockname()[1]
        return port


def environment() -> Environment:
    return Environment(clock=SystemClock(), random=random.Random(), files=OsFiles(), network=OsNetwork())


@contextlib.asynccontextmanager
async def running(node_settings: Settings, *, cluster_id: str | None = CLUSTER_ID, crash: bool = False) -> AsyncIterator[Node]:
    node = Node(node_settings, environment(), cluster_id=cluster_id)
    await node.start()
    try:
        await node.wait_until_ready()
        yield node
    finally:
        await (node.kill() if crash else node.stop())


async def ask(node: Node, api_key: int, fields: Mapping[str, Any], *, listener: str = "PLAINTEXT", version: int | None = None) -> Fields:
    peer = await connect(node, listener)
    try:
        return await peer.request(api_key, fields, version=version, timeout_ms=TIMEOUT_MS)
    finally:
        peer.close()


async def connect(node: Node, listener: str = "PLAINTEXT") -> PeerConnection:
    return await PeerConnection.open(OsNetwork(), "127.0.0.1", node.ports[listener], client_id="test", timeout_ms=TIMEOUT_MS)


async def create(node: Node, name: str, partitions: int = 1) -> None:
    topic = {"name": name, "num_partitions": partitions, "replication_factor": 1, "assignments": [], "configs": []}
    answer = await ask(node, ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": TIMEOUT_MS, "validate_only": False})
    assert answer.topics[0].error_code == ErrorCode.none, answer


async def produce(node: Node, topic: str, value: bytes) -> int:
    partition = {"index": 0, "records": encode_batch([Record(0, 1000, None, value)])}
    fields = {"acks": -1, "timeout": TIMEOUT_MS, "topic_data": [{"name": topic, "partition_data": [partition]}]}
    produced = (await ask(node, ApiKey.PRODUCE, fields, version=9)).responses[0].partition_responses[0]
    assert produced.error_code == ErrorCode.none, produced
    base_offset: int = produced.base_offset
    return base_offset


async def fetch_values(node: Node, topic: str) -> list[bytes | None]:
    fields = {"topics": [{"topic": topic, "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}]}
    fetched = (await ask(node, ApiKey.FETCH, fields, version=12)).responses[0].partitions[0]
    assert fetched.error_code == ErrorCode.none, fetched
    return [record.value for record in decode_records(fetched.records)]


@pytest.mark.parametrize("crash", [False, True])
def test_a_node_serves_its_data_again_after_a_restart(tmp_path: Path, crash: bool) -> None:
    async def main() -> None:
        node_settings = settings(tmp_path)
        async with running(node_settings, crash=crash) as node:
            await create(node, "events")
            assert await produce(node, "events", b"one") == 0
            assert await produce(node, "events", b"two") == 1
        assert (tmp_path / ".kafka_cleanshutdown").exists() is not crash
        async with running(node_settings, cluster_id=None) as node:
            assert await produce(node, "events", b"three") == 2
            assert await fetch_values(node, "events") == [b"one", b"two", b"three"]

    asyncio.run(main())


def test_a_node_goes_on_without_a_failed_directory_and_uses_it_again_after_a_restart(tmp_path: Path) -> None:
    """The directory is moved away, and a file takes its place."""
    disk, away = tmp_path / "b", tmp_path / "away"
    node_settings = settings(tmp_path, log_dirs=f"{tmp_path}/a,{disk}", replica_high_watermark_checkpoint_interval_ms="20")

    async def main() -> None:
        async with running(node_settings) as node:
            assert node.logs is not None
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
            assert TopicPartition("lost", 0) in node.logs.directories[1].logs
            disk.rename(away)
            disk.write_text("not a directory")
            with contextlib.suppress(AssertionError):  # If the node has not noticed yet, this makes it write a checkpoint.
                await produce(node, "lost", b"two")
            await node.metadata.wait_for(lambda image: image.topics["lost"].partitions[0].leader == -1, timeout_ms=60_000)
            assert [directory.path for directory in node.logs.offline] == [str(disk)]
            assert await produce(node, "kept", b"two") == 1 and not node.failed.done()
        async with running(node_settings) as node:  # The disk is still out of reach.
            assert await produce(node, "kept", b"three") == 2
            assert node.image.topics["lost"].partitions[0].leader == -1
        disk.unlink()
        away.rename(disk)
        async with running(node_settings) as node:
            assert await fetch_values(node, "kept") == [b"one", b"two", b"three"]
            assert (await fetch_values(node, "lost"))[0] == b"one"

    asyncio.run(main())


def test_metadata_of_brokers_topics_and_unknown_topics(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path, auto_create_topics_enable="false")) as node:
            await create(node, "events", 3)
            topics = [{"name": "events"}, {"name": "absent"}, {"name": "not/legal"}]
            answer = await ask(node, ApiKey.METADATA, {"topics": topics, "allow_auto_topic_creation": True})
            assert [(broker.node_id, broker.port) for broker in answer.brokers] == [(1, node.ports["PLAINTEXT"])]
            assert (answer.cluster_id, answer.controller_id) == (CLUSTER_ID, 1)
            codes = [topic.error_code for topic in answer.topics]
            assert codes == [ErrorCode.none, ErrorCode.unknown_topic_or_partition, ErrorCode.invalid_topic_exception]
            found = answer.topics[0]
            assert [(partition.partition_index, partition.leader_id) for partition in found.partitions] == [(0, 1), (1, 1), (2, 1)]
            by_id = await ask(node, ApiKey.METADATA, {"topics": [{"topic_id": found.topic_id, "name": None}]})
            assert by_id.topics[0].name == "events"
            every = await ask(node, ApiKey.METADATA, {"topics": None})
            assert [topic.name for topic in every.topics] == ["events"]
            assert "absent" not in node.image.topics

    asyncio.run(main())


def test_describe_apis(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path, max_request_partition_size_limit="2")) as node:
            await create(node, "events", 3)
            cluster = await ask(node, ApiKey.DESCRIBE_CLUSTER, {"endpoint_type": 1})
            assert [(broker.broker_id, broker.is_fenced) for broker in cluster.brokers] == [(1, False)]
            controllers = await ask(node, ApiKey.DESCRIBE_CLUSTER, {"endpoint_type": 2}, listener="CONTROLLER")
            assert [broker.port for broker in controllers.brokers] == [node.ports["CONTROLLER"]]

            pages = []
            cursor = None
            while True:
                fields = {"topics": [], "response_partition_limit": 1000, "cursor": cursor}
                page = await ask(node, ApiKey.DESCRIBE_TOPIC_PARTITIONS, fields)
                pages.append([partition.partition_index for topic in page.topics for partition in topic.partitions])
                if page.next_cursor is None:
                    break
                cursor = page.next_cursor
            assert pages == [[0, 1], [2]]

            missing, found = (await ask(node, ApiKey.DESCRIBE_TOPIC_PARTITIONS, {"topics": [{"name": "events"}, {"name": "absent"}]})).topics
            assert missing.error_code == ErrorCode.unknown_topic_or_partition
            assert found.topic_authorized_operations == missing.topic_authorized_operations > 0

            resources = [
                {"resource_type": 2, "resource_name": "events", "configuration_keys": ["retention.ms"]},
                {"resource_type": 4, "resource_name": "1", "configuration_keys": None},
                {"resource_type": 4, "resource_name": "2", "configuration_keys": None},
                {"resource_type": 2, "resource_name": "absent", "configuration_keys": None},
            ]
            described = await ask(node, ApiKey.DESCRIBE_CONFIGS, {"resources": resources, "include_synonyms": True, "include_documentation": True})
            topic, broker, other, absent = described.results
            assert [(config.name, config.value, config.config_source, config.config_type) for config in topic.configs] == [
                ("retention.ms", "604800000", 5, 5)
            ]
            assert topic.configs[0].synonyms == ()
            of_broker = {config.name: (config.value, config.config_source) for config in broker.configs}
            assert of_broker["offsets.topic.replication.factor"] == ("1", 4)
            assert of_broker["num.partitions"] == ("1", 5)
            assert other.error_code == ErrorCode.invalid_request
            assert absent.error_code == ErrorCode.unknown_topic_or_partition

            listed = await ask(node, ApiKey.LIST_CONFIG_RESOURCES, {"resource_types": []})
            assert [(each.resource_type, each.resource_name) for each in listed.config_resources] == [(2, "events"), (4, "1")]
            assert (await ask(node, ApiKey.LIST_CONFIG_RESOURCES, {}, version=0)).config_resources == ()

            wanted = {"topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]}
            quorum = (await ask(node, ApiKey.DESCRIBE_QUORUM, wanted)).topics[0].partitions[0]
            assert (quorum.leader_id, [voter.replica_id for voter in quorum.current_voters]) == (1, [1])
            assert quorum.high_watermark == node.image.offset

    asyncio.run(main())


def test_every_request_passes_the_authorization_check(tmp_path: Path) -> None:
    """If the check refuses everything, each API of each listener must fail, including the private one of the controllers."""

    async def main() -> None:
        async with running(settings(tmp_path)) as node:
            assert node.broker is not None and node.controller is not None
            routers = {"PLAINTEXT": node.broker.router, "CONTROLLER": node.controller.router}
            peers = {listener: await connect(node, listener) for listener in routers}
            checked: list[tuple[str, int]] = []

            def refuse(context: RequestContext) -> None:
                checked.append((context.listener, context.api_key))
                raise PolicyViolation("nobody may do anything")

            for listener, router in routers.items():
                router.check = refuse
                for api_key, (_, version) in router.advertised.items():
                    fields = {"acks": 1} if api_key == ApiKey.PRODUCE else {}
                    answer = await peers[listener].request(api_key, fields, version=version, timeout_ms=TIMEOUT_MS)
                    assert vars(answer).get("error_code", ErrorCode.policy_violation) == ErrorCode.policy_violation, (api_key, answer)
            with pytest.raises(PeerUnreachable):
                await peers["CONTROLLER"].request_raw(ApiKey.RAFTLOG_RAFT, 0, [b""], timeout_ms=TIMEOUT_MS)
            reachable = {(listener, api_key) for listener, router in routers.items() for api_key in router.advertised}
            peers["PLAINTEXT"].close()
            assert set(checked) == {*reachable, ("CONTROLLER", ApiKey.RAFTLOG_RAFT)}

    asyncio.run(main())


def test_configs_are_described_as_kafka_does(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path, num_io_threads="5", sasl_jaas_config="Module required;")) as node:
            await create(node, "events")
            alter = {"resource_type": 4, "resource_name": "1", "configs": [{"name": "num.io.threads", "config_operation": 0, "value": "6"}]}
            assert (await ask(node, ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [alter]})).responses[0].error_code == ErrorCode.none
            resources = [{"resource_type": 2, "resource_name": "events"}, {"resource_type": 4, "resource_name": "1"}]
            topic, broker = (await ask(node, ApiKey.DESCRIBE_CONFIGS, {"resources": resources, "include_synonyms": True})).results
            assert (topic.error_message, broker.error_message) == ("", "")
            assert [config.name for config in topic.configs] == ORDER_IN_KAFKA.split()
            synonyms = {config.name: [each.name for each in config.synonyms] for config in topic.configs}
            assert (synonyms["segment.ms"], synonyms["segment.bytes"]) == ([], ["log.segment.bytes"])
            of_broker = {config.name: config for config in broker.configs}
            assert of_broker["sasl.jaas.config"].value is None and of_broker["sasl.jaas.config"].is_sensitive
            threads = of_broker["num.io.threads"]
            assert (threads.value, [each.value for each in threads.synonyms]) == ("6", ["6", "5"])
            assert "num.network.threads" not in of_broker  # Nobody has set it.

    asyncio.run(main())


def test_a_broker_without_controller_role_follows_the_metadata_log(tmp_path: Path) -> None:
    async def main() -> None:
        first_settings = settings(tmp_path / "1")
        second_settings = broker_only(tmp_path / "2", first_settings)
        async with running(first_settings) as first, running(second_settings) as second:
            topic = {"name": "events", "num_partitions": 4, "replication_factor": 2, "assignments": [], "configs": []}
            answer = await ask(second, ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": TIMEOUT_MS, "validate_only": False})
            assert answer.topics[0].error_code == ErrorCode.none
            assert set(first.image.brokers) == set(second.image.brokers) == {1, 2}
            assert {partition.leader for partition in second.image.topics["events"].partitions.values()} == {1, 2}
            wanted = {"topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]}
            quorum = (await ask(second, ApiKey.DESCRIBE_QUORUM, wanted)).topics[0].partitions[0]
            assert [observer.replica_id for observer in quorum.observers] == [2]
        async with running(first_settings) as first, running(second_settings) as second:
            assert "events" in second.image.topics
            assert await second.metadata.wait_for(lambda image: image.offset == first.image.offset, timeout_ms=TIMEOUT_MS)

    asyncio.run(main())


def broker_only(directory: Path, controller: Settings) -> Settings:
    return load(
        overrides={
            "node.id": "2",
            "process.roles": "broker",
            "controller.quorum.voters": ",".join(controller.controller_quorum_voters),
            "listeners": "PLAINTEXT://127.0.0.1:0",
            "log.dirs": str(directory),
        }
    )


def test_a_new_broker_starts_from_a_snapshot(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    async def main() -> None:
        first_settings = settings(tmp_path / "1", metadata_log_max_record_bytes_between_snapshots="1024")
        async with running(first_settings) as first:
            for number in range(30):
                await create(first, f"events-{number}", 4)
            assert first.controller is not None
            assert first.controller.quorum.log_start_offset > 0
            async with running(broker_only(tmp_path / "2", first_settings)) as second:
                await second.metadata.wait_for(lambda image: image.offset == first.image.offset, timeout_ms=TIMEOUT_MS)
                assert second.image.topics == first.image.topics
                assert second.image.brokers == first.image.brokers
                assert second.image.features == first.image.features
        assert "loaded the metadata snapshot" in caplog.text

    asyncio.run(main())


async def fetch_metadata(node: Node, *, leader_epoch: int, offset: int = 0, last_epoch: int = 0, version: int = 17) -> Any:
    """Fetch the metadata log from the controller listener, as an observer does."""
    asked = {
        "partition": 0,
        "current_leader_epoch": leader_epoch,
        "fetch_offset": offset,
        "last_fetched_epoch": last_epoch,
        "partition_max_bytes": 1 << 20,
    }
    fields = {
        "cluster_id": CLUSTER_ID,
        "replica_state": {"replica_id": 77},
        "max_wait": 100,
        "min_bytes": 1,
        "topics": [{"topic_id": METADATA_TOPIC_ID, "partitions": [asked]}],
    }
    return await ask(node, ApiKey.FETCH, fields, listener="CONTROLLER", version=version)


def test_observers_can_fetch_the_metadata_log(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path)) as node:
            await create(node, "events")
            # The first fetch of a JVM broker has epoch 0. The error response names the leader, its epoch and its address.
            refused = await fetch_metadata(node, leader_epoch=0)
            answer = refused.responses[0].partitions[0]
            assert answer.error_code == ErrorCode.fenced_leader_epoch
            leader_id, epoch = answer.current_leader.leader_id, answer.current_leader.leader_epoch
            assert (leader_id, epoch >= 1) == (1, True)
            assert [(each.node_id, each.host, each.port) for each in refused.node_endpoints] == [(1, "127.0.0.1", node.ports["CONTROLLER"])]
            ahead = await fetch_metadata(node, leader_epoch=epoch + 1)
            assert ahead.responses[0].partitions[0].error_code == ErrorCode.unknown_leader_epoch

            answer = (await fetch_metadata(node, leader_epoch=epoch)).responses[0].partitions[0]
            assert (answer.error_code, answer.log_start_offset, answer.high_watermark) == (ErrorCode.none, 0, node.image.offset)
            headers = [header for header, _ in iterate_batches(answer.records)]
            assert headers[0].is_control
            assert headers[0].base_offset == 0
            assert [header.base_offset for header in headers[1:]] == [header.end_offset for header in headers[:-1]]
            assert headers[-1].end_offset == answer.high_watermark

            end = answer.high_watermark
            nothing = (await fetch_metadata(node, leader_epoch=epoch, offset=end, last_epoch=epoch)).responses[0].partitions[0]
            assert (nothing.error_code, nothing.records) == (ErrorCode.none, b"")
            diverging = (await fetch_metadata(node, leader_epoch=epoch, offset=end + 5, last_epoch=epoch)).responses[0].partitions[0]
            assert (diverging.diverging_epoch.epoch, diverging.diverging_epoch.end_offset) == (epoch, end)

    asyncio.run(main())


def test_a_failed_start_gives_one_clear_error(tmp_path: Path) -> None:
    async def main() -> None:
        prepared = settings(tmp_path / "a")
        with pytest.raises(StorageError, match="is not prepared: run `raftlog quorum init` first"):
            await Node(prepared, environment()).start()
        async with running(prepared) as node:
            with pytest.raises(StorageError):  # The running node has locked it.
                await Node(prepared, environment()).start()
            clash = settings(tmp_path / "b", listeners=f"PLAINTEXT://127.0.0.1:{node.ports['PLAINTEXT']},CONTROLLER://127.0.0.1:{_free_port()}")
            with pytest.raises(RaftlogError, match=r"listener PLAINTEXT: can't listen on 127.0.0.1:\d+"):
                await Node(clash, environment(), cluster_id=CLUSTER_ID).start()
            assert await produce_after_trouble(node) == 0
        with pytest.raises(StorageError, match=r"wrong cluster id: .* belongs to cluster"):
            await Node(prepared, environment(), cluster_id=format_uuid(uuid.uuid4())).start()
        async with running(prepared):
            pass

    async def produce_after_trouble(node: Node) -> int:
        await create(node, "events")
        return await produce(node, "events", b"still here")

    asyncio.run(main())


def test_the_metadata_log_starts_with_the_records_of_the_bootstrap_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with running(settings(tmp_path / "a")) as node:
            assert node.image.features == {
                "metadata.version": 33,
                "group.version": 1,
                "streams.version": 1,
                "transaction.version": 2,
                "eligible.leader.replicas.version": 1,
                "share.version": 2,
            }
        assert read_bootstrap_checkpoint(OsFiles(), str(tmp_path / "a"))

        # As written by `kafka-storage format`, with features that this release does not have.
        levels = {"metadata.version": 21, "later.version": 1}
        records = [r.encode(r.FeatureLevelRecord(name=name, feature_level=level)) for name, level in levels.items()]
        write_bootstrap_checkpoint(OsFiles(), str(tmp_path / "b"), records)
        async with running(settings(tmp_path / "b")) as node:
            assert node.image.features == {"metadata.version": 21}
        assert "sets later.version to 1" in caplog.text

        record = r.encode(r.FeatureLevelRecord(name="metadata.version", feature_level=99))
        write_bootstrap_checkpoint(OsFiles(), str(tmp_path / "c"), [record])
        with pytest.raises(StorageError, match=r"sets metadata.version to 99, but this release supports \d+ to \d+"):
            await Node(settings(tmp_path / "c"), environment(), cluster_id=CLUSTER_ID).start()

    asyncio.run(main())


def test_a_broker_of_another_cluster_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        first_settings = settings(tmp_path / "1")
        async with running(first_settings):
            node = Node(broker_only(tmp_path / "2", first_settings), environment(), cluster_id=format_uuid(uuid.uuid4()))
            await node.start()
            with pytest.raises(NodeFailed, match="cluster"):
                await asyncio.wait_for(node.wait_until_ready(), TIMEOUT_MS / 1000)
            await node.stop()

    asyncio.run(main())


def test_metrics(tmp_path: Path) -> None:
    async def main() -> str:
        port = _free_port()
        async with running(settings(tmp_path, metrics_listener=f"127.0.0.1:{port}")) as node:
            await create(node, "events", 3)
            node.loop_watch = LoopWatch(asyncio.get_running_loop())
            await produce(node, "events", b"one")
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: me\r\n\r\n")
            text = (await reader.read()).decode()
            writer.close()
            return text

    text = asyncio.run(main())
    assert text.startswith("HTTP/1.1 200 OK\r\n")
    figures = dict(line.rsplit(" ", 1) for line in text.partition("\r\n\r\n")[2].splitlines() if not line.startswith("#"))
    assert figures["kafka_controller_active_controller_count"] == "1.0"
    assert figures["kafka_controller_global_partition_count"] == "3.0"
    assert figures["kafka_server_replica_manager_leader_count"] == "3.0"
    assert figures["kafka_server_event_loop_hold_max_seconds"] == "0.0"
    assert figures['kafka_server_event_loop_hold_seconds_bucket{le="+Inf"}'] == "0.0"
    assert figures['kafka_server_messages_in_total{topic="events"}'] == "1.0"
    assert figures['kafka_log_end_offset{partition="0",topic="events"}'] == "1.0"
    assert figures['kafka_network_request_seconds_bucket{api="BrokerHeartbeat",le="+Inf"}'] != "0.0"
    assert float(figures["process_resident_memory_bytes"]) > 0


def test_a_cluster_of_voters_and_brokers_survives_the_loss_of_its_controller() -> None:
    with Cluster(6) as cluster:
        cluster.create_topic("events", partitions=6, replicas=3)
        dead = cluster.active_controller()
        cluster.kill(dead)
        cluster.wait_until(lambda: cluster.active_controller() not in (-1, dead))
        cluster.wait_until(lambda: all(cluster.leader_of("events", partition) not in (-1, dead) for partition in range(6)))
        assert dead not in {cluster.leader_of("events", partition) for partition in range(6)}
        cluster.restart(dead)
        cluster.wait_until(lambda: all(len(cluster.in_sync_replicas("events", partition)) == 3 for partition in range(6)))
        cluster.stop(6)
        assert 6 not in {cluster.leader_of("events", partition) for partition in range(6)}


def test_the_only_copy_waits_for_its_disk_and_needs_no_consent_when_it_is_back(tmp_path: Path) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        async with running(dataclasses.replace(both, log_dirs=(f"{tmp_path}/a",))) as node:
            assert await produce(node, "kept", b"two") == 1
            assert node.image.topics["lost"].partitions[0].leader == -1 and not (tmp_path / "a" / "lost-0").exists()
        async with running(dataclasses.replace(both, log_dirs=(*both.log_dirs, f"{tmp_path}/added"))) as node:
            assert await fetch_values(node, "lost") == [b"one"]

    asyncio.run(main())


def test_an_old_copy_of_a_disk_does_not_lead_without_consent(tmp_path: Path) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b", log_flush_interval_messages="1")

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "old"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        shutil.copytree(tmp_path / "b", tmp_path / "copy")
        async with running(both) as node:
            assert await produce(node, "old", b"two") == 1
        shutil.rmtree(tmp_path / "b")
        (tmp_path / "copy").rename(tmp_path / "b")
        for _ in range(2):  # A restart does not make the node forget it.
            async with running(both) as node:
                assert await fetch_values(node, "kept") == [b"one"]
                assert node.image.topics["old"].partitions[0].leader == -1
        async with running(both) as node:
            await ask(node, ApiKey.ELECT_LEADERS, {"election_type": 1, "topic_partitions": None, "timeout": TIMEOUT_MS})
            await node.metadata.wait_for(lambda image: image.topics["old"].partitions[0].leader == 1, timeout_ms=TIMEOUT_MS)
            assert await fetch_values(node, "old") == [b"one"]

    asyncio.run(main())


@pytest.mark.parametrize("place", ["data", "metadata"])
def test_the_only_controller_does_not_begin_again_without_its_metadata_log(tmp_path: Path, place: str) -> None:
    node_settings = settings(tmp_path / "data", metadata_log_dir=str(tmp_path / place))
    log = tmp_path / place / "__cluster_metadata-0"

    async def main() -> None:
        async with running(node_settings) as node:
            await create(node, "events")
            assert await produce(node, "events", b"one") == 0
        log.rename(tmp_path / "away")
        if place != "data":  # An acceptance from before the last start, which a mount has hidden.
            (tmp_path / place / "raftlog-accept").touch()
            os.utime(tmp_path / place / "raftlog-accept", (1, 1))
        with pytest.raises(StorageError, match=r"has no metadata log.*raftlog disk accept"):
            await Node(node_settings, environment()).start()
        (tmp_path / "away").rename(log)
        async with running(node_settings) as node:
            assert await fetch_values(node, "events") == [b"one"]

    asyncio.run(main())


def test_a_start_that_fails_does_not_void_the_acceptance_of_the_metadata_directory(tmp_path: Path) -> None:
    node_settings = settings(tmp_path / "data", metadata_log_dir=str(tmp_path / "metadata"))

    async def main() -> None:
        async with running(node_settings) as node:
            await create(node, "events")
        shutil.rmtree(tmp_path / "metadata" / "__cluster_metadata-0")
        inventory.accept(OsFiles(), str(tmp_path / "metadata"))
        async with await asyncio.start_server(print, "127.0.0.1", node_settings.voters[0].port):
            with pytest.raises(RaftlogError, match="in use"):
                await Node(node_settings, environment()).start()
        async with running(node_settings):
            assert not (tmp_path / "metadata" / "raftlog-accept").exists()

    asyncio.run(main())


@pytest.mark.parametrize("damage", ["shortened", "copy without an inventory", "vanished, then a new disk"])
def test_a_log_that_has_lost_records_does_not_lead_without_consent(tmp_path: Path, damage: str) -> None:
    both, disk = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b"), tmp_path / "b"

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        (disk / ".kafka_cleanshutdown").unlink()
        if damage == "shortened":
            next((disk / "lost-0").glob("*.log")).write_bytes(b"")
        elif damage == "copy without an inventory":
            (disk / "raftlog-directory.json").unlink()
        else:
            shutil.rmtree(disk / "lost-0")
            async with running(both) as node:
                await node.metadata.wait_for(lambda image: image.topics["lost"].partitions[0].directories[0].int == 2, timeout_ms=TIMEOUT_MS)
            shutil.rmtree(disk)
            disk.mkdir()
            (disk / "raftlog-accept").touch()
        async with running(both) as node:
            assert await fetch_values(node, "kept") == [b"one"]
            assert node.logs is not None and node.logs.standing.doubtful == {TopicPartition("lost", 0)}
            assert node.image.topics["lost"].partitions[0].leader == -1

    asyncio.run(main())


def test_an_acceptance_on_a_bare_mount_point_does_not_outlast_the_next_start(tmp_path: Path) -> None:
    both, disk = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b"), tmp_path / "b"

    async def main() -> None:
        async with running(both):
            pass
        shutil.rmtree(disk)
        disk.mkdir()
        (disk / "raftlog-accept").touch()
        os.utime(disk / "raftlog-accept", (1, 1))
        with pytest.raises(StorageError, match="raftlog disk accept"):
            await Node(both, environment()).start()

    asyncio.run(main())


def test_disks_in_another_order_or_twice_are_refused_and_foreign_files_stay(tmp_path: Path) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")
    (tmp_path / "a" / "to-delete").mkdir(parents=True)
    foreign = [tmp_path / "a" / "to-delete" / "notes", tmp_path / "a" / "core-4711"]
    for path in foreign:
        path.write_text("mine")

    async def main() -> None:
        async with running(both) as node:
            await create(node, "events")
        assert all(path.exists() for path in foreign)
        shutil.copytree(tmp_path / "b", tmp_path / "c")
        for order, problem in (("ba", "the metadata log is in"), ("abc", "copies of one log directory")):
            with pytest.raises(StorageError, match=problem):
                await Node(dataclasses.replace(both, log_dirs=tuple(f"{tmp_path}/{name}" for name in order)), environment()).start()

    asyncio.run(main())
