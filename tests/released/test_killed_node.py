"""The killed node of a release opens whole, and its queries, sink and ordered queue continue.

It has what cb729b94 began to store: a live journal, accepted gaps, a view, changed queries, and
the dead letters of an ordered worker. `expected.json` has what was in it. The tests change the
cluster, and run in this order.
"""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, chdir
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from stored_cluster import reduced, unpack
from stored_nodes import relocate, rows_of
from stored_up import PORTS_PER_NODE, Running, started

import raftlog
from raftlog.ops.local.ports import free_ports
from tests.in_process import outcome_of

KILLED = Path(__file__).with_name("killed")
FORMER_PORTS = {"data-cb729b94": 24300, "data-2c63935d": 21500, "data-41269607": 30900}
FIRST_DAY_S = 1_797_980_400  # Midnight in Berlin.
CLICKS_PER_DAY = 12
LATE_CLICK = 100  # It belongs to the first day.
FRACTIONAL_CLICKS = (24, 32)
GAPS = {"holed", "tables/cut"}
LETTERS = "dlq.devices"

pytestmark = [pytest.mark.failover, pytest.mark.long]


def opened(directory: Path) -> AbstractContextManager[Running]:
    ports = list(free_ports(PORTS_PER_NODE))
    relocate(directory, ("main/node-1/server.properties",), FORMER_PORTS[directory.name], ports)
    return started(directory, "main", ports[0])


# CI has the last release. The earlier ones run with `--soak`.
@pytest.fixture(
    scope="module",
    params=[
        pytest.param("cb729b94", marks=pytest.mark.soak),
        pytest.param("2c63935d", marks=pytest.mark.soak),
        "41269607",
    ],
)
def packed(request: pytest.FixtureRequest) -> Path:
    return KILLED / f"{request.param}.tar.zst"


@pytest.fixture(scope="module")
def cluster(packed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    directory = unpack(packed, tmp_path_factory.mktemp("stored"))
    with chdir(directory), opened(directory) as running:
        yield running


def check_topics(cluster: Running) -> None:
    for key, expected in cluster.expected["topics"].items():
        topic = cluster.topic(key.removeprefix("topic "))
        assert [topic[name] for name in ("id", "offsets", "count", "sha256")] == expected, key


def reported(cluster: Running) -> set[str]:
    findings = str(cluster.admin.diagnose().findings)
    return {name for name in (*GAPS, LETTERS) if name in findings}


def latest_rows(cluster: Running, topic: str) -> list[dict[str, Any]]:
    return [json.loads(value) for *_, value, _ in cluster.topic(topic)["rows"]]


def table_numbers() -> list[int]:
    return [row["n"] for row in rows_of(Path("tables/cut"))]


def notes_of(cluster: Running, *job: str) -> str:
    """Run a job to the end, and return its standard error, whatever the exit status is."""
    return outcome_of("-b", cluster.server, "--timeout", "60", *job, "--until-end")[2]


def test_the_journal_has_what_a_power_cut_takes_from_a_segment(
    packed: Path, tmp_path: Path
) -> None:
    directory = unpack(packed, tmp_path)
    (segment,) = directory.glob("main/node-1/data/ledger-0/*.log")
    os.truncate(segment, json.loads((directory / "expected.json").read_bytes())["flushed"])
    with opened(directory) as running:
        check_topics(running)


def test_everything_is_as_it_was(cluster: Running) -> None:
    check_topics(cluster)
    letters = cluster.run("--json", "groups", "dismiss-dead-letters", "devices", "--dry-run")
    view = raftlog.read("revenue", **cluster.client).read_all()
    found = {
        "jobs": [
            [job.name, job.kind, [[link.source, link.group] for link in job.links]]
            for job in cluster.admin.list_jobs()
        ],
        "open letters": json.loads(letters),
        "table": table_numbers(),
        "the doctor reports": dict.fromkeys(reported(cluster), True),
        "the view as a table": sorted(view["city"].to_pylist()),
    }
    assert reduced(found, cluster.expected["rest"]) == cluster.expected["rest"]


def test_the_log_continues(cluster: Running) -> None:
    cluster.admin.produce("ledger", ['{"n": 330}'])
    assert cluster.values("ledger") == list(range(331))


def test_the_changed_windows_continue(cluster: Running) -> None:
    options = ("--window", "1d", "--time-zone", "Europe/Berlin", "--key", "page", "--into", "days")
    earlier = "select page, count(*) n from clicks group by page"
    assert "--accept-change" in notes_of(cluster, "sql", earlier, *options)
    query = "select page, count(*) n, sum(ms) ms from clicks group by page"
    cluster.run("sql", query, *options, "--until-end")

    windows = defaultdict(list)
    for click in (*range(40), LATE_CLICK):
        day = 0 if click == LATE_CLICK else click // CLICKS_PER_DAY
        page = ("/shop", "/köln", "/cart")[click % 3]
        fraction = 0.5 if click in FRACTIONAL_CLICKS else 0
        windows[FIRST_DAY_S + 86_400 * day, page].append(10 * click + fraction)
    found = []
    for row in latest_rows(cluster, "days"):
        start_s = datetime.fromisoformat(row["window_start"]).timestamp()
        found.append((start_s, row["page"], row["n"], float(row["ms"])))
    assert sorted(found) == sorted((*key, len(ms), sum(ms)) for key, ms in windows.items())


def test_the_changed_filter_continues(cluster: Running) -> None:
    query = "select id, ms, page from clicks where id % 2 = 0"
    cluster.run("sql", query, "--into", "slow", "--until-end")
    assert cluster.values("slow", "id") == [*range(10, 20), *range(20, 40, 2), LATE_CLICK]


def test_the_view_writes_only_the_rows_that_have_changed(cluster: Running) -> None:
    _, end, _ = cluster.records("revenue")
    query = (
        "select c.city, sum(o.cents)::bigint cents "
        "from orders o join customers c on o.customer = c._key group by c.city"
    )
    options = ("--latest", "orders", "--latest", "customers", "--key", "city")
    cluster.run("sql", query, *options, "--into", "revenue", "--until-end")
    revenue = {row["city"]: row["cents"] for row in latest_rows(cluster, "revenue")}
    assert revenue == {"Köln": 312, "Oslo": 532}
    _, _, records = cluster.records("revenue")
    assert sum(offset >= end for offset, *_ in records) == 2


def test_jobs_continue_after_their_gaps_which_stay_known(cluster: Running) -> None:
    notes = notes_of(cluster, "sql", "select n from cut", "--into", "holed")
    notes += notes_of(cluster, "sink", "cut", "--delta", "tables/cut", "--name", "lake")
    assert cluster.values("holed") == table_numbers() == [*range(10), *range(15, 25)], notes
    assert reported(cluster) >= GAPS


def test_the_ordered_queue_continues(cluster: Running) -> None:
    def attempts(count: int) -> list[tuple[int, int]]:
        jobs = cluster.work("events", count, group="devices", ordered=True)
        return [(job.offset, job.attempt) for job in jobs]

    assert attempts(3) == [(9, 5), (10, 1), (11, 1)]
    cluster.run("groups", "retry-dead-letters", "devices", "--yes")
    assert len(cluster.values("retry.devices.events")) == 3  # One retry is from before.
    assert sorted(attempts(2)) == [(4, 1), (7, 1)]
    assert LETTERS not in reported(cluster)
