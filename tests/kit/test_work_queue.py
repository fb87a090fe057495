"""Workers of a share group in a test.

The tests cover the records that they hold, locks that expire at once, and acknowledgements that
fail.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from raftlog.testing import Cluster

if not hasattr(confluent_kafka, "ShareConsumer"):
    pytest.skip("this version of confluent-kafka has no share consumer", allow_module_level=True)

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster(started: Cluster) -> Iterator[Cluster]:
    """A cluster with one job, and the group `workers` that begins with it."""
    started.create_topic("jobs")
    change = ConfigEntry(
        "share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET
    )
    group = ConfigResource(ConfigResource.Type.GROUP, "workers", incremental_configs=[change])
    admin = AdminClient({"bootstrap.servers": started.bootstrap_servers})
    admin.incremental_alter_configs([group])[group].result(TIMEOUT_S)
    producer = Producer({"bootstrap.servers": started.bootstrap_servers})
    producer.produce("jobs", "tea")
    assert producer.flush(TIMEOUT_S) == 0
    yield started
    started.reset()


def worker_of(cluster: Cluster) -> Any:
    worker = confluent_kafka.ShareConsumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": "workers",
            "share.acknowledgement.mode": "explicit",
        }
    )
    worker.subscribe(["jobs"])
    return worker


def test_time_ends_the_lock_of_a_worker(cluster: Cluster) -> None:
    slow = worker_of(cluster)
    other = worker_of(cluster)
    (job,) = slow.poll(TIMEOUT_S)
    assert [record.value for record in cluster.records_in_flight("jobs", group="workers")] == [
        b"tea"
    ]
    cluster.clock.advance(seconds=31)
    (again,) = other.poll(TIMEOUT_S)
    assert (again.value(), again.offset()) == (b"tea", job.offset())
    other.acknowledge(again)
    assert set(other.commit_sync(TIMEOUT_S).values()) == {None}
    assert cluster.records_in_flight("jobs") == []


def test_an_acknowledgement_that_fails(cluster: Cluster) -> None:
    worker = worker_of(cluster)
    (job,) = worker.poll(TIMEOUT_S)
    worker.acknowledge(job)
    with cluster.fail(
        "ShareAcknowledge", topic="jobs", error="INVALID_RECORD_STATE", times=1
    ) as fault:
        (problem,) = worker.commit_sync(TIMEOUT_S).values()
    assert fault.hits == 1
    assert problem is not None
    assert [record.value for record in cluster.records_in_flight("jobs")] == [b"tea"]
