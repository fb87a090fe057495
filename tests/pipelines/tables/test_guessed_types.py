"""A guessed type never changes or drops a value that is shown, grouped or copied."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raftlog import Admin, Record
from raftlog.pipelines.tables.formats.json_values import surely_fit
from raftlog.pipelines.tables.scan import Scanner
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import NOON_MS, read, write
from tests.pipelines.tables.test_types import objects, sql

TopicWith = Callable[..., str]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("cells", [["9.50", "100.00", "n/a"], ["100,00", "9,50", "n/a"]], ids=str)
def test_sorting_keeps_the_cells_of_a_file(cells: list[str], tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("x;id\n" + "".join(f"{x};a\n" for x in cells[::-1]))
    query = f"from '{path}' order by x"
    if "9,50" in cells:
        assert "compared as text" in run_here("sql", query, status=2)[1]
        query += "::varchar"
    assert sql(query)[0] == cells


def around(usual: Any, odd: Any) -> list[Any]:
    """Return values of which a sample of two misses the odd one."""
    return [usual, usual, odd, usual, usual]


@pytest.mark.parametrize(
    "query",
    [
        "select sum(door.n) / 4 from {}",
        "select max(items[1]) from {}",
        "select min(i) from {}, unnest(items) u(i)",
        "select max(n) from (select door.* from {})",
        "select d.n + 0 from (select first(door) d from {})",
        "select max(b[1]) from {} t(a, b)",
        "select max(b[1]) from (select * rename (items as b) from {})",
        "select (select first(items) from {})[1]",
        "select max(u[1]) from (select [0] u union all select items from {})",
    ],
)
def test_a_query_that_needs_a_shape_keeps_it(query: str, topic_with: TopicWith) -> None:
    topic = topic_with(*around({"door": {"n": 3}, "items": [3, 4]}, {"door": "open", "items": 7}))
    found, warning = sql(query.format(topic), "--sample", "2")
    assert found == [3]
    assert "1 record does not fit" in warning


def test_one_misfit_hides_no_other_value(topic_with: TopicWith) -> None:
    topic = topic_with(*around({"n": 1, "x": {"a": 1}}, {"n": "?", "x": "open"}))
    found, _ = sql(f"select x, x ->> 'a' from {topic}", "--sample", "2", "--types", "n=long")
    assert found == around({"a": 1}, "open")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("select * exclude (door) from {}", around(None, 7)),
        ("select sum(new) from {}", [7]),
        ("select max(door.b) from {}", [8]),
        ("select max(lock.c) from {}", [9]),
        ("select count(*) from {} join (select 7 as new) using (new)", [1]),
        ("select * exclude (door, lock) from {}", around(None, 7)),
        ("select max(columns('^new')) from {}", [7]),
    ],
)
def test_a_query_has_a_late_field(query: str, expected: list[Any], topic_with: TopicWith) -> None:
    topic = topic_with(
        *around({"door": {"a": "b"}}, {"door": {"b": 8}, "new": 7, "lock": {"c": 9}})
    )
    assert sql(query.format(topic), "--sample", "2") == (expected, "")


def test_a_query_looks_into_a_field_that_is_null_in_the_sample(topic_with: TopicWith) -> None:
    topic = topic_with(*around({"x": None}, {"x": {"a": 1}}))
    assert sql(f"select x.a from {topic}", "--sample", "2") == (around(None, 1), "")


def test_a_sample_without_fields_gets_late_ones(topic_with: TopicWith) -> None:
    topic = topic_with(*around("{}", {"x": 1}))
    assert sql(f"from {topic}", "--sample", "2") == (around(None, 1), "")
    assert read(topic, sample=2)["x"].to_pylist() == around(None, 1)


def test_a_larger_sample_is_advised_only_if_it_may_help(topic_with: TopicWith) -> None:
    command = ("sql", f"select y from {topic_with(*objects('x', *range(5)))}", "--sample", "2")
    assert "--sample" not in run_here(*command, status=2)[1]
    assert "raise --sample" in run_here(*command, "--types", "x=long", status=2)[1]


@pytest.mark.parametrize("sample", [2, 100])
@pytest.mark.parametrize("index", [0, 2])
@pytest.mark.soak_except("0-2", "2-100")
def test_a_superseded_value_widens_no_type(index: int, sample: int, topic_with: TopicWith) -> None:
    values: list[Any] = [("a", 1), ("b", 2), ("c", 3), ("d", 4)]
    values.insert(index, ("c", "n/a"))
    topic = topic_with(*(Record(json.dumps({"x": x}), key=key) for key, x in values))
    assert read(topic, latest=True, sample=sample)["x"].to_pylist() == [1, 2, 3, 4]
    query = f"select distinct typeof(x) from {topic}"
    assert sql(query, "--latest", topic, "--sample", str(sample)) == (["BIGINT"], "")


def test_a_latest_value_after_the_sample_stays(topic_with: TopicWith) -> None:
    values = around(1, 2.5)
    topic = topic_with(*(Record(json.dumps({"x": x}), key=str(n)) for n, x in enumerate(values)))
    assert read(topic, latest=True, sample=2)["x"].to_pylist() == values
    assert sql(f"from {topic}", "--latest", topic, "--sample", "2") == (values, "")


def test_the_fields_of_deleted_keys_keep_their_columns(topic_with: TopicWith) -> None:
    deleted = Record('{"old": 1, "x": "n/a"}', key="a")
    topic = topic_with(deleted, Record('{"x": 1}', key="b"), Record(None, key="a"))
    table = read(topic, latest=True, sample=2)
    assert table.select([0, 1]).to_pylist() == [{"old": None, "x": 1}]
    assert table["old"].type == pa.int64()


@pytest.mark.parametrize("odd", ["9007199254740993", "0.1234567890123456789", "1e-400", "true"])
def test_the_quick_check_passes_only_exact_doubles(odd: str) -> None:
    kind = pa.struct({"x": pa.list_(pa.float64())})
    assert surely_fit(pa.array([b'{"x": [1, 2.5, null]}', None]), kind)
    assert not surely_fit(pa.array([b'{"x": [1, %s]}' % odd.encode()]), kind)


def test_a_value_after_until_widens_no_type(topic_with: TopicWith) -> None:
    values = enumerate([1, 2, "12B", 4, 5], NOON_MS)
    topic = topic_with(*(Record(json.dumps({"x": x}), timestamp_ms=ms) for ms, x in values))
    assert read(topic, sample=2, until=NOON_MS + 2)["x"].to_pylist() == [1, 2]


@pytest.fixture
def expiring(topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch) -> str:
    """A topic that loses its first record as soon as a scan has fetched all five in one chunk."""
    topic = topic_with(*(Record(json.dumps({"n": n}), key=str(n)) for n in (1, 2, 2.5, 4, 5)))
    chunks = Scanner.chunks

    def deleting(*arguments: Any, **options: Any) -> Iterator[Any]:
        for chunk in chunks(*arguments, **options):
            if len(chunk.batch) == 5:
                admin.delete_records(topic, before_offset=1)
            yield chunk

    monkeypatch.setattr(Scanner, "chunks", deleting)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.appends.reading.SAMPLE_DEFAULT", 2)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.FIRST_SAMPLE", 2)
    return topic


def test_read_survives_retention_during_the_check(expiring: str) -> None:
    with pytest.warns(RuntimeWarning, match="oldest records were deleted"):
        assert read(expiring, sample=2)["n"].to_pylist() == [2, 2.5, 4, 5]


@pytest.mark.parametrize("options", [[], ["--upsert"]], ids=str)
@pytest.mark.soak_except("delta-[]", "iceberg-['--upsert']")
def test_a_new_sink_survives_retention_during_the_check(
    options: list[str], lake: Lake, expiring: str
) -> None:
    assert "oldest records were deleted" in lake.notes(expiring, *options)
    assert sorted(map(float, lake.column())) == [2, 2.5, 4, 5]


@pytest.mark.long
def test_a_large_result_has_a_late_value(topic_with: TopicWith) -> None:
    values = [*range(70_000), "12B", *range(6000)]
    topic = topic_with(*objects("x", *values))
    assert sql(f"select x, repeat('a', 500) from {topic}") == (list(map(str, values)), "")


@pytest.mark.long
@pytest.mark.parametrize("command", [pytest.param("consume", marks=pytest.mark.soak), "sql"])
def test_an_export_starts_again(command: str, topic_with: TopicWith, tmp_path: Path) -> None:
    values = [*range(70_000), "12B", *range(6000)]
    topic = topic_with(*objects("x", *values))
    path = tmp_path / "a.parquet"
    source = topic if command == "consume" else f"from {topic}"
    _, notes = run_here(command, source, "--output", str(path), "--timeout", "60")
    assert pq.read_table(path)["x"].to_pylist() == list(map(str, values))
    assert "not fit" not in notes
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("values", [[10, "12.50"], ["Alien", 1776]], ids=["numbers", "text"])
def test_a_copy_has_the_same_values(values: list[Any], topic_with: TopicWith, admin: Admin) -> None:
    table = read(topic_with(*objects("x", *values)))
    assert table["x"].null_count == 0
    write(copy := topic_with(), table)
    assert [json.loads(record.value or b"")["x"] for record in admin.consume(copy)] == values
