"""`raftlog sql`, `consume --output`, and `produce` with a Parquet file."""

from __future__ import annotations

import _thread
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any

import duckdb
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import raftlog
from raftlog import Admin, ClientError, Record
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables import files
from raftlog.pipelines.tables import table as tables
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import count_of
from raftlog.pipelines.tables.sql import engine
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.seeds import seeds
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

TopicWith = Callable[..., str]
NOON_MS = int(datetime(2026, 1, 31, 12, tzinfo=UTC).timestamp() * 1000)
COUNT = 600


def run(*arguments: Any, status: int = 0) -> tuple[str, str]:
    return run_here(*map(str, arguments), "--timeout", "30", status=status)


def rows_of(query: str, *options: str) -> list[Any]:
    return [
        json.loads(line, parse_float=Decimal)
        for line in run("sql", query, "--json", *options)[0].splitlines()
    ]


@pytest.fixture(scope="module")
def events(cluster: Cluster, admin: Admin) -> pa.Table:
    """The topic `events` has three partitions.

    Its times grow, except for some that are far too early or a little too late.
    """
    rng = Random(0)
    cluster.create_topic("events", partitions=3, config={"retention.ms": -1})
    times_ms = [NOON_MS + n + rng.choice((0, 0, 0, -500, 20)) for n in range(COUNT)]
    admin.produce(
        "events",
        [
            Record(json.dumps({"n": n}), key=str(n % 7), partition=n % 3, timestamp_ms=ms)
            for n, ms in enumerate(times_ms)
        ],
    )
    return raftlog.read("events", timeout_s=30).read_all()


