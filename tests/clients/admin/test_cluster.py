"""`Admin` describes a cluster and its quorum, and changes its features, brokers and voters."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from confluent_kafka.admin import AdminClient

from raftlog import Admin
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound, Refused
from raftlog.clients.connection.wire import WireClient
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=3, racks=["a", "b", "c"]) as cluster:
        cluster.create_topic("orders", partitions=3, replicas=2)
        yield cluster


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        yield admin


def test_the_cluster_is_described(cluster: Cluster, admin: Admin) -> None:
    witness = AdminClient({"bootstrap.servers": cluster.bootstrap_servers}).list_topics(timeout=30)
    found = admin.describe_cluster()
    assert (found.id, found.controller) == (witness.cluster_id, cluster.active_controller())
    assert (found.topics, found.partitions, found.leaderless) == (1, 3, 0)
    assert [(broker.replicas, broker.failed_directories) for broker in found.brokers] == [
        (2, ())
    ] * 3
    assert {broker.id: broker.port for broker in admin.list_brokers()} == {
        node: broker.port for node, broker in witness.brokers.items()
    }
    assert [broker.rack for broker in admin.list_brokers()] == ["a", "b", "c"]
    assert admin.list_apis(2)[0].name == "Produce"
    assert admin.list_apis() == admin.list_apis(2)


def test_log_directories_are_described_for_each_broker(admin: Admin) -> None:
    def replicas(found: dict[int, object]) -> list[int]:
        return sorted(replica.partition for each in found.values() for replica in each[0].replicas)

    assert replicas(admin.describe_log_dirs()) == [0, 0, 1, 1, 2, 2]
    assert replicas(admin.describe_log_dirs(partitions=("orders", 1))) == [1, 1]
    assert replicas(admin.describe_log_dirs(partitions=["orders:0", ("orders", 2)])) == [0, 0, 2, 2]
    assert replicas(admin.describe_log_dirs(partitions=[])) == []
    failed: dict[int, ClientError] = {}
    found = admin.describe_log_dirs([1, 77], on_error=failed.__setitem__)
    assert found[1][0].broker == 1
    assert list(found) == [1]
    assert list(failed) == [77]
    with pytest.raises(ClientError, match="broker 77"):
        admin.describe_log_dirs([1, 77])
    with pytest.raises(NotFound):
        admin.describe_log_dirs(partitions="missing")
    with pytest.raises(InvalidArgument):
        admin.describe_log_dirs("12")


def test_features_are_lowered_and_raised(cluster: Cluster, admin: Admin) -> None:
    def level() -> int | None:
        return next(
            feature.level for feature in admin.list_features() if feature.name == "group.version"
        )

    assert admin.downgrade_features({"group.version": 0}, validate_only=True) == {
        "group.version": 0
    }
    assert level() == 1
    admin.downgrade_features({"group.version": 0})
    cluster.wait_until(lambda: level() is None)
    assert admin.upgrade_features({}) == {}
    assert admin.upgrade_features()["group.version"] == 1
    cluster.wait_until(lambda: level() == 1)
    with pytest.raises(Refused):
        admin.upgrade_features({"group.version": 99})


def test_a_voter_is_removed_and_added(cluster: Cluster, admin: Admin) -> None:
    quorum = admin.describe_quorum()
    assert (quorum.leader, quorum.voters) == (cluster.active_controller(), (1, 2, 3))
    follower = next(replica.node for replica in quorum.replicas if replica.role == "voter")
    others = tuple(node for node in quorum.voters if node != follower)
    assert admin.remove_voter(99) == (1, 2, 3)
    assert admin.remove_voter(follower) == admin.remove_voter(follower) == others
    assert admin.add_voter(follower) == admin.add_voter(follower) == (1, 2, 3)
    with pytest.raises(InvalidArgument):
        admin.remove_voter("1")


def test_only_a_stopped_broker_is_unregistered() -> None:
    with Cluster(nodes=3) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        with pytest.raises(ClientError, match="broker 3 is running"):
            admin.unregister_broker(3)
        with pytest.raises(NotFound):
            admin.unregister_broker(9)
        cluster.stop(3)
        cluster.wait_until(lambda: admin.list_brokers()[2].is_fenced)
        admin.unregister_broker(3)
        cluster.wait_until(lambda: [broker.id for broker in admin.list_brokers()] == [1, 2])


def test_a_connection_is_replaced_after_an_interruption_or_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupt(*_: object) -> bytes:
        raise KeyboardInterrupt

    with Cluster(nodes=1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        brokers = admin.list_brokers()
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(WireClient, "_read", interrupt)
            admin.list_features()
        assert admin.list_brokers() == brokers
        cluster.kill(1)
        cluster.restart(1)
        assert admin.describe_quorum().leader == 1
