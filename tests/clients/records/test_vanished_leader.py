"""Writers leave a broker that has vanished, long before the timeouts of their requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import pytest

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.lookups import TRANSACTION
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.failover, pytest.mark.long]

LIMIT_S = 50  # A request would time out after a minute.


def test_all_writers_continue_with_the_new_leader() -> None:
    def values() -> Iterator[str]:
        yield "before"
        fault.wait()  # The broker vanishes between these lines.
        fault.wait()
        yield "after"

    def produce(topic: str, records: Any, **options: Any) -> None:
        admin.produce(topic, records, delivery_timeout_s=LIMIT_S, **options)

    def run_job(topic: str) -> None:
        writer = TransactionalWriter(session, "job", [topic], timeout_s=LIMIT_S)
        for value in values():
            with writer.transaction() as write:
                write(topic, value)

    writers: dict[str, Callable[[str], object]] = {
        "shared": lambda topic: [produce(topic, [each]) for each in values()],
        "alone": lambda topic: [produce(topic, iter([each])) for each in values()],
        "atomic": lambda topic: produce(topic, values(), transactional_id="a", transaction_size=1),
        "job": run_job,
    }
    fault = Barrier(len(writers) + 1, timeout=WAIT_S)
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers) as admin:
        session = Session(cluster.bootstrap_servers)
        with Brokers(session) as brokers:
            brokers.retry_s = WAIT_S
            victim, _, _ = brokers.retry(lambda: brokers.coordinator("job", TRANSACTION))
        admin.create_topics(list(writers), assignment=[[victim, *{1, 2, 3} - {victim}]])
        with ThreadPoolExecutor(len(writers)) as threads:
            running = [threads.submit(write, topic) for topic, write in writers.items()]
            fault.wait()
            with cluster.pause(victim):
                fault.wait()
                for each in running:
                    each.result(LIMIT_S)
        for topic in writers:
            assert [each.value for each in cluster.records(topic)] == [b"before", b"after"]


def test_a_slow_broker_is_not_left() -> None:
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        cluster.create_topic("slow")
        with cluster.delay("Produce", seconds=4) as requests, ThreadPoolExecutor(2) as threads:
            list(threads.map(admin.produce, 2 * ["slow"], (["a"], iter(["b"]))))
        assert requests.hits == 2
