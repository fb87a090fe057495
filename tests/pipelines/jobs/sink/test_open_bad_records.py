"""A bad record is open until it is retried, deleted or dismissed."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftlog import Admin, Record
from raftlog.pipelines.job_state.bad_records import BadRecords
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.runtime.runner import Reporter
from raftlog.pipelines.jobs.runtime.work import Stopped
from raftlog.pipelines.jobs.sink.bad_records import errors_table
from raftlog.pipelines.jobs.sink.sink import Sink
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake

GOOD = '{"n": 1}'
BAD = '{"n": "secret"}'


def open_count(admin: Admin, name: str) -> int:
    (job,) = (each for each in admin.list_jobs() if each.name == name)
    assert "secret" not in str(job)
    assert len(job.differences) == len(job.problems) <= 1
    return sum(int(each.figures["records"]) for each in job.problems)


def dismiss(name: str, *options: str) -> int:
    printed, _ = run_here("jobs", "dismiss-bad-records", name, "--json", *options)
    return int(json.loads(printed)["count"])


def follow(name: str, word: str, *options: str) -> None:
    (problem,) = json.loads(run_here("jobs", "describe", name, "--json")[0])["problems"]
    (command,) = (fix["command"] for fix in problem["fixes"] if word in fix["command"].split())
    run_here(*shlex.split(command)[1:], *options)


def test_the_records_of_a_sink_from_the_upgrade_on(
    admin: Admin, topic_with: Callable[..., str], lake: Lake, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = topic_with(GOOD)

    def sink(*records: str) -> int:
        admin.produce(name, records)
        lake.sink(name, "--name", name)
        return open_count(admin, name)

    lake.sink(name, "--name", name, "--types", "n=long")
    assert sink(GOOD) == 0
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(errors_table, "_open_from", lambda *_: None)
        assert sink(BAD) == 0
    assert sink(BAD, "{") == 2
    assert dismiss(name, "--dry-run") == 2

    follow(name, "dismiss-bad-records")
    assert open_count(admin, name) == 0
    assert dismiss(name) == 0
    assert sink(BAD) == 1
    assert len(lake.errors.read()) == 4

    follow(name, "--repair", "--types", "n=string")
    assert open_count(admin, name) == 0
    assert len(lake.errors.read()) == 1


def test_a_job_need_not_read_its_dismissals(
    admin: Admin, topic_with: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Reporter, "_read_dismissals", lambda *_: None)
    name = topic_with(Record(GOOD, key="a"))
    lake = Lake("delta", tmp_path / "prices")
    options = ("--name", name, "--upsert")
    lake.sink(name, *options)
    admin.produce(name, [Record("{", key="a")])
    lake.sink(name, *options)
    with monkeypatch.context() as early_stop:  # It reports, but has not read its tables.
        early_stop.setattr(Sink, "_load", Mock(side_effect=Stopped))
        lake.refusal(name, *options, status=130)
    assert dismiss(name) == 1
    lake.sink(name, *options)
    assert open_count(admin, name) == 0


@pytest.mark.usefixtures("cluster")
def test_an_unknown_job_is_refused() -> None:
    assert "there is no job x" in run_here("jobs", "dismiss-bad-records", "x", status=1)[1]


def reported(offsets: dict[int, list[int]]) -> BadRecords:
    figures = {"records": sum(map(len, offsets.values()))}
    return BadRecords(
        Cause.BAD_RECORDS,
        figures=figures,
        table_id="t",
        stored=offsets,
        unresolved=offsets,
        wrong={},
    )


@pytest.mark.parametrize(
    ("later", "count"),
    [
        pytest.param({0: [3, 7]}, 0, id="same"),
        pytest.param({0: [3]}, 0, id="repaired"),
        pytest.param({0: [7, 8]}, 1, id="repaired-and-new"),
        pytest.param({0: [3, 7], 1: [0]}, 1, id="other-partition"),
        pytest.param({0: [3, 5, 7]}, 3, id="earlier-offset"),
    ],
)
def test_a_mark_covers_no_later_record(later: dict[int, list[int]], count: int) -> None:
    mark = reported({0: [3, 7]}).mark
    left = reported(later).without(mark)
    assert (left.figures["records"] if left else 0) == count
    assert mark.covers(reported(later).mark) == (count == 0)