@pytest.fixture
def scanned(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The numbers of offsets in the chunks that queries have read."""
    counts = []
    chunks = tables.TopicTable.chunks

    def counted(*arguments: Any, **options: Any) -> Iterator[Any]:
        for chunk in chunks(*arguments, **options):
            counts.append(count_of(chunk.offsets))
            yield chunk

    monkeypatch.setattr(tables.TopicTable, "chunks", counted)
    return counts


def time_of(ms: float) -> str:
    return f"timestamptz '2026-01-31 12:00:00Z' + interval {int(ms * 1000)} microsecond"


def condition_of(rng: Random, depth: int = 0) -> str:
    if depth < 2 and rng.random() < 0.7:
        both = rng.choice((" and ", " and ", " or ")).join(
            condition_of(rng, depth + 1) for _ in range(2)
        )
        return f"{rng.choice(('', '', '', 'not'))} ({both})"
    column, value = rng.choice(
        [
            ("_timestamp", lambda: time_of(rng.randrange(2 * COUNT) / 2)),
            ("_offset", lambda: rng.randrange(-5, COUNT // 3 + 5)),
            ("_partition", lambda: rng.randrange(4)),
            ("n", lambda: rng.randrange(COUNT)),
        ]
    )
    tests = [f"{sign} {value()}" for sign in ("<", "<=", "=", ">=", ">", "<>")]
    tests += [f"in ({value()}, {value()})", f"between {value()} and {value()}", "is not null"]
    return f"{column} {rng.choice(tests)}"


@pytest.mark.parametrize("seed", seeds(50, short=1, long=1))
def test_a_shortened_scan_never_changes_a_result(seed: int, events: pa.Table) -> None:
    rng = Random(seed)
    database = duckdb.connect()
    database.from_arrow(events).create("events")
    parts = [
        f"select {index} i, count(*) c, sum(n) s from events where {condition_of(rng)}"
        for index in range(40)
    ]
    query = f"{' union all '.join(parts)} order by i"
    assert [tuple(row.values()) for row in rows_of(query)] == database.sql(query).fetchall()


@pytest.mark.parametrize(
    ("condition", "count_max"),
    [
        (f"_timestamp >= {time_of(COUNT - 30)}", 50),
        ("_timestamp > now() + interval 100 year", 0),
        ("_partition in (0, 2) and _offset between 10 and 19 and n > 0", 20),
        ("(_partition = 1 and _offset = 7) or (_partition = 2 and _offset > 197)", 3),
    ],
)
def test_conditions_shorten_the_scan(
    condition: str, count_max: int, events: pa.Table, scanned: list[int]
) -> None:
    rows_of(f"select sum(n) from events where {condition}")
    assert sum(scanned) <= count_max


def test_limit_shortens_the_scan(
    events: pa.Table, scanned: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.tables.scan.ROWS_MAX", 2)
    monkeypatch.setattr(engine, "OFFLINE", engine.OFFLINE | {"threads": 2})
    assert len(rows_of("select * from events limit 3")) == 3
    assert sum(scanned) < COUNT / 2


def test_conditions_on_each_type_mean_what_they_mean_in_duckdb(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    """DuckDB leaves most conditions to Arrow."""
    topic = topic_with()
    schema = tmp_path / "all.avsc"
    price = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    at = {"type": "long", "logicalType": "timestamp-millis"}
    kinds = {
        "f": "float",
        "d": "double",
        "s": "string",
        "b": "bytes",
        "p": price,
        "t": at,
        "l": {"type": "array", "items": "int"},
    }
    kinds["r"] = {"type": "record", "name": "R", "fields": [{"name": "x", "type": "int"}]}
    fields = [
        *({"name": name, "type": ["null", kind]} for name, kind in kinds.items()),
        {"name": "j", "type": ["null", "int", "string"]},
    ]
    schema.write_text(json.dumps({"type": "record", "name": "All", "fields": fields}))
    numbers = [0.5, float("nan"), None]
    texts = ["é", "Z", None]
    columns = {
        "f": numbers,
        "d": numbers,
        "s": texts,
        "b": [b"\xff", b"a", None],
        "p": [Decimal("0.10"), Decimal(-1), None],
        "j": texts,
    }
    columns |= {
        "t": pa.array([1, 2, None], pa.timestamp("ms", "UTC")),
        "l": [[1], [], None],
        "r": [{"x": 1}, {"x": 2}, None],
    }
    raftlog.write(topic, pa.table(columns), registry="local", schema=schema, timeout_s=30)
    database = duckdb.connect()
    database.from_arrow(raftlog.read(topic, timeout_s=30, types="j=json").read_all()).create(topic)
    conditions = [
        "f > 0.4",
        "d > 1",
        "d <> 0.5",
        "s > 'a'",
        "s like 'Z%'",
        "s not in ('Z', 'x')",
        "b > 'a'::blob",
        "p >= 0.095",
        "p in (0.1, 7)",
    ]
    conditions += [
        "t >= '1970-01-01 00:00:00.0015Z'",
        "l = [1]",
        "r.x = 2",
        "r.x is null",
        "j is null",
        "j = '\"Z\"'",
        "j ->> '$' = 'Z'",
    ]
    conditions += [
        "_error is null",
        "not _tombstone",
        "_timestamp is null",
        "_timestamp < 'infinity'",
        "len(_headers) = 0",
    ]
    query = (
        " union all ".join(
            f"select {index} i, _offset from {topic} where {each}"
            for index, each in enumerate(conditions)
        )
        + " order by all"
    )
    assert [tuple(row.values()) for row in rows_of(query, "--types", "j=json")] == database.sql(
        query
    ).fetchall()


def test_a_query_can_be_left_while_it_runs(
    cluster: Cluster, events: pa.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.tables.scan.ROWS_MAX", 2)
    monkeypatch.setattr(engine, "RESULT_ROWS", 1)
    with (
        TableClient(cluster.bootstrap_servers, timeout_s=30) as client,
        engine.query(client, "from events, range(2000)", warn=Events().warn) as rows,
    ):
        assert len(next(rows)) == 1


def test_topics_are_joined_with_themselves_and_with_files(
    events: pa.Table, topic_with: TopicWith, tmp_path: Path
) -> None:
    assert rows_of("select count(*) c from events a join Events b on a.n = b.n + 1") == [
        {"c": COUNT - 1}
    ]
    topic_with('{"n": 5, "city": "Oslo"}', name="shop.cities")
    (file := tmp_path / "lands.csv").write_text("city,land\nOslo,Norway\n")
    query = (
        'select land, events._key from events join "shop.cities" using (n) '
        f"join '{file}' using (city)"
    )
    assert rows_of(query) == [{"land": "Norway", "_key": "5"}]
    assert "needs double quotes" in run("sql", "from shop.cities", status=2)[1]


def test_the_condition_applies_to_the_latest_records(events: pa.Table) -> None:
    assert rows_of(
        "select count(*) c, count(*) filter (_offset < 100) old from events", "--latest", "events"
    ) == [{"c": 7, "old": 0}]
    assert rows_of("select n from events where _offset < 100", "--latest", "events") == []


def test_the_forms_of_output(cluster: Cluster) -> None:
    query = (
        """select sum(9007199254740993) n, 1.10 d, 'a,"b"' t, '' e, null z, """
        """[{'x': 1}] l, '{"a": 1}'::json j,\n"""
        """        timestamptz '2026-01-31 13:00:00.5+01' "at", 2 n"""
    )
    assert run("sql", query, "--format", "json")[0] == (
        '{"n": 9007199254740993, "d": 1.10, "t": "a,\\"b\\"", "e": "", "z": null, "l": [{"x": '
        '1}], "j": {"a": 1}, '
        '"at": "2026-01-31T12:00:00.500Z", "n_": 2}\n'
    )
    assert run("sql", query, "--format", "csv")[0].splitlines() == [
        '"n","d","t","e","z","l","j","at","n_"',
        (
            '"9007199254740993","1.10","a,""b""","",,"[{""x"": 1}]","{""a"": '
            '1}","2026-01-31T12:00:00.500Z",2'
        ),
    ]
    assert rows_of("select [time '24:00:00', time '01:02:03.5'] t") == [
        {"t": ["24:00:00", "01:02:03.500"]}
    ]
    assert run("sql", "select 1.10 price, null note")[0] == "PRICE  NOTE\n 1.10  -\n"


