"""One `Admin` in a service or a notebook: threads, processes, and brokers that fail."""

from __future__ import annotations

import contextlib
import multiprocessing
import pickle
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftlog import Admin, ClientError, Unreachable
from raftlog.base.codes import ApiKey
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

TOPICS = ["a", "b", "c", "d"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=60) as opened:
        opened.create_topics(TOPICS, partitions=1, replication_factor=3, if_not_exists=True)
        yield opened


def gets_own_answers(admin: Admin, topic: str) -> bool:
    return all(list(admin.describe_offsets(topic)) == [(topic, 0)] for _ in range(5))


def test_threads_share_an_admin(admin: Admin) -> None:
    with ThreadPoolExecutor(len(TOPICS)) as threads:
        assert all(threads.map(lambda topic: gets_own_answers(admin, topic), TOPICS))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_other_processes_open_their_own_connections(admin: Admin) -> None:
    def work(topic: str) -> None:
        assert gets_own_answers(admin, topic)

    admin.describe_offsets()
    children = [
        multiprocessing.get_context("fork").Process(target=work, args=(topic,), daemon=True)
        for topic in TOPICS
    ]
    for child in children:
        child.start()
    assert gets_own_answers(admin, "a")
    for child in children:
        child.join(60)
    assert [child.exitcode for child in children] == [0] * len(children)
    with pickle.loads(pickle.dumps(admin)) as copy:
        assert gets_own_answers(copy, "b")


def test_a_deletion_is_not_repeated_after_a_lost_response(cluster: Cluster, admin: Admin) -> None:
    admin.alter_offsets("gone", offsets={("a", 0): 0})
    with (
        cluster.lose_response("DeleteGroups", times=1),
        pytest.raises(ClientError, match="the outcome is unknown"),
    ):
        admin.delete_group("gone")


def answers(admin: Admin) -> bool:
    with contextlib.suppress(Unreachable):
        return bool(admin.list_brokers())
    return False


def test_a_frozen_bootstrap_server_is_skipped(cluster: Cluster) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        Admin(
            f"127.0.0.1:{frozen.getsockname()[1]},{cluster.bootstrap_servers}", timeout_s=2
        ) as admin,
    ):
        cluster.wait_until(lambda: answers(admin))


def test_a_server_that_stops_answering_is_left(cluster: Cluster) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=1) as admin:
        cluster.wait_until(lambda: answers(admin))
        with cluster.pause(1):
            cluster.wait_until(lambda: answers(admin))


def test_lists_do_not_wait_for_a_killed_broker(cluster: Cluster, admin: Admin) -> None:
    admin.list_groups()
    with cluster.kill(3):
        assert (admin.list_groups(), admin.list_transactions()) == ([], [])


def test_known_brokers_replace_the_only_bootstrap_server(cluster: Cluster, admin: Admin) -> None:
    (only,) = (f"{broker.host}:{broker.port}" for broker in admin.list_brokers() if broker.id == 2)
    admin.create_topic("kept", assignment=[[1]], configs={"min.insync.replicas": 1})
    with Admin(only, timeout_s=60) as kept, Brokers(Session(only, timeout_s=60)) as other:
        kept.list_brokers()
        other.node_ids()
        other.timeout_s = 0.5
        other.session = Session(only, timeout_s=0.5)
        other._cluster_id = "another"  # As if another cluster now had the addresses that it knows.
        with cluster.kill(2):
            kept.produce("kept", ["still there"])
            assert only not in kept._brokers.live_session().bootstrap_servers, (
                "another cluster may take that address"
            )
            assert [record.value for record in kept.consume("kept")] == [b"still there"]
            with pytest.raises(Unreachable):
                other.node_ids()


def test_a_connection_from_before_a_restart_is_not_used(cluster: Cluster) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        brokers.ask(ApiKey.METADATA, {"topics": []}, node_id=2)
        cluster.kill(2).end()
        assert brokers.ask(ApiKey.METADATA, {"topics": []}, node_id=2).brokers
