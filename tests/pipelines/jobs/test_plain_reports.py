"""Plain commands report as jobs, without disturbing other jobs."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftlog.base.ids import MIRROR_SOURCE_CONFIG, SINK_MARK, TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.job_state import same_work
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.reports import JobState, JobStatus, Run
from raftlog.pipelines.job_state.status import StatusWriter, read_status
from raftlog.pipelines.jobs.runtime.plain import reporting
from raftlog.pipelines.jobs.runtime.removal import delete_topic, remove_job
from raftlog.pipelines.jobs.runtime.work import Fenced, Link, PossibleLoss, Task, WorkReport
from raftlog.testing import Cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover

CAUGHT_UP = WorkReport(lag_records=0)


def run(
    brokers: Brokers,
    name: str,
    *,
    report: WorkReport = CAUGHT_UP,
    error: Exception | None = None,
) -> None:
    """Be a query whose default name is also its work id."""
    task = Task(brokers.session, open=Mock(), check=list, default_name=name, work_id=name)
    warnings: list[str] = []
    with suppress(ClientError, OSError), reporting("sql", task, warn=warnings.append) as note:
        note(report)
        if error is not None:
            raise error
    assert not warnings


def store(brokers: Brokers, name: str, state: JobState, how: Run) -> None:
    status = JobStatus(name=name, kind="sql", state=state, host="other", reported_ms=1, run=how)
    StatusWriter(brokers).write(status)


def states(brokers: Brokers, prefix: str) -> dict[str, str]:
    return {job.name: job.state for job in Pipeline(brokers).reports if job.name.startswith(prefix)}


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (None, "ended"),
        (ClientError("full"), "dead"),
        (PossibleLoss("a gap"), "stopped"),
        (Fenced("taken over"), "running"),
    ],
)
def test_a_restart_after_a_kill_reports_how_it_ends(
    brokers: Brokers, error: ClientError | None, state: str
) -> None:
    store(brokers, state, "running", Run(is_unnamed=True, work_id=state))
    run(brokers, state, error=error)
    assert states(brokers, state) == {state: state}


def test_a_failed_start_counts_only_for_known_work(brokers: Brokers) -> None:
    run(brokers, "nightly", report=WorkReport(), error=ClientError("down"))
    assert not states(brokers, "nightly")
    run(brokers, "nightly")
    run(brokers, "nightly", report=WorkReport(), error=InvalidArgument("a typo"))
    assert states(brokers, "nightly") == {"nightly": "ended"}
    run(brokers, "nightly", report=WorkReport(), error=ClientError("down"))
    status = read_status(brokers, "nightly")
    assert (status.state, status.last_error) == ("dead", "down")


def test_a_taken_name_gets_a_stable_suffix(brokers: Brokers) -> None:
    store(brokers, "taken", "stopped", Run(work_id="other"))
    for _ in range(2):
        run(brokers, "taken")
        assert states(brokers, "taken") == {"taken": "stopped", "taken-taken": "ended"}


@pytest.mark.parametrize(("before", "after"), [("stopped", "ended"), ("running", "running")])
def test_a_repair_reports_as_its_job_unless_that_runs(
    brokers: Brokers, before: JobState, after: str
) -> None:
    store(brokers, "repair-job", before, Run(work_id="repair", file="/jobs.toml"))
    run(brokers, "repair")
    assert states(brokers, "repair") == {"repair-job": after}
    assert read_status(brokers, "repair-job").run.file == "/jobs.toml"


def test_a_job_supersedes_the_command_also_after_its_removal(brokers: Brokers) -> None:
    run(brokers, "trial", error=ClientError("full"))
    for state in ("running", "ended"):
        store(brokers, "trial-job", state, Run(work_id="trial"))
        assert states(brokers, "trial") == {"trial-job": state}
    remove_job(brokers, "trial-job")
    eventually(lambda: not states(brokers, "trial"))


@pytest.mark.parametrize("deleted", ["source", "target"])
def test_a_report_goes_with_its_topics(cluster: Cluster, brokers: Brokers, deleted: str) -> None:
    link = Link(f"{deleted}-source", f"{deleted}-target", "group")
    cluster.create_topic(link.source, partitions=1)
    cluster.create_topic(link.target, partitions=1)
    run(brokers, deleted, report=replace(CAUGHT_UP, links=(link,)))
    assert states(brokers, deleted)
    delete_topic(brokers, getattr(link, deleted))
    eventually(lambda: not states(brokers, deleted))


def test_the_end_of_a_pipe_is_no_failure(brokers: Brokers) -> None:
    run(brokers, "piped", error=BrokenPipeError())
    assert states(brokers, "piped") == {"piped": "ended"}


def test_exports_into_new_directories_share_a_report(cluster: Cluster, brokers: Brokers) -> None:
    def export(day: str, *, fails: bool = False) -> None:
        task = Task(brokers.session, open=Mock(), check=list, default_name="export", work_id=day)
        link = Link("exported", f"/{day}/export", "sink-delta-export")
        with suppress(ClientError), reporting("sink", task, warn=print) as note:
            note(replace(CAUGHT_UP, links=(link,)))
            if fails:
                raise ClientError("full")

    cluster.create_topic("exported", partitions=1)
    export("mon")
    export("tue", fails=True)
    export("wed")
    export("thu")
    assert states(brokers, "export") == {"export": "dead", "export-wed": "ended"}
    assert read_status(brokers, "export-wed").links[0].target == "/thu/export"


def test_exports_into_dated_tables_share_a_report(cluster: Cluster, brokers: Brokers) -> None:
    cluster.create_topic("sales", partitions=1)
    tables = ["sales_20270101", "sales_2027-01-02T0300", "sales_v1", "sales_v2"]
    for table in tables:
        commit_offsets(brokers, table, {TopicPartition("sales", 0): 0}, SINK_MARK)
        task = Task(brokers.session, open=Mock(), check=list, default_name=table, work_id=table)
        with reporting("sink", task, warn=print) as note:
            note(replace(CAUGHT_UP, links=(Link("sales", f"/{table}", table),)))
    assert list(states(brokers, "sales")) == ["sales", "sales_v1", "sales_v2"]
    groups = Pipeline(brokers).groups
    assert [groups[each].kind for each in tables] == ["throwaway", "sink", "sink", "sink"]


def test_unrelated_reports_are_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    compare = Mock(wraps=same_work.supersedes)
    monkeypatch.setattr(same_work, "supersedes", compare)
    job = JobStatus(name="job", kind="sink", state="ended", host="a", reported_ms=1)
    links = tuple(Link("orders", str(number)) for number in range(100))
    plain = [
        replace(job, name=each.target, links=(each,), run=Run(is_unnamed=True)) for each in links
    ]
    running = replace(job, state="running", links=links[:2])
    assert same_work.superseded_names([*plain, running]) == {"0", "1"}
    assert compare.call_count < 200


def test_a_dead_mirror_does_not_return_with_a_new_topic(cluster: Cluster, brokers: Brokers) -> None:
    cluster.create_topic("promoted", partitions=1)
    status = JobStatus(
        name="killed",
        kind="mirror",
        state="dead",
        host="other",
        reported_ms=1,
        links=(Link("promoted", "promoted"),),
        run=Run(is_unnamed=True),
    )
    StatusWriter(brokers).write(status)
    assert not states(brokers, "killed")

    # It stays while the topic is its copy, and if the topic's configs are hidden.
    for configs in ({MIRROR_SOURCE_CONFIG: "main"}, {}):
        pipeline = Pipeline(brokers)
        pipeline.mirror_configs["promoted"] = configs
        assert "killed" in [job.name for job in pipeline.reports]


def test_a_missing_right_is_silent(cluster: Cluster, brokers: Brokers) -> None:
    with cluster.fail("CreateTopics", error="TOPIC_AUTHORIZATION_FAILED"):
        run(brokers, "forbidden")
    assert not states(brokers, "forbidden")
