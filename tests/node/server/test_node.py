"""Whole nodes in this process: start, identity, stop, crash, broker-only nodes and metrics."""

from __future__ import annotations

import asyncio
import uuid
from pathlib import Path
from typing import Any

import pytest
from whole_node import (
    CLUSTER_ID,
    TIMEOUT_MS,
    ask,
    create,
    environment,
    fetch_values,
    produce,
    running,
    settings,
)

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode, RaftlogError, StorageError
from raftlog.base.ids import METADATA_TOPIC, METADATA_TOPIC_ID, format_uuid
from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.disk.snapshots import read_bootstrap_checkpoint, write_bootstrap_checkpoint
from raftlog.node.server.metrics.loop_watch import LoopWatch
from raftlog.node.server.node import Node, NodeFailed
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.ports import free_ports
from raftlog.testing.cluster import Cluster

pytestmark = pytest.mark.failover


@pytest.mark.parametrize("crash", [False, True], ids="crash={}".format)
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


def test_overlapping_stops_mark_the_directory_clean_once(tmp_path: Path) -> None:
    """A second mark would come after the next process has started, and hide its crash."""

    async def main() -> None:
        mark = tmp_path / ".kafka_cleanshutdown"
        async with running(settings(tmp_path)) as node:
            stops = [asyncio.ensure_future(node.stop()) for _ in range(3)]
            await asyncio.wait(stops, return_when=asyncio.FIRST_COMPLETED)
            mark.unlink()  # The next start does this.
            await asyncio.gather(*stops)
        assert not mark.exists()

    asyncio.run(main())


def test_a_broker_without_controller_role_follows_the_metadata_log(tmp_path: Path) -> None:
    async def main() -> None:
        first_settings = settings(tmp_path / "1")
        second_settings = broker_only(tmp_path / "2", first_settings)
        async with running(first_settings) as first, running(second_settings) as second:
            topic = {
                "name": "events",
                "num_partitions": 4,
                "replication_factor": 2,
                "assignments": [],
                "configs": [],
            }
            answer = await ask(
                second,
                ApiKey.CREATE_TOPICS,
                {"topics": [topic], "timeout": TIMEOUT_MS, "validate_only": False},
            )
            assert answer.topics[0].error_code == ErrorCode.none
            assert set(first.image.brokers) == set(second.image.brokers) == {1, 2}
            assert {
                partition.leader for partition in second.image.topics["events"].partitions.values()
            } == {1, 2}
            wanted = {
                "topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
            }
            quorum = (await ask(second, ApiKey.DESCRIBE_QUORUM, wanted)).topics[0].partitions[0]
            assert [observer.replica_id for observer in quorum.observers] == [2]
        async with running(first_settings) as first, running(second_settings) as second:
            assert "events" in second.image.topics
            assert await second.metadata.wait_for(
                lambda image: image.offset == first.image.offset, timeout_ms=TIMEOUT_MS
            )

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


def test_a_new_broker_starts_from_a_snapshot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")

    async def main() -> None:
        first_settings = settings(
            tmp_path / "1", metadata_log_max_record_bytes_between_snapshots="1024"
        )
        async with running(first_settings) as first:
            for number in range(30):
                await create(first, f"events-{number}", 4)
            assert first.controller is not None
            assert first.controller.quorum.log_start_offset > 0
            async with running(broker_only(tmp_path / "2", first_settings)) as second:
                await second.metadata.wait_for(
                    lambda image: image.offset == first.image.offset, timeout_ms=TIMEOUT_MS
                )
                assert second.image.topics == first.image.topics
                assert second.image.brokers == first.image.brokers
                assert second.image.features == first.image.features
        assert "loaded the metadata snapshot" in caplog.text

    asyncio.run(main())


