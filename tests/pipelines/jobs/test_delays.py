"""The runtime measures a sink's delay from the offsets, whatever the timestamps say."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from raftlog import Admin, Record
from raftlog.base.lateness import Delay
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state import waits
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import read_status
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.observed import Observed
from raftlog.pipelines.jobs.runtime.runner import Reporter
from raftlog.pipelines.jobs.runtime.work import Task, WorkReport
from raftlog.testing import Cluster


@pytest.mark.parametrize(
    ("written_count", "delay"), [(4, Delay(240, 300)), (0, Delay(300, 0))], ids=["grows", "shrinks"]
)
def test_a_sink_that_commits_one_record_a_minute(
    cluster: Cluster,
    brokers: Brokers,
    monkeypatch: pytest.MonkeyPatch,
    written_count: int,
    delay: Delay,
) -> None:
    topic = f"late{written_count}"
    old = Record(b"", timestamp_ms=1000)
    watch = waits.WaitWatch(brokers)
    with Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic(topic, partitions=1, configs={"retention.ms": -1})
        admin.produce(topic, [old] * (0 if written_count else 9))
        for minute in range(6):
            admin.produce(topic, [old] * written_count)
            monkeypatch.setattr(waits, "time", Mock(monotonic=Mock(return_value=60 * minute)))
            link = Link(topic, "table", "group", offsets={0: minute})
            job = JobStatus(
                name="lake", kind="sink", state="running", host="a", reported_ms=1, links=(link,)
            )
            found = watch.observed(job).run.delay
    assert found == delay


@pytest.mark.parametrize(("work_id", "growing_s"), [("same", 360), ("other", 0)])
def test_the_next_process_continues_the_stored_delay(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch, work_id: str, growing_s: int
) -> None:
    job = Job(f"late-{work_id}", "mirror", {})
    clock = Mock(time=lambda: clock.monotonic())
    monkeypatch.setattr(waits, "time", clock)

    def run_process(work_id: str, times_s: Sequence[int]) -> None:
        clock.monotonic.return_value = times_s[0]
        task = Task(brokers.session, open=Mock(), check=list, work_id=work_id)
        reporter = Reporter(job, brokers, None, print, task)
        turn = Observed()
        for time_s in times_s:
            clock.monotonic.return_value = time_s
            turn.note(WorkReport(copied_count=time_s, lag_records=time_s + 1, lag_s=time_s))
            reporter.write(turn)

    run_process("same", [0, 175, 350])
    run_process(work_id, [360])
    assert read_status(brokers, job.name).run.delay == Delay(360, growing_s)
