"""The test cluster: it starts fast, can be killed, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
import threading
from collections.abc import Callable

import pytest

from raftlog.base.errors import TopicAlreadyExists
from raftlog.testing import Cluster
from raftlog.testing.host.ports import ReservedPorts
from tests.open_files import open_files

pytestmark = pytest.mark.failover

EVENT_LOOP = "anon_inode:[eventpoll]"
TIMEOUT_S = 60
IP_LOCAL_PORT_RANGE = 51  # Of Linux 6.3 and later. Python has no name for it.
API_VERSIONS = struct.pack(">hhih5s", 18, 0, 1, 5, b"guest")


def test_the_fixture_has_three_running_nodes(raftlog_cluster: Cluster) -> None:
    assert raftlog_cluster.running == [1, 2, 3]
    assert raftlog_cluster.active_controller() in (1, 2, 3)
    assert len(raftlog_cluster.bootstrap_servers.split(",")) == 3
    raftlog_cluster.create_topic("events", partitions=2, config={"min.insync.replicas": 2})
    assert raftlog_cluster.leader_of("events", 1) in (1, 2, 3)
    assert sorted(raftlog_cluster.in_sync_replicas("events", 1)) == [1, 2, 3]
    assert raftlog_cluster.leader_of("events", 7) == raftlog_cluster.leader_of("absent") == -1
    with pytest.raises(TopicAlreadyExists):
        raftlog_cluster.create_topic("events")


def test_closing_a_cluster_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    logger = logging.getLogger("raftlog.testing.example")

    async def complain() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            logger.warning("the other nodes are gone")

    with Cluster() as cluster:
        cluster.create_topic("events")
        running = cluster.run(lambda: asyncio.create_task(complain()))
    assert running.cancelled()
    # While the cluster ran, a busy machine may have caused other warnings.
    assert "the other nodes are gone" not in caplog.text
    logger.warning("logged again after the end")
    assert "logged again" in caplog.text


def test_a_later_cluster_gets_no_port_of_an_earlier_one() -> None:
    """Clients that were left open would reach it.

    By chance alone, Linux would repeat about 17 of these ports.
    """
    ports = []
    for _ in range(500):
        network = ReservedPorts()
        ports.append(network.hold(0))
        network.close()
    assert len(set(ports)) == len(ports)


def test_a_client_may_have_the_port_of_a_connection_between_nodes(raftlog_cluster: Cluster) -> None:
    """Linux gives a port to several connections if they go to different places.

    The client's requests must still be recorded.
    """
    links = raftlog_cluster.run(
        lambda: [link.ends for link in raftlog_cluster._faults._links._open if link.peer]
    )
    (_, port), listener = links[0]
    place = next(
        place
        for place in raftlog_cluster.bootstrap_servers.split(",")
        if not place.endswith(f":{listener[1]}")
    )
    with socket.socket() as client:
        client.settimeout(TIMEOUT_S)
        try:
            client.setsockopt(
                socket.IPPROTO_IP, IP_LOCAL_PORT_RANGE, struct.pack("=HH", port, port)
            )
        except OSError:
            pytest.skip("this version of Linux can't choose the port")
        client.connect(("127.0.0.1", int(place.rpartition(":")[2])))
        assert client.getsockname()[1] == port
        client.sendall(struct.pack(">i", len(API_VERSIONS)) + API_VERSIONS)
        assert client.recv(1)
    assert "guest" in [exchange.client_id for exchange in raftlog_cluster.transcript().exchanges]


def test_a_killed_leader_is_replaced_and_can_return(raftlog_cluster: Cluster) -> None:
    raftlog_cluster.create_topic("events")
    leader = raftlog_cluster.leader_of("events")
    raftlog_cluster.kill(leader)
    assert leader not in raftlog_cluster.running
    raftlog_cluster.wait_until(lambda: raftlog_cluster.leader_of("events") not in (-1, leader))
    raftlog_cluster.restart(leader)
    raftlog_cluster.wait_until(
        lambda: len(raftlog_cluster.in_sync_replicas("events")) == 3, timeout=120
    )


def test_a_clean_stop_moves_the_leadership_first(raftlog_cluster: Cluster) -> None:
    raftlog_cluster.create_topic("events")
    leader = raftlog_cluster.leader_of("events")
    raftlog_cluster.stop(leader)
    assert raftlog_cluster.leader_of("events") not in (-1, leader)
    assert os.path.exists(f"{raftlog_cluster.directory}/node-{leader}/.kafka_cleanshutdown")


def test_settings_and_size_are_chosen(raftlog_cluster_factory: Callable[..., Cluster]) -> None:
    cluster = raftlog_cluster_factory(
        nodes=1, settings={"num.partitions": 6, "auto.create.topics.enable": False}
    )
    settings = cluster.node(1).settings
    assert (settings.num_partitions, settings.auto_create_topics_enable) == (6, False)


def test_several_clusters_can_run_at_once() -> None:
    threads = threading.active_count()
    loops = open_files(EVENT_LOOP)
    with Cluster(1) as one, Cluster(1) as other:
        directories = [one.directory, other.directory]
        one.create_topic("events")
        assert other.leader_of("events") == -1
    assert not any(os.path.exists(directory) for directory in directories)
    # Threads and event loops of earlier tests may disappear meanwhile.
    assert threading.active_count() <= threads
    assert open_files(EVENT_LOOP) <= loops
    assert not any(open_files(directory) for directory in directories)
