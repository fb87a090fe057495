"""Under kills of nodes and of the server, each 200 has its records, and no 4xx has any."""

from __future__ import annotations

import sys
from pathlib import Path
from random import Random
from typing import Final

import pytest

from raftlog.testing import Cluster
from tests.pipelines.jobs.http.senders.servers import Answer, HttpServer
from tests.pipelines.jobs.http.senders.traffic import SENDERS, TOPIC_CONFIG, Exchange, Traffic
from tests.seeds import SEED, sized
from tests.waiting import eventually

TOPIC: Final = "clicks"
PARTITIONS: Final = 3
ANSWERS_TOO_EARLY: Final = """
import copy
from raftlog.clients.records.shared_producer.shared_producer import SharedProducer
from raftlog_cli.__main__ import main

submit = SharedProducer.submit

def submit_a_copy(producer, delivery):
    queued = copy.copy(delivery)
    for piece in queued.pieces:
        piece.delivery = queued
    submit(producer, queued)
    delivery.is_done = True

SharedProducer.submit = submit_a_copy
main()
"""

pytestmark = [pytest.mark.failover, pytest.mark.long]


def kill_everything(cluster: Cluster, server: HttpServer, traffic: Traffic) -> None:
    """The server outlives the nodes for a while. Then it loses what it has not delivered."""
    for node_id in cluster.node_ids:
        cluster.kill(node_id)
    # Each sender may still get one answer from before the kill.
    traffic.wait_for(200, 503, count=SENDERS + 1)
    server.kill()
    cluster.restart(*cluster.node_ids)
    server.start()
    traffic.wait_for(200)


def violations_in(cluster: Cluster, traffic: Traffic) -> list[str]:
    return traffic.violations(record.value for record in cluster.records(TOPIC))


def wait_until_in_sync(cluster: Cluster) -> None:
    eventually(
        lambda: all(len(cluster.in_sync_replicas(TOPIC, each)) == 3 for each in range(PARTITIONS))
    )


@pytest.mark.seeded
def test_each_200_has_its_records_and_no_4xx_has_any(tmp_path: Path) -> None:
    random = Random(SEED)
    with Cluster(3) as cluster:
        config = TOPIC_CONFIG | {"min.insync.replicas": 2}
        cluster.create_topic(TOPIC, partitions=PARTITIONS, config=config)
        # The keys spread each request over the partitions, so that a kill fails only a part of it.
        with HttpServer(cluster.bootstrap_servers, tmp_path, TOPIC, "--key", "part") as server:
            traffic = Traffic(server.port, TOPIC)
            with traffic.flowing():
                traffic.wait_for(200)
                kill_everything(cluster, server, traffic)
                for _ in range(sized(ci=1, soak=10)):
                    wait_until_in_sync(cluster)
                    with cluster.kill(cluster.leader_of(TOPIC, random.randrange(PARTITIONS))):
                        traffic.wait_for(200)
                    server.kill()
                    server.start()
                    traffic.wait_for(200, count=random.randrange(10, 30))
        wait_until_in_sync(cluster)
        assert violations_in(cluster, traffic) == []
    assert {each.status for each in traffic.exchanges} >= {200, 400, 413, 503, None}


def test_a_server_that_answers_too_early_is_found(tmp_path: Path) -> None:
    program = [sys.executable, "-P", "-c", ANSWERS_TOO_EARLY]
    with Cluster(1) as cluster:
        cluster.create_topic(TOPIC, config=TOPIC_CONFIG)
        with HttpServer(cluster.bootstrap_servers, tmp_path, TOPIC, program=program) as server:
            traffic = Traffic(server.port, TOPIC)
            with traffic.flowing():
                traffic.wait_for(200)
                kill_everything(cluster, server, traffic)
        assert any("200, but 0 of" in each for each in violations_in(cluster, traffic))


@pytest.mark.parametrize(
    ("form", "status", "stored", "violation"),
    [
        ("array", 200, [b"1"], "200, but 1 of 2 records are stored"),
        ("array", 200, [b"1", b"2", b"2"], "200, but 3 of 2 records are stored"),
        ("cut gzip", 400, [b"1"], "400 for a wrong request, but 1 records are stored"),
        ("array", 404, [], "404 for a right request"),
        ("array", 500, [], "500 instead of 503"),
        ("array", 503, [], "503 without Retry-After"),
    ],
)
def test_each_other_violation_is_found(
    form: str, status: int, stored: list[bytes], violation: str
) -> None:
    exchange = Exchange(0, form, [b"1", b"2"], Answer(status, b"", retry_after=None))
    assert exchange.violation(stored) == violation
