"""The health of groups on the map, and the order in which broken jobs are named."""

from __future__ import annotations

import pytest

from raftlog.pipelines.job_state.group_verdict import group_verdict
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.order import broken_first
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus


@pytest.mark.parametrize(
    ("kind", "has_members", "lag", "still_s", "expected"),
    [
        ("sql", False, 500, 0, ("unknown", None)),
        ("sink", False, 1, 0, ("idle", None)),
        ("copy", False, 500, 0, ("idle", None)),
        ("queue", False, 500, 0, ("unknown", None)),  # Only the doctor knows the age of its jobs.
        ("consumer", False, 500, 0, ("unknown", None)),
        ("consumer", False, 0, 0, ("idle", None)),
        ("consumer", True, None, 0, ("unknown", None)),
        ("consumer", True, 500, 30, ("good", None)),
        ("consumer", True, 500, 600, ("unknown", None)),
        ("consumer", True, 500, 1800, ("warning", "no-commits")),
    ],
)
def test_a_group_is_good_only_on_evidence(
    kind: str, has_members: bool, lag: int | None, still_s: int, expected: tuple[str, str | None]
) -> None:
    found = group_verdict(
        kind, has_members=has_members, lag=lag, partition_count=1, still_s=still_s
    )
    assert (found.health, found.problem and found.problem.code) == expected


@pytest.mark.parametrize(("lag", "health"), [(1, "unknown"), (0, "good")])
def test_a_queue_whose_handlers_may_hang_is_not_green(lag: int, health: str) -> None:
    found = group_verdict(
        "queue", has_members=True, lag=lag, partition_count=1, still_s=0, is_unknown=True
    )
    assert found.health == health


@pytest.mark.parametrize(("hours", "health"), [(24, "idle"), (27, "warning")])
def test_a_consumer_may_run_once_a_day(hours: int, health: str) -> None:
    found = group_verdict(
        "consumer", has_members=False, lag=9, partition_count=1, still_s=0, waited_s=3600 * hours
    )
    assert found.health == health


def test_the_first_broken_job_of_a_chain_comes_first() -> None:
    def query(name: str, source: str, *problems: Problem) -> JobStatus:
        return JobStatus(
            name=name,
            kind="sql",
            state="dead" if problems else "running",
            host="a",
            reported_ms=1,
            links=(Link(source, name, f"sql-{name}"),),
            problems=problems,
        )

    dead = Problem(Cause.DEAD)
    jobs = [query("a", "b", dead), query("b", "c"), query("c", "orders", dead)]
    assert [job.name for job in broken_first(jobs)] == ["c", "a", "b"]
