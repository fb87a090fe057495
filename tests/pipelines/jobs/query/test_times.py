"""Time zones, times from a field, and retention."""

from __future__ import annotations

import re
import shlex
from datetime import datetime
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from raftlog import Record
from raftlog.pipelines.jobs.query.grid import DAY_MS, HOUR_MS, Grid
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import COUNT, TEN_MS, Pipeline, at

OWN = "epoch_ms(ms) as _timestamp, page as _key"


@pytest.mark.parametrize(
    "zone", ["Europe/Berlin", "America/Havana", "America/Santiago", "Australia/Lord_Howe"]
)
def test_a_window_is_a_local_day_all_year(zone: str) -> None:
    times_ms = TEN_MS + np.arange(0, 365 * DAY_MS, HOUR_MS // 2)
    days = [datetime.fromtimestamp(each / 1000, ZoneInfo(zone)).date() for each in times_ms]
    starts_ms = Grid.of(DAY_MS, zone).starts_of(times_ms)
    assert len(set(zip(days, starts_ms, strict=True))) == len(set(days)) == len(set(starts_ms))
    # A row has the time of its window's start, and is found by it.
    for hours in (1, 1.5, 2, 24, 168):
        grid = Grid.of(int(hours * HOUR_MS), zone)
        starts_ms = grid.starts_of(times_ms)
        assert (starts_ms <= times_ms).all()
        assert (grid.starts_of(starts_ms) == starts_ms).all()


def test_the_zone_sets_days_and_hours_and_is_stored(pipeline: Pipeline) -> None:
    query = "select sum(hour(_timestamp)) n from {topic}"
    for minute in (0, 30):
        pipeline.send(at(minute, id=1))
        pipeline.run(query, "--window", "1d", "--time-zone", "asia/kolkata")
    assert pipeline.counts() == {"18:30": 15 + 16}
    assert "--time-zone Asia/Kolkata" in pipeline.run(query, "--window", "1d", status=1)


def test_a_start_names_utc_where_it_matters(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.timezone", 5 * 3600)
    pipeline.send(at(0, id=1))
    query = "select id from {topic} where hour(_timestamp) = 10"
    assert "--time-zone UTC" in pipeline.run(query)
    assert "UTC" not in pipeline.run(query, "--time-zone", "UTC")
    assert "UTC" not in pipeline.run("select * from {topic}", "--accept-change")


@pytest.mark.parametrize(
    "query",
    [
        pytest.param(f"select *, {OWN} from {{topic}}", marks=pytest.mark.soak),
        pytest.param(
            f"select /* é */ {OWN}, c.* exclude _headers, f.* from {{topic}} c, (select 1 one) f",
            marks=pytest.mark.soak,
        ),
        pytest.param(f"select * from (from {{topic}} select {OWN}, *)", marks=pytest.mark.soak),
        f"select *, {OWN} from {{topic}} union all select *, {OWN} from {{topic}} where ms < 0",
        f"select columns(*), {OWN} from {{topic}}",
        "select * rename t as _timestamp from (select page _key, ms, epoch_ms(ms) t from {topic})",
        "select * replace (epoch_ms(ms) as _timestamp), page as _key from {topic}",
    ],
)
def test_a_named_time_and_key_win_over_a_star(pipeline: Pipeline, query: str) -> None:
    pipeline.send(at(0, page="a", ms=TEN_MS - DAY_MS))
    assert "has no retention.ms" in pipeline.run(query)
    (record,) = pipeline.read()
    assert (record.timestamp()[1], record.key()) == (TEN_MS - DAY_MS, b"a")
    assert b'"_' not in record.value()


def test_rows_with_own_times_do_not_get_the_retention_of_the_source(pipeline: Pipeline) -> None:
    pipeline.admin.alter_configs("topic", pipeline.source, configs={"retention.ms": "7d"})
    pipeline.send('{"page": "a", "ms": 5000}')
    assert "deletes rows" not in pipeline.run(f"select {OWN}, ms from {{topic}}")


def test_a_start_says_what_retention_will_take(pipeline: Pipeline) -> None:
    pipeline.admin.alter_configs("topic", pipeline.source, configs={"retention.ms": "7d"})
    pipeline.admin.create_topic(pipeline.target)
    pipeline.send('{"id": 1}')
    commands = re.findall("`raftlog (.*?)`", pipeline.run(COUNT, "--window", "30d"))
    # From the eighth day of the window on, its row has expired, and that warning repeats a command.
    assert len(set(commands)) == 2
    for command in commands:
        run_here(*shlex.split(command), "-b", pipeline.servers)
    assert "retention" not in pipeline.run(COUNT, "--window", "30d")


def test_timestamps_in_seconds_are_reported(pipeline: Pipeline) -> None:
    pipeline.send(Record({"id": 1}, timestamp_ms=TEN_MS // 1000))
    reports = []
    pipeline.follow(COUNT, lambda: False, reports.append, window_ms=60_000, until_end=True)
    assert [each.code for each in reports[-1].problems] == ["timestamps-in-seconds"]
