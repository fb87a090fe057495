"""The cluster of 00de4eea opens whole, is restored, and its queue, queries and copies continue.

`main` has one node and an archive, and `source` is the cluster that it mirrors. They have what that
release began to store: seals, dead letters and retries, continuous queries, the definitions of a
capture, and the stops of mirrors. `expected.json` has what was in it. The tests change the cluster,
and run in this order.
"""

from __future__ import annotations

import json
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from typing import Any

import deltalake
import pytest
from stored_cluster import reduced, unpack
from stored_nodes import relocate, rows_of, stored_database
from stored_up import PORTS_PER_NODE, Running, started

import raftlog
from raftlog.ops.local.ports import free_ports
from tests.in_process import outcome_of, run_here

FORMER_PORT = 23400
FIRST_CLICK_MS = 1_797_999_960_000
BAD_CLICK = 25
LATE_CLICKS = (100, 103)  # They belong to the first window.
QUERIES = {
    "pages": (
        "select page, count(*) n, sum(ms)::bigint as ms from clicks "
        "group by page having count(*) <> 3",
        *("--window", "1m", "--key", "page"),
    ),
    "slow": ("select id, (ms / 4)::decimal(9, 2) as quarter from clicks where ms >= 100",),
}

pytestmark = pytest.mark.long


def table(place: str) -> list[Any]:
    """Return the columns and the rows of a Delta table, without raftlog's own columns."""
    fields = deltalake.DeltaTable(place).schema().fields
    names = sorted(field.name for field in fields if not field.name.startswith("_"))
    rows = [{name: row[name] for name in names} for row in rows_of(Path(place))]
    rows.sort(key=lambda row: [row.get(name, 0) for name in ("id", "window_start", "page", "n")])
    return [names, rows]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    packed = Path(__file__).with_name("programs") / "00de4eea.tar.zst"
    with chdir(unpack(packed, tmp_path_factory.mktemp("stored"))):
        yield Path.cwd()


@pytest.fixture(scope="module")
def ports(directory: Path) -> list[int]:
    found = list(free_ports(3 * PORTS_PER_NODE))
    relocate(directory, ("*/node-1/server.properties",), FORMER_PORT, found)
    return found[::PORTS_PER_NODE]


@pytest.fixture(scope="module")
def main(directory: Path, ports: list[int]) -> Iterator[Running]:
    with started(directory, "main", ports[0]) as running:
        yield running


@pytest.fixture(scope="module")
def source(directory: Path, ports: list[int]) -> Iterator[Running]:
    with started(directory, "source", ports[1]) as running:
        yield running


@pytest.fixture(scope="module")
def restored(directory: Path, ports: list[int]) -> Iterator[Running]:
    place = ("--dir", "restored", "--nodes", "1", "--base-port", str(ports[2]))
    run_here("restore", "archive", *place, "--read-only", "--verify")
    with started(directory, "restored", ports[2]) as running:
        yield running


@pytest.fixture(params=["restored", "main"])
def cluster(request: pytest.FixtureRequest) -> Running:
    return request.getfixturevalue(request.param)


def test_seals_tell_a_lost_segment_from_compaction(directory: Path, tmp_path: Path) -> None:
    node = shutil.copytree(directory / "main" / "node-1", tmp_path / "node")
    assert "compacted-0" not in outcome_of("doctor", str(node))[1]
    log = node / "data" / "compacted-0"
    for path in log.glob(sorted(log.glob("*.log"))[2].stem + ".*"):
        path.unlink()
    assert "compacted-0" in outcome_of("doctor", str(node))[1]


@pytest.mark.usefixtures("ports")
def test_the_settings_of_the_last_start_are_named() -> None:
    assert "log.cleaner.backoff.ms" in str(outcome_of("service", "main"))


def test_everything_is_as_it_was(cluster: Running) -> None:
    expected = cluster.expected["cluster"]
    letters = cluster.run("--json", "groups", "dismiss-dead-letters", "billing", "--dry-run")
    slow = raftlog.read("slow", **cluster.client).read_all()
    found = {
        "jobs": {
            job.name: [
                job.kind,
                job.state,
                job.reported_ms,
                job.destination and job.destination.format,
            ]
            for job in cluster.admin.list_jobs()
        },
        "open letters": json.loads(letters),
        "settings of billing": cluster.configs("group", "billing"),
        "flushing": cluster.configs("broker", "1")["log.flush.interval.messages"],
        "the type in a header": str(slow.schema.field("quarter").type),
    }
    for key in expected.keys() - found.keys():
        found[key] = cluster.topic(key.removeprefix("topic "))
    assert reduced(found, expected) == expected


