"""A job knows the quota that holds it up, and the printed command lifts it."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import nullcontext

import pytest

from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.connection import throttling
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.producers import open_producer
from raftlog.ops.doctor.checks.quota_fixes import quota_fixes
from raftlog.pipelines.job_state.reports import Throttle
from raftlog.pipelines.jobs.runtime.throttles import throttle_of
from raftlog.pipelines.jobs.runtime.work import OtherSource, Task
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.job_state.test_verdict_of_jobs import report

VALUE = "x" * 50_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as running, Admin(running.bootstrap_servers) as admin:
        admin.create_topic("readings", partitions=1)
        admin.produce("readings", [VALUE])
        rates = {"consumer_byte_rate": 100, "producer_byte_rate": 100}
        admin.alter_quotas(user="*", quotas=rates)
        yield running


def read(session: Session) -> None:
    with Brokers(session) as brokers:
        offsets = {TopicPartition("readings", 0): 0}
        fetch_partitions(brokers, offsets, FetchLimits(10**6, 10**6), retry_s=5)


def write(session: Session) -> None:
    producer = open_producer(session, {})
    producer.produce("readings", VALUE)
    assert producer.flush(60) == 0


@pytest.mark.parametrize("use", [read, write])
def test_the_advice_lifts_the_quota(
    cluster: Cluster, use: Callable[[Session], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttling, "WINDOW_S", 60)

    def throttle_after_use() -> Throttle | None:
        source = OtherSource(Session(cluster.bootstrap_servers), lambda _topic: True)
        use(source.session)
        task = Task(Session(cluster.bootstrap_servers), nullcontext, list, source=source)
        return throttle_of(task, str)

    throttle = throttle_after_use()
    assert (throttle.is_of_source, throttle.is_reading) == (True, use is read)
    show, lift, _ = (shlex.split(fix.command)[1:] for fix in quota_fixes(report(), throttle))
    assert "consumer_byte_rate" in run_here(*show)[0]
    run_here(*lift)
    assert throttle_after_use() is None
