"""Feature levels with real clients.

An old cluster gets the consumer protocol and newer transactions, and is downgraded again.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from command_line import CommandLine
from confluent_kafka import Consumer, Producer
from kafka import KafkaAdminClient
from matrix.outcome import WAIT_S
from matrix.reference import Reference, some_records, values

from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.storage.disk.files import OsFiles
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

OLD = "metadata.version", 22  # Kafka 4.0-IV0, older than the level of a new 4.0 cluster.
POLL_S = 0.1
VALUES = values(0, 20)


class Refused(Exception):
    """The coordinator does not support the protocol."""


@pytest.fixture
def old_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes whose cluster was created without group.version."""
    for node_id in (1, 2, 3):
        directory = tmp_path / f"node-{node_id}"
        directory.mkdir()
        level = r.encode(r.FeatureLevelRecord(name=OLD[0], feature_level=OLD[1]))
        write_bootstrap_checkpoint(OsFiles(), str(directory), [level])
    with Cluster(3, directory=str(tmp_path)) as cluster:
        cluster.create_topic("t")
        Reference(cluster.bootstrap_servers).send("t", some_records(20))
        yield cluster


def consume(cluster: Cluster, protocol: str, count: int) -> list[str]:
    """Consume and commit as a group member.

    Return the values. Raises Refused if the coordinator does not support the protocol.
    """
    settings = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": "g",
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "log_level": 0,
    }
    consumer = Consumer(settings)
    seen = list[str]()
    consumer.subscribe(["t"])
    deadline = time.monotonic() + WAIT_S
    try:
        while len(seen) < count:
            message = consumer.poll(POLL_S)
            assert time.monotonic() < deadline, f"received only {seen}"
            if message is not None and message.error() is not None:
                assert (
                    "ConsumerGroupHeartbeat fatal error: Broker: API version not supported"
                    in message.error().str()
                )
                raise Refused
            if message is not None:
                seen.append(message.value().decode())
                consumer.commit(message, asynchronous=False)
        return seen
    finally:
        consumer.close()


def test_upgrade_and_downgrade_of_group_version(
    old_cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(old_cluster, capfd)

    def levels() -> dict[str, int | None]:
        rows = {row["feature"]: row["level"] for row in cli.json("cluster", "features", "describe")}
        assert [
            rows.pop(name)
            for name in ("eligible.leader.replicas.version", "share.version", "streams.version")
        ] == [None] * 3
        return rows

    assert levels() == {
        "metadata.version": 22,
        "group.version": None,
        "transaction.version": None,
        "kraft.version": 1,
    }
    with pytest.raises(Refused):
        consume(old_cluster, "consumer", 1)

    admin = KafkaAdminClient(bootstrap_servers=old_cluster.bootstrap_servers)
    assert admin.update_features({"group.version": 1}, validate_only=True) == {
        "group.version": "OK"
    }
    assert levels()["group.version"] is None, "--validate-only must not change the level"
    assert admin.update_features({"group.version": 1, "metadata.version": 25}) == {
        "group.version": "OK",
        "metadata.version": "OK",
    }
    for node_id in old_cluster.node_ids:
        old_cluster.wait_until(
            lambda node_id=node_id: (
                old_cluster.run(
                    lambda: old_cluster.node(node_id).image.features.get("group.version")
                )
                == 1
            )
        )
    assert levels() == {
        "metadata.version": 25,
        "group.version": 1,
        "transaction.version": None,
        "kraft.version": 1,
    }
    (found,) = [
        feature for name, feature in admin.describe_features().items() if name == "group.version"
    ]
    assert (found["supported"], found["finalized"]) == ((0, 1), (1, 1))
    assert found["finalized_epoch"] > 0
    assert consume(old_cluster, "consumer", 5) == VALUES[:5]

    complaint = cli.errors("cluster", "features", "downgrade", "-f", "metadata.version=22")[0]
    assert complaint.endswith(
        "Refusing to perform the requested downgrade because it might delete metadata information."
    )
    assert (
        cli("cluster", "features", "downgrade", "-f", "group.version=0")
        == "set group.version to 0\n"
    )
    with pytest.raises(Refused):
        consume(old_cluster, "consumer", 1)
    assert consume(old_cluster, "classic", 5) == VALUES[5:10], "the group must keep its offsets"
    assert (
        cli("cluster", "features", "upgrade", "-f", "group.version=1") == "set group.version to 1\n"
    )
    assert consume(old_cluster, "consumer", 10) == VALUES[10:]


def test_transactions_at_each_level_of_transaction_version(
    old_cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    """One producer goes on while the level changes."""
    cli = CommandLine(old_cluster, capfd)
    producer = Producer(
        {
            "bootstrap.servers": old_cluster.bootstrap_servers,
            "transactional.id": "id",
            "log_level": 0,
        }
    )
    producer.init_transactions(WAIT_S)
    for change in (None, ("upgrade", 1), ("upgrade", 2), ("downgrade", 0)):
        if change is not None:
            assert (
                cli("cluster", "features", change[0], "-f", f"transaction.version={change[1]}")
                == f"set transaction.version to {change[1]}\n"
            )
        for end in (producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            producer.produce("t", f"{end.__name__} {change}", partition=0)
            assert producer.flush(WAIT_S) == 0
            end(WAIT_S)
    settings = {
        "bootstrap.servers": old_cluster.bootstrap_servers,
        "group.id": "g",
        "auto.offset.reset": "earliest",
        "log_level": 0,
    }
    consumer = Consumer(settings)
    consumer.subscribe(["t"])
    seen: list[str] = []
    deadline = time.monotonic() + WAIT_S
    while not seen or not seen[-1].endswith("('downgrade', 0)"):
        assert time.monotonic() < deadline, f"received only {seen}"
        message = consumer.poll(POLL_S)
        if message is not None and message.error() is None:
            seen.append(message.value().decode())
    consumer.close()
    assert len(seen) == len(VALUES) + 4
    assert all(value.startswith("commit") for value in seen[len(VALUES) :])


def test_feature_levels_survive_a_restart_of_all_nodes(
    old_cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(old_cluster, capfd)
    assert (
        cli(
            "cluster",
            "features",
            "upgrade",
            "--feature",
            "metadata.version=24",
            "-f",
            "group.version=1",
        ).count("set ")
        == 2
    )
    for node_id in old_cluster.node_ids:
        old_cluster.kill(node_id)
    old_cluster.restart(*old_cluster.node_ids)
    assert {(row["feature"], row["level"]) for row in cli.json("cluster", "features")} >= {
        ("metadata.version", 24),
        ("group.version", 1),
    }
    assert set(cli("cluster", "features", "upgrade").splitlines()) == {
        "set metadata.version to 33",
        "set transaction.version to 2",
        "set eligible.leader.replicas.version to 1",
        "set share.version to 2",
        "set streams.version to 1",
    }
    assert cli("cluster", "features", "upgrade") == "all features have their highest level\n"