def test_what_the_archive_lacks_is_as_it_was(main: Running, source: Running) -> None:
    for key, expected in main.expected["rest"].items():
        if key.startswith("table "):
            assert table(key.removeprefix("table ")) == expected
    assert source.configs("broker", "1")["log.flush.interval.messages"] != "1"
    findings = main.admin.diagnose().findings
    assert any(finding.check == "dead-letters" for finding in findings)
    assert any("stopped" in finding.subjects for finding in findings)


def test_the_queue_continues(cluster: Running) -> None:
    def worked(count: int) -> list[int]:
        return sorted(job.offset for job in cluster.work("jobs", count, group="billing"))

    cluster.run("configs", "set", "group", "billing", "share.release.backoff.ms=100")
    assert worked(6) == [6, 14, 17, 20, 21, 22]
    cluster.run("groups", "retry-dead-letters", "billing")
    assert worked(2) == [7, 12]


def test_the_queries_continue(cluster: Running) -> None:
    for name, query in QUERIES.items():
        sql = ("sql", *query, "--into", name, "--until-end")
        run_here("-b", cluster.server, "--timeout", "60", *sql, status=1)
        assert cluster.values(f"{name}_errors", "id") == [BAD_CLICK]

    clicks = [click for click in (*range(33), *LATE_CLICKS) if click != BAD_CLICK]
    assert cluster.values("slow", "id") == clicks[10:]
    windows = defaultdict(list)
    for click in clicks:
        minute = 0 if click in LATE_CLICKS else click // 6
        page = ("/shop", "/köln", "/cart")[click % 3]
        windows[FIRST_CLICK_MS + 60_000 * minute, page].append(10 * click)
    recounted = [(*key, len(ms), sum(ms)) for key, ms in windows.items() if len(ms) != 3]
    found = [
        (time, *map(json.loads(value).get, ("page", "n", "ms")))
        for _, _, time, _, value, _ in cluster.topic("pages")["rows"]
    ]
    assert sorted(found) == sorted(recounted)


def test_logs_and_sinks_continue(main: Running) -> None:
    assert json.loads(main.run("--json", "cluster", "scrub"))["damage"] == []
    main.admin.produce("sealed", ['{"n": 150}'])
    assert main.values("sealed") == list(range(151))
    main.run("sink", "pages", "--delta", "tables/pages", "--upsert", "--until-end")
    assert sorted(row["ms"] for row in table("tables/pages")[1]) == main.values("pages", "ms")
    main.run("sink", "moved", "--delta", "tables/moved", "--until-end")
    assert table("tables/moved")[1] == [{"n": n} for n in range(20)]


def test_mirrors_keep_their_retention_and_their_stop(main: Running, source: Running) -> None:
    ends = ("--from", source.server, "--to", main.server, "--timeout", "60")
    run_here("mirror", "kept", "--until-end", *ends)
    configs = main.configs("topic", "kept")
    assert (configs["retention.ms"], configs["retention.bytes"]) == ("5000000000000", "-1")
    assert main.values("kept") == list(range(15))

    run_here("mirror", "stopped", "--until-end", *ends, status=1)
    run_here("mirror", "promote", "stopped", "--yes", *ends, status=1)
    run_here("mirror", "stopped", "--until-end", "--accept-loss", *ends)
    assert not main.configs("topic", "stopped").get("mirror.stop")
    assert main.values("stopped")[-5:] == list(range(15, 20))


def test_the_capture_continues_and_follows_a_migration(main: Running) -> None:
    _, end, _ = main.records("shop.public.orders")
    options = ("--prefix", "shop", "--exclude", "public.sessions", "--until-end")
    with stored_database(main.directory) as server, server.connect() as database:
        database.execute("alter table customers rename name to title")
        database.execute("insert into empty values (1, '2026-01-02')")
        main.run("capture", server.url(), "public.*", *options)
        main.run("sink", "shop.public.*", "--delta", "lake", "--upsert", "--until-end")
        for name in main.expected["captured"]:
            rows = database.execute(f"select to_jsonb(t) from {name} t order by id")
            assert table(f"lake/{name}")[1] == [row for (row,) in rows]
        main.run("jobs", "verify", "lake", "--source", server.url())

    _, _, records = main.records("shop.public.orders")
    events = [json.loads(value) for offset, _, _, value, _ in records if offset >= end]
    assert [(event["op"], event["after"]["id"]) for event in events] == [("c", 7)]
