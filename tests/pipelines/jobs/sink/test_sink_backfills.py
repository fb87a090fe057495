"""A backlog costs a lake what it changes, and other programs can read the result."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from threading import Semaphore
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import Field
from pyiceberg.table import StaticTable

from raftlog import Admin, Record
from raftlog.pipelines.jobs.runtime.health import STUCK_AFTER_S, Health
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.jobs.sink.options import Options
from raftlog.pipelines.jobs.sink.sink import Sink
from raftlog.pipelines.jobs.sink.stores import delta
from raftlog.pipelines.jobs.sink.upserts import lake_stage, lake_table
from raftlog.pipelines.jobs.sink.upserts.builder import ChangeBuilder
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.pipelines.jobs.sink.sink_runs import follow, numbered
from tests.pipelines.tables.envelopes import UNCHANGED, change
from tests.pipelines.tables.lakes import Lake

pytestmark = pytest.mark.long
only_delta = pytest.mark.parametrize("lake", ["delta"], indirect=True)
KEYS = range(60)


def updates(keys: Iterable[int], n: int) -> list[Record]:
    """Return events of the transaction that sets this value."""
    return [change("u", key, n=n, big=f"b{key}", source={"ts_ms": n}) for key in keys]


def written_rows(lake: Lake) -> int:
    return sum(pq.read_metadata(path).num_rows for path in lake.path.rglob("*.parquet"))


@pytest.fixture
def topic(lake: Lake, topic_with: Callable[..., str], monkeypatch: pytest.MonkeyPatch) -> str:
    """A topic whose rows are in the lake. From now on, five records fill a sink's buffer."""
    name = topic_with(*updates(KEYS, 0))
    lake.sink(name, "--upsert")
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.output.BUFFER_BYTES", 2000)
    monkeypatch.setattr(ChangeBuilder, "chunk_limits", (5, None))
    monkeypatch.setattr(lake_stage, "KEYS_IN_MEMORY_MAX", 5)
    monkeypatch.setattr(lake_table, "LARGE_TRANSACTION_RECORDS_MIN", 10)
    monkeypatch.setattr(lake_table, "LONG_TURN_RECORDS_MIN", 10)
    monkeypatch.setattr(lake_table, "TRANSACTION_PAUSE_S_MAX", 1000)
    return name


@pytest.fixture
def produce(admin: Admin, topic: str) -> Callable[[list[Record]], None]:
    def in_batches(records: list[Record]) -> None:
        for start in range(0, len(records), 20):
            admin.produce(topic, records[start : start + 20])

    return in_batches


def test_a_backfill_writes_each_row_once(lake: Lake, topic: str, produce: Any) -> None:
    produce(updates(KEYS, 1))
    assert [each["rows"] for each in lake.sink(topic, "--upsert")] == [len(KEYS)]
    assert lake.column() == [1] * len(KEYS)
    assert written_rows(lake) == 2 * len(KEYS)


@only_delta
def test_a_backlog_of_new_rows_leaves_the_old_files(lake: Lake, topic: str, produce: Any) -> None:
    produce(updates(range(60, 200), 1))
    assert [each["rows"] for each in lake.sink(topic, "--upsert")] == [120, 20]
    assert written_rows(lake) == 200