def test_nested_json_stays_json(topic_with: TopicWith, tmp_path: Path) -> None:
    values = [1, "1", {"a": True}, None]
    topic = topic_with(*(json.dumps({"o": {"m": value}}) for value in values))
    query = (
        f"select o, [o] l, map {{'k': o.m}} m, [o.m]::json[1] a, (o.m, 2) t, {{'JSON': "
        f"'1'}} s from {topic}"
    )
    for row, value in zip(rows_of(query), values, strict=True):
        assert list(row.pop("t").values()) == [value, 2]
        assert row == {
            "o": {"m": value},
            "l": [{"m": value}],
            "m": {"k": value},
            "a": [value],
            "s": {"JSON": "1"},
        }
    assert (
        run("sql", f"select o from {topic}", "--format", "csv")[0].splitlines()[1] == '"{""m"": 1}"'
    )
    run("sql", query, "--output", tmp_path / "o.parquet")
    assert pq.read_schema(tmp_path / "o.parquet").field("o").type == pa.struct({"m": pa.json_()})


def test_a_long_value_pads_no_other_row_and_ends_its_page(cluster: Cluster) -> None:
    assert run("sql", "from (values (repeat('x', 1000), 1), ('y', 2)) t(s, n)")[0].splitlines() == [
        "S  N",
        "x" * 1000 + "  1",
        "y  2",
    ]
    assert [
        len(line)
        for line in run("sql", "select repeat('x', 5000000) s from range(2)")[0].splitlines()
    ] == [1, 5_000_000] * 2


def test_lists_of_empty_objects_make_small_batches_or_do_not_fit(topic_with: TopicWith) -> None:
    lists = [[{f"k{index}": 1 for index in range(199)}], [{}] * 11_000, *[[{}] * 1000] * 60]
    with pytest.warns(RuntimeWarning, match="1 record does not fit.*offset 1: .* cells"):
        batches = list(
            raftlog.read(
                topic_with(*(json.dumps({"o": {"l": each}}) for each in lists)), timeout_s=30
            )
        )
    counts = [len(batch["o"].field("l").flatten()) for batch in batches]
    assert sum(counts) == 60_001
    assert max(counts) < 45_000


def test_a_confined_query_sees_no_secret_in_the_settings(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "made-up"))
    for name in ("HTTP_PROXY", "http_proxy"):
        monkeypatch.setenv(name, f"http://me:made-up@{cluster.bootstrap_servers}")
    text = "select name, setting, current_setting('http_proxy') from pg_catalog.pg_settings"
    with (
        TableClient(cluster.bootstrap_servers, timeout_s=30) as client,
        engine.query(client, text, warn=print, confined_bytes=2**28) as rows,
    ):
        settings = rows.read_all().to_pylist()
    assert settings
    assert [each for each in settings if "made-up" in str(each)] == []


