"""The stored forms of a delayed job. The samples never change: later releases must read them."""

from pathlib import Path

import pytest

from raftlog.clients.records.dead_letters import names
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import TopicIds, WaitingJob, wait_end_ms

IDS = {1: TopicIds(), 2: TopicIds("0123456789abcdef" * 2, "fedcba9876543210" * 2)}
WRITTEN_MS = 1_700_000_000_000


@pytest.mark.parametrize("version", IDS)
def test_the_job_and_its_wait(version):
    sample = Path(__file__).with_name(f"waiting-job-{version}") / "headers.tsv"
    lines = (line.split(b"\t") for line in sample.read_bytes().splitlines())
    headers = [(name.decode(), value) for name, value in lines]
    stored = Consumed("retry.billing.__waiting.jobs", 4, 0, 5, b"k", b"v", headers)
    job = Consumed("jobs", 3, 17, 1_699_999_000_000, b"k", b"v", headers[:1])
    assert WaitingJob.parse(stored) == WaitingJob(
        job, WRITTEN_MS + 60_000, 2, WRITTEN_MS, IDS[version]
    )
    assert list(WaitingJob.parse(stored).stored(now_ms=WRITTEN_MS).headers) == headers
    assert due_ms_in(job.headers) == WRITTEN_MS
    assert wait_end_ms(stored, now_ms=WRITTEN_MS) == WRITTEN_MS + 32_400
    assert names.waiting_topic("billing", "jobs") == stored.topic
    assert names.due_topic("billing", "jobs") == "retry.billing.__due.jobs"