@only_delta
@pytest.mark.parametrize("step", ["add", "keep_replaced"])
def test_a_full_temporary_directory_is_named_and_loses_nothing(
    lake: Lake, topic: str, produce: Any, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    with_room = getattr(lake_stage.LakeStage, step)

    def without_room(stage: lake_stage.LakeStage, *arguments: Any) -> None:
        stage._file.execute("PRAGMA max_page_count = 1")  # It can no longer grow.
        with_room(stage, *arguments)

    lake.open().alter.add_columns([Field("own", "long")])
    produce(updates(KEYS, 1))
    with monkeypatch.context() as patch:
        patch.setattr(lake_stage.LakeStage, step, without_room)
        assert "disk is full; set TMPDIR" in lake.refusal(topic, "--upsert")
    assert lake.column() == [0] * len(KEYS)
    lake.sink(topic, "--upsert")
    assert lake.column() == [1] * len(KEYS)


@only_delta
def test_a_commit_waits_for_one_large_transaction(
    cluster: Cluster, lake: Lake, topic: str, produce: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    def then(records: list[Record]) -> Callable[[], None]:
        def step() -> None:
            seen.append(sum(lake.column()))
            produce(records)

        return step

    def let_time_pass() -> None:
        monkeypatch.setattr(lake_table, "TRANSACTION_PAUSE_S_MAX", 0)

    parts = [updates(KEYS[:30], 1), [], updates(KEYS[30:], 1), updates(KEYS[:20], 2)]
    steps = map(then, [*parts, updates(KEYS[20:], 2), []])
    follow(cluster, topic, lake, *steps, let_time_pass, then([]), upserts=True)
    assert seen == [0, 0, 0, 0, 80, 80, 120]


@only_delta
def test_a_backlog_of_a_pattern_takes_one_long_turn_and_is_not_stuck(
    cluster: Cluster, lake: Lake, topic: str, produce: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.progress.REPORT_INTERVAL_S", 0)
    produce(updates(KEYS[:30], 1))
    rest = [updates(KEYS[30:], 1) + updates([0], 2)]
    reports: list[WorkReport] = []

    def note(report: WorkReport) -> None:
        reports.append(report)
        if report.is_idle and rest:
            produce(rest.pop())

    long_turns = Semaphore(0)
    options = Options(upserts=True, interval_s=0)
    with TableClient(cluster.bootstrap_servers, timeout_s=30) as client:
        sink = Sink(client, topic, lake.store(), options, report=print, warn=print)
        sink.take_turn(bool, note, duration_s=0, long_turns=long_turns)
        assert written_rows(lake) == len(KEYS)
        long_turns.release()
        sink.take_turn(bool, note, duration_s=0, long_turns=long_turns)
    assert long_turns.acquire(blocking=False)
    assert sum(lake.column()) == 61
    assert written_rows(lake) == 2 * len(KEYS)

    health = Health(now_s=0)
    staging = next(each for each in reports if each.staged_count and not each.is_idle)
    health.note_report(staging, now_s=2 * STUCK_AFTER_S)
    assert health.state(now_s=2 * STUCK_AFTER_S) == ("running", None)


@only_delta
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 20))]
)
def test_staged_rows_keep_large_values_and_those_of_the_user(
    lake: Lake, topic: str, produce: Any, seed: int
) -> None:
    lake.open().alter.add_columns([Field("own", "long")])
    lake.open().update({"own": "id"})
    rows: dict[int, tuple[Any, ...]] = {key: (0, f"b{key}", key) for key in KEYS}
    chance = random.Random(seed)
    records = []
    for n in range(100):
        key = chance.randrange(20, 70)
        _, big, own = rows.pop(key, (None, None, None))
        if seed % 2 and n == 30:
            records.append(change("t"))
            rows.clear()
        elif chance.random() < 0.2:
            records.append(change("d", key))
        elif big and chance.random() < 0.7:
            records.append(change("u", key, n=n, big=UNCHANGED))
            rows[key] = (n, big, own)
        else:
            records.append(change("u", key, n=n, big=f"c{n}"))
            rows[key] = (n, f"c{n}", own)
    produce(records)
    assert len(lake.sink(topic, "--upsert")) == 1
    found = [(row["id"], (row["n"], row["big"], row["own"])) for row in lake.read().to_pylist()]
    assert sorted(found) == sorted(rows.items())


@only_delta
def test_the_change_feed_leads_to_the_rows(lake: Lake, topic: str, produce: Any) -> None:
    lake.open().alter.set_table_properties({"delta.enableChangeDataFeed": "true"})
    start = lake.open().version()
    rows = Counter(lake.column("_offset"))
    produce([*updates([1, 70], 1), change("d", 2)])
    lake.sink(topic, "--upsert")
    lake.sink(topic, "--upsert", "--types", "n=double")  # This overwrites the table.
    feed = lake.open().load_cdf(start, columns=["_offset", "_change_type"])
    for row in pa.table(feed.read_all()).to_pylist():
        rows[row["_offset"]] += {"insert": 1, "delete": -1}[row["_change_type"]]
    assert rows == Counter(lake.column("_offset"))


@pytest.mark.parametrize("lake", ["iceberg"], indirect=True)
def test_the_directory_names_the_current_version(lake: Lake, topic: str) -> None:
    hint = lake.path / "metadata" / "version-hint.text"
    assert StaticTable.from_metadata(str(lake.path)).scan().count() == len(KEYS)
    hint.unlink()  # An earlier release has written none.
    lake.sink(topic, "--upsert")
    assert lake.open().metadata_location.endswith(f"/{hint.read_text('ascii')}.metadata.json")


@pytest.mark.parametrize("name", ["a%20b%2F", "é [1]^'+&;=100%"])
@pytest.mark.soak_except("delta-a%20b%2F", "iceberg-\\xe9 [1]^'+&;=100%")
def test_a_path_is_taken_literally(
    lake: Lake, admin: Admin, topic_with: Callable[..., str], tmp_path: Path, name: str
) -> None:
    lake = Lake(lake.form, tmp_path / name / name)
    topic = topic_with(*updates([1, 2], 0), "no key")
    lake.sink(topic, "--upsert")
    admin.produce(topic, updates([1], 1))
    assert "not merged" not in lake.notes(topic, "--upsert")
    assert lake.column() == [0, 1]
    assert len(lake.errors.read()) == 1
    assert [path.name for path in tmp_path.iterdir()] == [name]


def test_a_sink_waits_for_a_commit_that_is_being_written(
    topic_with: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lake = Lake("delta", tmp_path / "a%20b")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    commit = max(lake.path.glob("_delta_log/*.json"))
    content = commit.read_bytes()
    commit.write_bytes(b"")
    clock = SimpleNamespace(
        time=lambda: commit.stat().st_mtime, sleep=lambda _: commit.write_bytes(content)
    )
    monkeypatch.setattr(delta, "time", clock)
    assert lake.sink(topic) == []
    assert lake.column() == [1]