def test_an_interrupt_between_two_batches_stays_an_interrupt(
    cluster: Cluster, events: pa.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_scans: engine.Scans) -> None:
        if sys._getframe(1).f_code.co_name == "pull":
            raise KeyboardInterrupt

    monkeypatch.setattr(engine.Scans, "polling", interrupt)
    assert run("sql", "select sum(n) from events", status=130) == ("", "")


def test_a_signal_ends_a_query_that_only_computes(cluster: Cluster, topic_with: TopicWith) -> None:
    text = (
        f"select count(*) from {topic_with('{}')}, "
        "range(10000000000000) where hash(range) = _offset"
    )
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with (
            TableClient(cluster.bootstrap_servers, timeout_s=30) as client,
            pytest.raises(KeyboardInterrupt),
            engine.query(
                client, text, warn=print, progress=lambda _: _thread.interrupt_main()
            ) as rows,
        ):
            rows.read_all()
    finally:
        signal.signal(signal.SIGINT, before)


def test_a_closed_terminal_leaves_no_file(cluster: Cluster, tmp_path: Path) -> None:
    if sys.platform == "win32":
        pytest.skip("Windows has no SIGHUP")
    program = (
        "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL); "
        "from raftlog_cli.main import main; main()"
    )
    query = "from range(10000000000000) where range < 3000000 or hash(range) = 1"
    with subprocess.Popen(
        [sys.executable, "-c", program, "sql", query, "--output", tmp_path / "a.parquet"]
    ) as process:
        try:
            eventually(lambda: list(tmp_path.iterdir()), "the unfinished file")
            process.send_signal(signal.SIGHUP)
            assert process.wait(WAIT_S) == 130
            assert list(tmp_path.iterdir()) == []
        finally:
            process.kill()


@pytest.mark.parametrize(("zone", "is_warned"), [("JST-9", True), ("UTC", False)])
def test_a_time_zone_that_duckdb_does_not_know_gets_a_warning(
    zone: str, is_warned: bool, cluster: Cluster
) -> None:
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "-b",
        cluster.bootstrap_servers,
        "sql",
        "select 1",
    ]
    done = subprocess.run(
        command, env=os.environ | {"TZ": zone}, capture_output=True, text=True, check=True
    )
    assert ("does not know the local zone" in done.stderr) is is_warned


def test_the_command_does_not_load_pandas(cluster: Cluster, events: pa.Table) -> None:
    command = [
        sys.executable,
        "-X",
        "importtime",
        "-m",
        "raftlog_cli",
        "-b",
        cluster.bootstrap_servers,
        "sql",
        "from events limit 1",
    ]
    imports = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "pyarrow.dataset" in imports
    assert "pandas.core" not in imports


def test_names_of_topics_get_advice_and_ignore_case(
    events: pa.Table, topic_with: TopicWith
) -> None:
    assert (
        "needs double quotes"
        in run("sql", f"select * from {topic_with(name='my-orders')}", status=2)[1]
    )
    assert rows_of("select count(*) c from Events", "--latest", "Events") == [{"c": 7}]


def test_records_that_do_not_fit_are_counted_even_if_the_condition_hides_them(
    topic_with: TopicWith,
) -> None:
    topic = topic_with('{"a": 1}', '{"a": "12B"}', '{"a": 1}')
    out, err = run("sql", f"select sum(a) s from {topic} where a > 0", "--types=a=long", "--json")
    assert out == '{"s": 2}\n'
    assert f"{topic}: 1 record does not fit" in err


@pytest.mark.parametrize(
    ("arguments", "status", "reason"),
    [
        (["selec 1"], 2, "syntax error"),
        (["from nothing"], 2, "topic nothing does not exist, or you may not see it"),
        (["select nothing from events"], 2, "nothing"),
        (["select 1; select 2"], 2, "must be one SELECT"),
        (["install httpfs"], 2, "must be one SELECT"),
        (["show databases"], 2, "only SHOW TABLES"),
        (["select [5::bignum]"], 2, "cast it to varchar"),
        ([f"select {'abs(' * 900}1{')' * 900}"], 2, "nested too deeply"),
        ([""], 2, "must be one SELECT"),
        (["from sqlite_scan('a', 'b')"], 2, "loads no extensions"),
        (["select error('stop') from events"], 1, "stop"),
        (["select 1", "--latest", "events"], 2, "reads no such topic"),
        (["select 1", "--output", "x.txt"], 2, "must end in .parquet or .csv"),
    ],
)
def test_a_wrong_query_gets_one_line(
    arguments: list[str], status: int, reason: str, events: pa.Table
) -> None:
    (line,) = run("sql", *arguments, status=status)[1].splitlines()
    assert reason in line
    assert "unexpected" not in line


