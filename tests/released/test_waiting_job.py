"""Version 1 of a job for later. The sample never changes: later releases must read it."""

from pathlib import Path

from raftlog.records.dead_letters import names
from raftlog.records.due_times import due_ms_in
from raftlog.records.text.lines import Consumed
from raftlog.records.waiting_jobs import WaitingJob, wait_end_ms

SAMPLE = Path(__file__).with_name("waiting-job-1") / "headers.tsv"
WRITTEN_MS = 1_700_000_000_000


def test_the_job_and_its_wait():
    lines = (line.split(b"\t") for line in SAMPLE.read_bytes().splitlines())
    headers = [(name.decode(), value) for name, value in lines]
    stored = Consumed("retry.billing.__waiting.jobs", 4, 0, 5, b"k", b"v", headers)
    job = Consumed("jobs", 3, 17, 1_699_999_000_000, b"k", b"v", headers[:1])
    assert WaitingJob.parse(stored) == WaitingJob(job, WRITTEN_MS + 60_000, 2, WRITTEN_MS)
    assert due_ms_in(job.headers) == WRITTEN_MS
    assert wait_end_ms(stored, now_ms=WRITTEN_MS) == WRITTEN_MS + 32_400
    assert names.waiting_topic("billing", "jobs") == stored.topic
    assert names.due_topic("billing", "jobs") == "retry.billing.__due.jobs"
