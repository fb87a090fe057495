"""Runs the recipes of the guide as they are printed there."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, Record
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import KEEPING, at
from tests.pipelines.tables.envelopes import change
from tests.waiting import PATIENT, eventually

GUIDE = files("raftlog").joinpath("docs/processing/continuous-sql.md").read_text(encoding="utf-8")
CLICKS = [
    at(0, id=1, page="/a", clicked_at="2026-01-01T08:00:10Z"),
    at(2.5, id=1, page="/b", clicked_at="2026-01-01T09:00:20+01:00"),
    at(13.5 * 60, id=2, page="/a", clicked_at="2026-01-01T08:07:00Z"),  # The next day in Berlin.
]
COLUMNS = {"id": "integer", "customer": "text", "total": "integer"}
TABLES = {
    "teams": [Record({"team": team}, key="/a") for team in ("support", "sales")],
    "shop.public.orders": [
        change("c", 1, columns=COLUMNS, customer="ada", total=100),
        change("c", 2, columns=COLUMNS, customer="bob", total=50),
        change("u", 1, columns=COLUMNS, customer="ada", total=200),
        change("d", 2, columns=COLUMNS),
    ],
}


def windows(*counts: tuple[str, int]) -> list[tuple[str, int]]:
    return [(f"2026-01-01T{time}:00Z", count) for time, count in counts]


RESULTS: dict[str, list[Any]] = {
    "A materialized view": [("ada", 200)],
    "A running total": [("/a", 2), ("/b", 1)],
    "A lookup": [(1, "sales"), (1, None), (2, "sales")],
    "Local days": [("2025-12-31T23:00:00Z", 2), ("2026-01-01T23:00:00Z", 1)],
    "Event time": windows(("08:00", 2), ("08:07", 1)),
    "Hopping windows": [
        *windows(("09:56", 1), ("09:57", 1), ("09:58", 2), ("09:59", 2), ("10:00", 2)),
        *windows(("10:01", 1), ("10:02", 1), *((f"23:{minute}", 1) for minute in range(26, 31))),
    ],
    "Removing duplicates": [("2026-01-01T10:00:00Z", 1, "/a"), ("2026-01-01T23:00:00Z", 2, "/a")],
}


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    """A cluster of its own, because the guide chooses the names of the topics."""
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("clicks", partitions=1, configs=KEEPING)
        admin.produce("clicks", CLICKS)
        for name, records in TABLES.items():
            admin.create_topic(name, partitions=1, configs={"cleanup.policy": "compact"})
            admin.produce(name, records)
        yield cluster.bootstrap_servers


@pytest.mark.parametrize("title", re.findall(r"(?m)^### (.+)", GUIDE))
def test_recipe(servers: str, title: str) -> None:
    block = GUIDE.partition(f"### {title}")[2].partition("```sh\n")[2].partition("```")[0]
    for line in block.replace("\\\n", "").splitlines():
        run_here(*shlex.split(line)[1:], "--until-end", "-b", servers)

    text = f"""select columns('^[^_]') from "{block.split()[-1]}" order by all"""
    lines = run_here("sql", text, "--json", "-b", servers)[0].splitlines()
    assert [tuple(json.loads(line).values()) for line in lines] == RESULTS[title]


def day_of_clicks() -> Iterator[list[Record]]:
    """Yield the hours of a day. Bursts of slow clicks on one page alternate with quiet hours."""
    for hour in range(24):
        is_burst = hour % 6 == 1
        page, ms = ("/a", 2000) if is_burst else (f"/{hour}", 100)
        count = 300 if is_burst else (0, 3, 60)[hour % 3]
        clicked_at = f"2026-01-01T{hour:02}:00:00Z"
        yield [
            at(60 * (hour + n / count), id=1000 * hour + n, page=page, ms=ms, clicked_at=clicked_at)
            for n in range(count)
        ]


def guide_commands() -> list[list[str]]:
    lines = GUIDE.replace("\\\n", "").splitlines()
    return [shlex.split(line)[1:] for line in lines if re.match("raftlog sql .*--into", line)]


@pytest.mark.soak
def test_the_queries_of_the_guide_have_no_finding_after_a_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("pages.csv").write_text("page,team\n/a,sales\n")
    with Cluster(1, PATIENT) as cluster, Admin(cluster.bootstrap_servers) as admin:
        monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
        admin.create_topic("clicks", partitions=1, configs=KEEPING)
        for name, records in TABLES.items():
            admin.create_topic(name, partitions=1, configs={"cleanup.policy": "compact"})
            admin.produce(name, records)

        def has_caught_up() -> bool:
            jobs = admin.list_jobs()
            is_running = len(jobs) == len(processes)
            return is_running and all(job.lag_records == 0 for job in jobs)

        hours = filter(None, day_of_clicks())
        admin.produce("clicks", next(hours))
        processes = []
        try:
            for number, words in enumerate(guide_commands()):
                processes.append(start_process(raftlog_command(*words), Path(f"{number}.log")))
                eventually(has_caught_up)
            for records in hours:
                admin.produce("clicks", records)
                eventually(has_caught_up)
                assert not [job for job in admin.list_jobs() if job.problems]
            assert len(list(admin.consume("slow-clicks", read_committed=True))) == 4 * 300
        finally:
            stop_processes(processes)  # Each query writes its last report.
        problems = [each for job in admin.list_jobs() for each in job.problems]
        assert not [each for each in problems if each.code != "job-terminated"]
