"""Real processes that are killed or frozen, jobs, lost nodes, a restore, and Apache Kafka."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftlog import Admin, Record
from raftlog.base.config.successors import NO_TIME_LIMIT
from raftlog.clients.children.processes import raftlog_command
from raftlog.pipelines.jobs.query import steps
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.kafka_node import running_kafka
from tests.pipelines.jobs.query.runs import (
    BY_PAGE,
    MINUTE_MS,
    SLOW,
    TOP_PAGES,
    Clicks,
    Pipeline,
    at,
)
from tests.pipelines.jobs.test_jobs_command import is_caught_up, running, status_of, write
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

SENDS_SIGNALS = pytest.mark.skipif(sys.platform == "win32", reason="it sends signals")
# This is the command, except that it stops itself before it commits more than 50 records.
FREEZING = """
import os, signal, sys
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter
from raftlog_cli.main import run

def freezing(self, commits, send=TransactionalWriter.send_offsets):
    if sum(each.offset for each in commits.values()) > 50:
        self.flush()
        os.kill(os.getpid(), signal.SIGSTOP)
    send(self, commits)

TransactionalWriter.send_offsets = freezing
sys.exit(run(sys.argv[1:]))
"""
KINDS = pytest.mark.parametrize(
    ("query", "options", "window_ms"),
    [(SLOW, (), None), (TOP_PAGES, BY_PAGE, MINUTE_MS)],
    ids=["filter", "windows"],
)


@contextmanager
def started(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def frozen_in_a_step(
    pipeline: Pipeline, clicks: Clicks, arguments: list[str]
) -> Iterator[subprocess.Popen[str]]:
    pipeline.send(*clicks.take(50))
    with started([sys.executable, "-c", FREEZING, *arguments]) as process:
        eventually(pipeline.has_caught_up)
        pipeline.send(*clicks.take(50))
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        yield process


@contextmanager
def pipeline_on(servers: str) -> Iterator[Pipeline]:
    with Admin(servers, timeout_s=WAIT_S) as admin:
        yield Pipeline(servers, admin, "clicks")


@pytest.mark.parametrize("error", ["INVALID_CONFIG", "REQUEST_TIMED_OUT", "NOT_CONTROLLER"])
def test_only_refused_configs_get_a_target_without_limits_of_time(
    cluster: Cluster, pipeline: Pipeline, error: str
) -> None:
    pipeline.send(*Clicks(1).take(5))
    with cluster.fail("CreateTopics", topic=pipeline.target, error=error, times=1):
        pipeline.run(SLOW)
    limit = pipeline.admin.describe_configs("topic", pipeline.target)
    assert (limit["message.timestamp.after.max.ms"].value == NO_TIME_LIMIT) != (
        error == "INVALID_CONFIG"
    )


@KINDS
def test_a_lost_response_to_the_creation_of_the_target(
    cluster: Cluster, pipeline: Pipeline, query, options, window_ms
) -> None:
    pipeline.send(*Clicks(1).take(50))
    with cluster.lose_response("CreateTopics", topic=pipeline.target, times=1) as fault:
        pipeline.run(query, *options)
    assert fault.hits == 1
    pipeline.assert_equal(query, window_ms)
    configs = pipeline.admin.describe_configs("topic", pipeline.target)
    assert configs["message.timestamp.after.max.ms"].value == NO_TIME_LIMIT


@pytest.mark.long
@SENDS_SIGNALS
@KINDS
@pytest.mark.soak_except(window_ms=60000)
def test_a_kill_in_a_step(pipeline: Pipeline, query, options, window_ms) -> None:
    clicks = Clicks(1)
    with frozen_in_a_step(pipeline, clicks, pipeline.arguments(query, *options)) as process:
        process.kill()
    pipeline.send(*clicks.take(50))
    with started(raftlog_command(*pipeline.arguments(query, *options))) as process:
        eventually(pipeline.has_caught_up)
        process.terminate()
        assert process.wait(WAIT_S) == 0
    pipeline.assert_equal(query, window_ms)


@pytest.mark.long
@SENDS_SIGNALS
@KINDS
@pytest.mark.soak_except(window_ms=60000)
def test_a_frozen_instance_is_fenced(pipeline: Pipeline, query, options, window_ms) -> None:
    clicks = Clicks(2)
    with frozen_in_a_step(pipeline, clicks, pipeline.arguments(query, *options)) as process:
        pipeline.send(*clicks.take(50))
        pipeline.run(query, *options)
        process.send_signal(signal.SIGCONT)
        assert "another instance has taken over" in process.communicate(timeout=WAIT_S)[1]
        assert process.returncode == 1
    pipeline.assert_equal(query, window_ms)


def job_of(pipeline: Pipeline, name: str, query: str) -> str:
    return (
        f'[{name}]\nsql = "{query.format(topic=pipeline.source)}"\ninto = "{pipeline.target}"\n'
        'window = "1m"\nkey = ["page"]\ntimeout = 30\n'
    )


@pytest.mark.long
@SENDS_SIGNALS
def test_a_standby_takes_over(pipeline: Pipeline, tmp_path: Path) -> None:
    clicks = Clicks(3)
    file = write(tmp_path, job_of(pipeline, "pages", TOP_PAGES))
    first_log = tmp_path / "first"
    second_log = tmp_path / "second"
    pipeline.send(*clicks.take(100))
    with running(file, first_log):
        eventually(lambda: is_caught_up("pages"))
        with running(file, second_log):
            eventually(lambda: "standby" in second_log.read_text())
            pipeline.send(*clicks.take(50))
            child = re.findall(r"started as process (\d+)", first_log.read_text())[0]
            os.kill(int(child), signal.SIGKILL)
            pipeline.send(*clicks.take(50))
            eventually(pipeline.has_caught_up)
            pipeline.assert_equal(TOP_PAGES, MINUTE_MS)

            pipeline.send(at(0, page="/1", ms="slow"))
            eventually(lambda: "it lacks 1 record" in json.dumps(status_of("pages")))
            assert status_of("pages")["kind"] == "sql"


def test_jobs_check_changes_nothing(pipeline: Pipeline, tmp_path: Path) -> None:
    def problems(text: str, status: int) -> list[str]:
        printed, _ = run_here("jobs", "check", write(tmp_path, text), "--json", status=status)
        return [" ".join(job["problems"]) for job in json.loads(printed)]

    pipeline.send(*Clicks(0).take(10))
    good = job_of(pipeline, "checked", TOP_PAGES)
    topics = pipeline.admin.list_topics()
    assert problems(good, 0) == [""]
    assert "absent" in problems(good.replace("sum(ms)", "sum(absent)"), 1)[0]
    assert "an aggregate" in problems(good.replace('window = "1m"\n', ""), 1)[0]
    assert pipeline.admin.list_topics() == topics

    pipeline.run(TOP_PAGES, *BY_PAGE)
    assert problems(good, 0) == [""]
    assert "another query" in problems(good.replace("limit 3", "limit 4"), 1)[0]
    assert "needs a target" in problems('[once]\nsql = "select 1"', 1)[0]


@pytest.mark.long
def test_each_node_is_killed_once() -> None:
    clicks = Clicks(4)
    with Cluster(3) as cluster, pipeline_on(cluster.bootstrap_servers) as pipeline:
        pipeline.create().send(*clicks.take(50))
        with started(raftlog_command(*pipeline.arguments(TOP_PAGES, *BY_PAGE))):
            for node_id in cluster.node_ids:
                eventually(pipeline.has_caught_up)
                pipeline.send(*clicks.take(50))
                cluster.kill(node_id)
                pipeline.send(*clicks.take(50))
                cluster.restart(node_id)
            eventually(pipeline.has_caught_up)
        pipeline.assert_equal(TOP_PAGES, MINUTE_MS)


@KINDS
def test_rows_that_are_newer_than_the_offsets(
    pipeline: Pipeline, query, options, window_ms
) -> None:
    """A restore or a failover can leave these. Their records are lost here, too."""
    clicks = Clicks(6)
    pipeline.send(*clicks.take(60))
    pipeline.run(query, *options)
    row = pipeline.rows()[0] | {"page": "/lost"}
    key = json.dumps({"window_start": row.get("window_start"), "page": "/lost"})
    time_ms = pipeline.read()[0].timestamp()[1]
    ahead = Record(row, key=key, headers={"raftlog.step": "2"}, timestamp_ms=time_ms)
    pipeline.admin.produce(pipeline.target, [ahead])
    if window_ms:
        assert "computing their windows again" in pipeline.run(query, *options)
        pipeline.assert_equal(query, window_ms)
    else:
        assert "newer than the offsets" in pipeline.run(query, status=1)
        pipeline.run(query, "--accept-loss")
    assert "newer" not in pipeline.run(query, *options)


@pytest.mark.long
@SENDS_SIGNALS
def test_on_apache_kafka(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEP_OFFSETS_MAX", 40)
    clicks = Clicks(7)
    with running_kafka(tmp_path) as servers, pipeline_on(servers) as pipeline:
        arguments = pipeline.create().arguments(TOP_PAGES, *BY_PAGE)
        with frozen_in_a_step(pipeline, clicks, arguments) as process:
            pipeline.send(*clicks.take(100))
            pipeline.run(TOP_PAGES, *BY_PAGE)
            process.send_signal(signal.SIGCONT)
            assert "another instance has taken over" in process.communicate(timeout=WAIT_S)[1]
        pipeline.assert_equal(TOP_PAGES, MINUTE_MS)