def test_a_query_fails_with_the_error_of_its_reader(
    cluster: Cluster, events: pa.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    def chunks(*_: Any, **__: Any) -> Iterator[Any]:
        yield from ()
        raise raftlog.Unreachable("gone")

    monkeypatch.setattr(tables.TopicTable, "chunks", chunks)
    with (
        TableClient(cluster.bootstrap_servers, timeout_s=30) as client,
        pytest.raises(raftlog.Unreachable, match=r"^gone$"),
        engine.query(client, "select count(*) from events", warn=Events().warn) as rows,
    ):
        rows.read_all()


def test_a_topic_goes_to_a_file_and_back(
    events: pa.Table, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    parquet = tmp_path / "events.parquet"
    csv = tmp_path / "events.csv"
    copy = topic_with()
    assert run("consume", "events", "--output", parquet)[1] == f"wrote {COUNT} rows to {parquet}\n"
    assert pq.read_table(parquet).sort_by("n").equals(events.sort_by("n"))
    assert json.loads(run("consume", "events", "--output", csv, "-p", 1, "--json")[0]) == {
        "file": str(csv),
        "rows": COUNT // 3,
    }
    assert (
        polars.read_csv(csv)["n"].to_list()
        == pandas.read_csv(csv)["n"].tolist()
        == list(range(1, COUNT, 3))
    )
    run("produce", copy, "--file", parquet)
    old, new = (
        sorted((each.value, each.key, each.timestamp_ms) for each in admin.consume(topic))
        for topic in ("events", copy)
    )
    assert old == new
    for command in (["consume", "events"], ["sql", "select 1"]):
        assert "exists already" in run(*command, "--output", parquet, status=1)[1]
    assert (
        "--output takes one topic"
        in run("consume", "events", "--output", tmp_path / "new.csv", "--follow", status=2)[1]
    )
    assert sorted(tmp_path.iterdir()) == [csv, parquet]


def test_produce_encodes_parquet_with_a_schema(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with()
    file = tmp_path / "orders.parquet"
    schema = tmp_path / "order.avsc"
    price = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    schema.write_text(
        json.dumps(
            {
                "type": "record",
                "name": "O",
                "fields": [{"name": "n", "type": "int"}, {"name": "price", "type": price}],
            }
        )
    )
    run("sql", "from (values (3, 0.10), (7, 19.99), (1, 0.001)) t(n, price)", "--output", file)
    run(
        "produce",
        topic,
        "-f",
        file,
        "--key-field",
        "n",
        "--registry",
        "local",
        "--schema",
        schema,
        "--rejects",
        tmp_path / "bad",
        status=1,
    )
    assert (tmp_path / "bad").read_text() == '{"n": 1, "price": 0.001}\n'
    assert rows_of(f"select sum(n * price) total, max(_key) k from {topic}") == [
        {"total": Decimal("140.23"), "k": "7"}
    ]
    assert "excludes --csv" in run("produce", topic, "--file", file, "--csv", status=2)[1]
    file.write_bytes(file.read_bytes()[:-20])
    assert "can't be read as Parquet" in run("produce", topic, "--file", file, status=1)[1]


@pytest.mark.parametrize("name", ["t.parquet", "t.csv"])
def test_a_file_is_whole_or_absent_and_replaces_no_other(name: str, tmp_path: Path) -> None:
    path = tmp_path / name
    batch = pa.record_batch({"n": [1]})

    def batches(then: Callable[[], object]) -> Iterator[pa.RecordBatch]:
        yield batch
        assert not path.exists()
        then()

    with pytest.raises(ZeroDivisionError):
        files.save(path, batch.schema, batches(lambda: 1 / 0))
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ClientError, match="exists already"):
        files.save(path, batch.schema, batches(lambda: path.write_text("other")))
    assert [each.read_text() for each in tmp_path.iterdir()] == ["other"]
