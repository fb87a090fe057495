"""The life of delayed jobs, for raftlog and for Apache Kafka."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

from raftlog import Admin, ClientError, Record, Reject, Retry, work
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S, eventually


def check_jobs_for_later(servers: str, admin: Admin, name: str) -> None:
    runs = []
    times = []

    def handle(job: Any) -> None:
        runs.append(job)
        times.append(time.time())
        raise Retry(after_s=0.5) if job.attempt < 3 else Reject

    admin.create_topic(name, partitions=1)
    admin.alter_configs("group", name, configs={"share.delivery.count.limit": 2})
    due_ms = int(time.time() * 1000) + 2000
    soon = Record("soon", key="k", headers={"a": None}, not_before=due_ms)
    admin.produce(name, [*[Record("late", not_before=timedelta(days=30))] * 50, soon])
    original = list(admin.consume(name))[-1]
    with working(servers, name, handle), working(servers, name, handle):
        eventually(lambda: len(runs) == 3)
    assert runs == [original] * 3
    assert [job.attempt for job in runs] == [1, 2, 3]
    assert times[0] >= due_ms / 1000
    assert times[2] >= times[1] + 0.5 >= times[0] + 1

    admin.delete_records(name, before_offset=51)
    eventually(lambda: admin.retry_dead_letters(name).count, ignoring=ClientError)
    options = {"bootstrap_servers": servers, "timeout_s": WAIT_S}
    work(name, runs.append, group=name, until_empty=True, **options)
    (again,) = runs[3:]
    assert (again.topic, again.offset, again.headers, again.attempt) == (name, 50, soon.headers, 1)
    group = admin.describe_group(name)
    assert (group.lag, group.waiting) == (0, 50)
