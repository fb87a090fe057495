"""A running sink into PostgreSQL repairs its table on request."""

from __future__ import annotations

from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.jobs.deciding import Attempts


def test_a_refused_row_is_repaired_and_the_sink_continues(pipeline: Pipeline) -> None:
    database = pipeline.database

    def insert(number: int) -> None:
        database.run(f"INSERT INTO t VALUES ({number}, {number})")
        pipeline.capture("t")

    database.run("CREATE TABLE t (id int PRIMARY KEY, n int)")
    insert(1)
    job = Attempts(
        pipeline.servers, sink=pipeline.topic("t"), postgres=database.url, table="c", upsert=True
    )
    job.run()
    database.run("ALTER TABLE c ADD CONSTRAINT small CHECK (n < 2)")
    insert(2)
    assert "`raftlog jobs resume copy --repair`" in str(job.run().differences)
    database.run("ALTER TABLE c DROP CONSTRAINT small")
    counts_after_repair: list[int] = []

    def has_continued(report: WorkReport) -> bool:
        if report.repaired_count is not None and not counts_after_repair:
            counts_after_repair.append(report.copied_count)
            insert(3)
        return counts_after_repair == [report.copied_count - 1]

    report = job.run(repairs=True, until=has_continued)
    assert report.repaired_count == 1
    assert not report.differences