async def fetch_metadata(
    node: Node, *, leader_epoch: int, offset: int = 0, last_epoch: int = 0, version: int = 17
) -> Any:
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
            # The first fetch of a JVM broker has epoch 0. The error response names the leader, its
            # epoch and its address.
            refused = await fetch_metadata(node, leader_epoch=0)
            answer = refused.responses[0].partitions[0]
            assert answer.error_code == ErrorCode.fenced_leader_epoch
            leader_id = answer.current_leader.leader_id
            epoch = answer.current_leader.leader_epoch
            assert (leader_id, epoch >= 1) == (1, True)
            assert [(each.node_id, each.host, each.port) for each in refused.node_endpoints] == [
                (1, "127.0.0.1", node.ports["CONTROLLER"])
            ]
            ahead = await fetch_metadata(node, leader_epoch=epoch + 1)
            assert ahead.responses[0].partitions[0].error_code == ErrorCode.unknown_leader_epoch

            answer = (await fetch_metadata(node, leader_epoch=epoch)).responses[0].partitions[0]
            assert (answer.error_code, answer.log_start_offset, answer.high_watermark) == (
                ErrorCode.none,
                0,
                node.image.offset,
            )
            headers = [header for header, _ in iterate_batches(answer.records)]
            assert headers[0].is_control
            assert headers[0].base_offset == 0
            assert [header.base_offset for header in headers[1:]] == [
                header.end_offset for header in headers[:-1]
            ]
            assert headers[-1].end_offset == answer.high_watermark

            end = answer.high_watermark
            nothing = (
                (await fetch_metadata(node, leader_epoch=epoch, offset=end, last_epoch=epoch))
                .responses[0]
                .partitions[0]
            )
            assert (nothing.error_code, nothing.records) == (ErrorCode.none, b"")
            diverging = (
                (await fetch_metadata(node, leader_epoch=epoch, offset=end + 5, last_epoch=epoch))
                .responses[0]
                .partitions[0]
            )
            assert (diverging.diverging_epoch.epoch, diverging.diverging_epoch.end_offset) == (
                epoch,
                end,
            )

    asyncio.run(main())


def test_a_failed_start_gives_one_clear_error(tmp_path: Path) -> None:
    async def main() -> None:
        prepared = settings(tmp_path / "a")
        with pytest.raises(StorageError, match="is not prepared: run `raftlog quorum init` first"):
            await Node(prepared, environment()).start()
        with pytest.raises(StorageError, match="is lost, create the directory, and run this"):
            await Node(settings(tmp_path / "missing"), environment()).start()
        async with running(prepared) as node:
            with pytest.raises(StorageError):  # The running node has locked it.
                await Node(prepared, environment()).start()
            clash = settings(
                tmp_path / "b",
                listeners=(
                    f"PLAINTEXT://127.0.0.1:{node.ports['PLAINTEXT']},"
                    f"CONTROLLER://127.0.0.1:{free_ports(1)[0]}"
                ),
            )
            with pytest.raises(
                RaftlogError, match=r"listener PLAINTEXT: can't listen on 127.0.0.1:\d+"
            ):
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


def test_the_metadata_log_starts_with_the_records_of_the_bootstrap_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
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
        records = [
            r.encode(r.FeatureLevelRecord(name=name, feature_level=level))
            for name, level in levels.items()
        ]
        write_bootstrap_checkpoint(OsFiles(), str(tmp_path / "b"), records)
        async with running(settings(tmp_path / "b")) as node:
            assert node.image.features == {"metadata.version": 21}
        assert "sets later.version to 1" in caplog.text

        record = r.encode(r.FeatureLevelRecord(name="metadata.version", feature_level=99))
        write_bootstrap_checkpoint(OsFiles(), str(tmp_path / "c"), [record])
        with pytest.raises(
            StorageError, match=r"sets metadata.version to 99, but this release supports \d+ to \d+"
        ):
            await Node(settings(tmp_path / "c"), environment(), cluster_id=CLUSTER_ID).start()

    asyncio.run(main())


def test_a_broker_of_another_cluster_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        first_settings = settings(tmp_path / "1")
        async with running(first_settings):
            node = Node(
                broker_only(tmp_path / "2", first_settings),
                environment(),
                cluster_id=format_uuid(uuid.uuid4()),
            )
            await node.start()
            with pytest.raises(NodeFailed, match="cluster"):
                await asyncio.wait_for(node.wait_until_ready(), TIMEOUT_MS / 1000)
            await node.stop()

    asyncio.run(main())


def test_metrics(tmp_path: Path) -> None:
    async def main() -> str:
        (port,) = free_ports(1)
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
    figures = dict(
        line.rsplit(" ", 1)
        for line in text.partition("\r\n\r\n")[2].splitlines()
        if not line.startswith("#")
    )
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
        cluster.wait_until(
            lambda: all(
                cluster.leader_of("events", partition) not in (-1, dead) for partition in range(6)
            )
        )
        assert dead not in {cluster.leader_of("events", partition) for partition in range(6)}
        cluster.restart(dead)
        cluster.wait_until(
            lambda: all(
                len(cluster.in_sync_replicas("events", partition)) == 3 for partition in range(6)
            )
        )
        cluster.stop(6)
        assert 6 not in {cluster.leader_of("events", partition) for partition in range(6)}
