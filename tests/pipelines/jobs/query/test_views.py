"""Tables as sources and as lookups. postgres/test_views.py has the captured ones."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raftlog import Record
from raftlog.clients.connection.errors import Unreachable
from raftlog.clients.records.captured.values import PLACEHOLDER
from raftlog.clients.records.librdkafka_producer.partitioners import SPLIT_KEY_ADVICE
from raftlog.pipelines.jobs.query import steps, target, view_rows
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.runtime.work import PossibleLoss, Stopped, WorkReport
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import BY_PAGE, Pipeline, at
from tests.pipelines.jobs.split_keys import repair_split_keys
from tests.waiting import eventually

TOTALS = "select who, sum(n) n from {topic} group by who"


def row(key: object, **fields: Any) -> Record:
    """Without fields, it is a tombstone."""
    return Record(fields or None, key=str(key))


def table_of(pipeline: Pipeline) -> set[tuple[Any, ...]]:
    latest = {each.key() or object(): each.value() for each in pipeline.read()}
    return {tuple(json.loads(value).values()) for value in latest.values() if value}


class Running:
    def __init__(self, pipeline: Pipeline) -> None:
        self.pipeline = pipeline
        self.reports = [WorkReport()]
        self.future: Any = None

    def wait_for(self, condition: Any) -> None:
        eventually(lambda: self.future.done() or condition(), "the query", ignoring=KeyError)
        assert not self.future.done(), self.future.result()

    def expect(self, *rows: tuple[Any, ...]) -> None:
        self.wait_for(lambda: self.reports[-1].lag_s and table_of(self.pipeline) == set(rows))

    def expect_problem(self, text: str) -> None:
        self.wait_for(lambda: text in str(self.reports[-1].differences))


@contextmanager
def running(pipeline: Pipeline, query: str, **options: Any) -> Iterator[Running]:
    stop = threading.Event()
    run = Running(pipeline)
    with ThreadPoolExecutor() as pool:
        run.future = pool.submit(pipeline.follow, query, stop.is_set, run.reports.append, **options)
        try:
            yield run
        finally:
            stop.set()


@pytest.fixture
def names(pipeline: Pipeline) -> Pipeline:
    table = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_names")
    table.create(1, **{"cleanup.policy": "compact"}).send(row("a", who="a", name="Ann"))
    return table


@pytest.mark.parametrize("option", ["latest", "latest_rows"])
def test_a_view_follows_updates_deletes_and_types(pipeline: Pipeline, option: str) -> None:
    with running(pipeline, TOTALS, key=("who",), **{option: (pipeline.source,)}) as view:
        view.wait_for(lambda: "no records" in str(pipeline.warnings))
        pipeline.send(row(1, who="a", n=1, x=1), row(2, who="a", n=2), row(3, who=None, n=4))
        view.expect(("a", 3), (None, 4))
        pipeline.send(row(1, who="b", n=1.5, x={"unused": 1}), row(3))
        view.expect(("a", 2), ("b", 1.5))
        pipeline.send(row(4, who="a", n="many"), row(5, who="a", n=1))
        view.wait_for(lambda: '"many" in n' in str(pipeline.warnings))
        pipeline.send(row(4, who="a", n="7"))
        view.expect(("a", 10), ("b", 1.5))
        pipeline.send(*map(row, range(6)))
        view.expect()


def test_a_start_writes_only_the_difference(pipeline: Pipeline) -> None:
    pipeline.send(row(1, n=1), row(2, n=2), row(3, n=3))
    command = "select * from {topic} where n > 0", "--latest", pipeline.source
    pipeline.run(*command)
    pipeline.send(row(1, n=0))
    pipeline.run(*command)
    assert table_of(pipeline) == {(2,), (3,)}
    assert sorted(each.key() for each in pipeline.read()) == [b"1", b"1", b"2", b"3"]


def test_a_key_that_repeats_later_is_named_and_can_be_changed(pipeline: Pipeline) -> None:
    command = "select who, n from {topic}", "--latest", pipeline.source.upper(), "--key"
    pipeline.send(row(1, who="a", n=1))
    pipeline.run(*command, "who")
    pipeline.send(row(2, who="a", n=2))
    printed = pipeline.run(*command, "who", status=1)
    assert "the same key 'a'" in printed
    assert "--accept-change" in printed
    assert "all its rows again" in pipeline.run(*command, "n", "--accept-change")
    assert table_of(pipeline) == {("a", 1), ("a", 2)}


def test_a_start_finds_the_fields_of_replaced_and_deleted_rows(pipeline: Pipeline) -> None:
    command = "select count(*) n, count(hold) held from {topic}", "--latest", pipeline.source
    for record, counts in ((row(1, hold=True), (1, 1)), (row(1, n=1), (1, 0)), (row(1), (0, 0))):
        pipeline.send(record)
        pipeline.run(*command)
        assert table_of(pipeline) == {counts}


@pytest.mark.parametrize("option", ["--latest", "--latest-rows"])
def test_a_key_in_two_partitions_counts_once(pipeline: Pipeline, option: str) -> None:
    def send(key: str, n: int | None, partition: int, time_ms: int) -> None:
        pipeline.send(Record(n and {"n": n}, key=key, partition=partition, timestamp_ms=time_ms))

    total = "select sum(n) n from {topic}"
    send("a b", 1, partition=1, time_ms=1)
    send("c", 10, partition=1, time_ms=1)
    with running(pipeline, total, **{option[2:].replace("-", "_"): (pipeline.source,)}) as view:
        view.expect((11,))
        send("a b", 2, partition=0, time_ms=3)
        view.expect((12,))
        send("a b", 4, partition=2, time_ms=2)
        send("c", None, partition=0, time_ms=2)
        view.expect((2,))
    assert "is in more than one partition" in pipeline.run(total, option, pipeline.source)
    assert table_of(pipeline) == {(2,)}
    pipeline.run(f"{total} where _partition >= 0", option, pipeline.source, "--accept-change")
    assert table_of(pipeline) == {(17,)}


def test_a_view_keeps_its_rows_through_the_repair_of_the_manual(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", pipeline.servers)
    command = "select _key, n from {topic}", "--latest", pipeline.source
    pipeline.send(*(Record({"n": 1}, key=key, partition=0, timestamp_ms=1) for key in "abc"))
    pipeline.run(*command)
    _, warning = run_here("topics", "add-partitions", pipeline.source, "--to", "4", "--yes")
    assert f"is read by key by job {pipeline.target}" in " ".join(warning.split())

    pipeline.send(Record({"n": 2}, key="a", partition=3), Record(None, key="b", partition=3))
    assert SPLIT_KEY_ADVICE in pipeline.run(*command)
    repair_split_keys(pipeline.source)
    pipeline.run(*command)
    assert table_of(pipeline) == {(1,), (2,)}
    query = f"select n from {pipeline.source} where _partition >= 0 order by n"
    printed, _ = run_here("sql", query, "--latest", pipeline.source, "--json")
    assert [json.loads(line)["n"] for line in printed.splitlines()] == [1, 2]


@pytest.mark.parametrize("is_split", [False, True])
def test_producers_with_event_times_continue_after_the_repair(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, is_split: bool
) -> None:
    def send(n: int, *, time_ms: int) -> None:
        records = [Record({"n": n}, key=f"k{key}", timestamp_ms=time_ms) for key in range(20)]
        pipeline.admin.produce(pipeline.source, records)

    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", pipeline.servers)
    send(1, time_ms=1000)
    pipeline.admin.add_partitions(pipeline.source, total=5, force=True)
    if is_split:
        send(2, time_ms=3000)
    repair_split_keys(pipeline.source)
    send(3, time_ms=500)  # These are late events.

    query = "select count(*) as keys, min(n) as n from {topic}"
    pipeline.run(query, "--latest", pipeline.source)
    assert table_of(pipeline) == {(20, 3)}
    # With `_partition`, a query looks at each partition alone, like a sink.
    query += " where _partition >= 0"
    words = query.format(topic=pipeline.source), "--latest", pipeline.source, "--json"
    assert json.loads(run_here("sql", *words)[0]) == {"keys": 20, "n": 3}


def test_the_repair_refuses_what_it_would_damage(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_time_type(kind: str) -> None:
        configs = {"message.timestamp.type": kind}
        pipeline.admin.alter_configs("topic", pipeline.source, configs=configs)

    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", pipeline.servers)
    pipeline.send(row("a", n=1))
    set_time_type("LogAppendTime")
    with pytest.raises(SystemExit, match=r"message\.timestamp\.type=CreateTime"):
        repair_split_keys(pipeline.source)
    set_time_type("CreateTime")
    repair_split_keys(pipeline.source)
    pipeline.run("select n from {topic}", "--latest", pipeline.source)
    assert table_of(pipeline) == {(1,)}

    pipeline.send(row("b", n=PLACEHOLDER))
    with pytest.raises(SystemExit, match="no whole row"):
        repair_split_keys(pipeline.source)


def test_the_advice_for_moved_keys_works(names: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", names.servers)
    connection = "-b", names.servers
    names.send(row("b", name="Bo"))
    add = "topics", "add-partitions", names.source, "--to", "2", *connection
    _, warning = run_here(*add, status=2)
    run_here(*add, "--yes")
    assert SPLIT_KEY_ADVICE in " ".join(warning.split())
    moved = Record({"name": "Anna"}, key="a", partition=1)
    names.send(moved, Record(None, key="b", partition=1))
    command = "select _key, name from {topic}", "--latest", names.source
    assert SPLIT_KEY_ADVICE in names.run(*command)

    repair_split_keys(names.source)
    assert SPLIT_KEY_ADVICE not in names.run(*command)
    assert table_of(names) == {("Anna",)}
    # With `_partition`, a query looks at each partition alone, like compaction.
    query = f"select name from {names.source} where _partition >= 0"
    printed, _ = run_here("sql", query, "--latest", names.source, "--json", *connection)
    assert json.loads(printed) == {"name": "Anna"}


@pytest.mark.parametrize("policy", ["compact", "delete"])
def test_a_filter_moves_no_key_of_a_compacted_target(pipeline: Pipeline, policy: str) -> None:
    pipeline.admin.create_topic(pipeline.target, partitions=2, configs={"cleanup.policy": policy})
    pipeline.send(*(row(key, n=1) for key in range(8)))
    pipeline.run("select * from {topic}")
    pipeline.admin.add_partitions(pipeline.target, total=5)
    for fields in ({"n": 2}, {}):
        pipeline.send(*(row(key, **fields) for key in range(8)))
        pipeline.run("select * from {topic}")
    places = {(each.key(), each.partition()) for each in pipeline.read()}
    assert (len(places) == 8) == (policy == "compact")
    assert not table_of(pipeline) or policy == "delete"


def test_an_idle_view_computes_nothing(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    pipeline.send(row(1, n=1))
    with running(pipeline, "select count(*) n from {topic}", latest=(pipeline.source,)) as view:
        view.expect((1,))
        pipeline.admin.delete_records(pipeline.source, before_offset="latest")
        view.expect((0,))
        monkeypatch.delattr(Query, "run")
        count = len(view.reports)
        view.wait_for(lambda: len(view.reports) > count + 1)


def test_a_view_adds_up_the_windows_of_another_query(pipeline: Pipeline) -> None:
    totals = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    query = "select month(window_start) m, sum(n) n from {topic} group by m"
    for count in (2, 4):
        pipeline.send(at(0, page="/"), at(1, page="/"))
        pipeline.run("select page, count(*) n from {topic} group by page", *BY_PAGE)
        totals.run(query, "--latest", totals.source, "--key", "m")
        assert table_of(totals) == {(1, count)}


@pytest.mark.parametrize("is_view", [True, False])
def test_a_column_that_the_earlier_query_renames_stops_the_next(
    pipeline: Pipeline, is_view: bool
) -> None:
    totals = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    options = ("--latest", totals.source) if is_view else ("--window", "1h")
    pipeline.send(at(0, n=1), at(0, n=2))
    pipeline.run("select nullif(n, 1) n from {topic}")
    total = "select sum(coalesce(n, 0)) n from {topic}"
    totals.run(total, *options)
    pipeline.send(at(1, 1, n=3))
    pipeline.run("select n clicks from {topic}", "--accept-change")
    printed = totals.run(total, *options, status=2 if is_view else 1)
    assert "coalesce(NEW, " in printed
    totals.run("select sum(coalesce(clicks, n)) n from {topic}", *options, "--accept-change")
    assert [each[-1] for each in table_of(totals)] == [5]


@pytest.mark.parametrize("types", [{}, {"raftlog.types": "n=long,tip=long"}])
def test_an_optional_field_is_no_dropped_column(pipeline: Pipeline, types: dict[str, str]) -> None:
    """A filter of text writes such records, and so does a program that forwards headers."""
    for step, value in (("1", {"n": 1, "tip": 2}), ("2", {"n": 3})):
        pipeline.send(Record(value, headers={"raftlog.step": step, **types}))
        pipeline.run("select n, tip from {topic}")
    assert table_of(pipeline) == {(1, 2), (3, None)}


def test_a_view_declares_no_type_for_a_field_without_values(pipeline: Pipeline) -> None:
    pipeline.send(row(1, n=1, discount=None))
    pipeline.run("select * from {topic}", "--latest", pipeline.source)
    assert b"discount" not in dict(pipeline.read()[0].headers())["raftlog.types"]


def test_the_star_of_a_join_writes_no_offsets_as_fields(
    pipeline: Pipeline, names: Pipeline
) -> None:
    pipeline.send(row(1, who="a"))
    query = f"select * from {{topic}} join {names.source} using (who)"
    pipeline.run(query, "--latest", pipeline.source, "--latest", names.source)
    (record,) = pipeline.read()
    assert record.key() == b"1"
    assert json.loads(record.value()) == {"who": "a", "name": "Ann"}


@pytest.mark.parametrize(
    "query",
    [
        pytest.param("select * from {topic} s join {names} n on {match}", marks=pytest.mark.soak),
        pytest.param("select * from {names} n join {topic} s on {match}", marks=pytest.mark.soak),
        pytest.param(
            "select n.*, buyer, s._key from {names} n join {topic} s on {match}",
            marks=pytest.mark.soak,
        ),
        "select * from (select * from {topic} s join {names} n on {match})",
        "from (select _key, _timestamp, who, name from {names}) n join {topic} s on {match}",
        "with n as (from {names}), j as (from n join {topic} s on {match}) from j",
        "select *, s._timestamp as _timestamp from {topic} s join {names} n on {match}",
    ],
)
def test_a_star_writes_the_key_and_time_of_the_stream(
    pipeline: Pipeline, names: Pipeline, query: str
) -> None:
    pipeline.send(Record({"buyer": "a"}, key="1", timestamp_ms=5))
    match = "buyer = n._key and s._timestamp < n._timestamp"
    text = query.format(topic=pipeline.source, names=names.source, match=match)
    pipeline.run(text, "--latest", names.source)
    assert pipeline.rows() == [{"buyer": "a", "who": "a", "name": "Ann"}]
    assert [(each.key(), each.timestamp()[1]) for each in pipeline.read()] == [(b"1", 5)]


@pytest.mark.parametrize("is_view", [True, False])
@pytest.mark.parametrize("match", ["using (_key)", "on buyer = n._key"])
@pytest.mark.soak_except("using (_key)-True", "on buyer = n._key-False")
def test_a_join_in_a_subquery_writes_one_key(
    pipeline: Pipeline, names: Pipeline, match: str, is_view: bool
) -> None:
    pipeline.send(row("a", buyer="a"))
    options = ("--latest", pipeline.source) if is_view else ()
    query = f"from (from {names.source} n join {{topic}} {match})"
    pipeline.run(query, "--latest", names.source, *options)
    assert pipeline.rows() == [{"buyer": "a", "who": "a", "name": "Ann"}]
    assert pipeline.read()[0].key() == b"a"


def test_a_delete_does_not_hide_a_renamed_column(names: Pipeline) -> None:
    counts = Pipeline(names.servers, names.admin, names.target)
    for column, record in (
        ("name", row("b", name="Bo")),
        ("name x", row("c")),
        ("name x", row("b")),
    ):
        names.send(record)
        names.run(
            f"select _key, {column} from {{topic}}", "--latest", names.source, "--accept-change"
        )
    assert "lack name" in counts.run(
        "select count(name) n from {topic}", "--latest", counts.source, status=2
    )


def test_a_join_fails_only_as_long_as_its_cause(pipeline: Pipeline, names: Pipeline) -> None:
    pipeline.send(row(1, who="a", n="1"))
    query = f"select name, n::int n from {{topic}} join {names.source} using (who)"
    with running(pipeline, query, key=("name",), latest=(pipeline.source, names.source)) as view:
        view.expect(("Ann", 1))
        names.send(row("a", who="a", name="Anna"))
        view.expect(("Anna", 1))
        pipeline.send(row(1, who="a", n="one"))
        view.expect_problem("keeps its last rows")
        pipeline.send(row(1, who="a", n="2"))
        view.expect(("Anna", 2))
        view.wait_for(lambda: not view.reports[-1].differences)


@pytest.mark.parametrize("is_view", [True, False])
@pytest.mark.parametrize(
    ("column", "why"), [("n::tinyint", "Conversion Error"), ("m", "is not of type")]
)
def test_only_the_log_quotes_a_bad_record(
    pipeline: Pipeline, is_view: bool, column: str, why: str
) -> None:
    pipeline.send(row(1, n=987654, m="x987654" if column == "m" else 1))
    latest = (pipeline.source,) if is_view else ()
    query = f"select {column} v from {{topic}}"
    with running(pipeline, query, latest=latest, types=("m=long",)) as run:
        run.expect_problem(why)
    assert "987654" not in str([each.differences for each in run.reports])
    assert "987654" in str(pipeline.warnings)


def test_only_the_log_quotes_the_values_that_stop_a_query(pipeline: Pipeline) -> None:
    pipeline.send(at(0, n=32100), at(0, n=32100))
    for column, value in (("n", "32100"), ("sum(n)::smallint n", "64200")):
        query = f"select {column} from {{topic}}"
        with pytest.raises(PossibleLoss) as stop:
            pipeline.follow(query, lambda: False, window_ms=1000, key=("n",), until_end=True)
        assert value not in str(stop.value)
        assert value in pipeline.warnings[-1]


def test_a_record_sees_the_lookup_of_its_step(pipeline: Pipeline, names: Pipeline) -> None:
    pipeline.send(at(0, id=1, who="a"))
    query = f"select id, name from {{topic}} left join {names.source} using (who)"
    with running(pipeline, query, latest=(names.source,)) as stream:
        stream.expect((1, "Ann"))
        names.send(row("a", who="a", name="Anna"))
        pipeline.send(at(0, id=2, who="a"), at(0, id=3, who="b"))
        stream.expect((1, "Ann"), (2, "Anna"), (3, None))
    assert {each.timestamp()[1] for each in pipeline.read()} == {at(0).timestamp_ms}


def test_a_row_never_gets_the_time_of_its_lookup(pipeline: Pipeline, names: Pipeline) -> None:
    pipeline.send(at(0, who="a"))
    options = "--latest", names.source, "--accept-change"
    pipeline.run(f"select * from {names.source} join {{topic}} using (who)", *options)
    assert pipeline.rows() == [{"who": "a", "name": "Ann"}]
    assert pipeline.read()[0].timestamp()[1] == at(0).timestamp_ms
    for column in ("name", "_timestamp since"):
        query = f"select {column} from (select who from {{topic}}) join {names.source} using (who)"
        assert "lose the time of their records" in pipeline.run(query, *options, status=2)


def test_a_named_key_of_a_view_wins_over_the_star(names: Pipeline) -> None:
    names.run("select *, name as _key from {topic}", "--latest", names.source)
    assert [each.key() for each in names.read()] == [b"Ann"]


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        pytest.param(["", "a"], "ab", id="half written"),
        pytest.param(["ac", "ad"], "ad", id="written each second"),
        pytest.param(["a", "ac", "acd"], "ac", id="renamed"),
        pytest.param(["ac", "d", "da"], "ab", id="written while it is read"),
    ],
)
def test_a_busy_file_is_read_only_when_it_is_whole(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    versions: list[str],
    expected: str,
    request: pytest.FixtureRequest,
) -> None:
    file = tmp_path / "names.csv"
    written = tmp_path / "new" if request.node.callspec.id == "renamed" else file
    coming = ["ab", *versions]

    def write_next(*_: object) -> None:
        if coming:
            written.write_bytes("\n".join(["who", *coming.pop(0), ""]).encode())
            written.replace(file)

    monkeypatch.setattr("raftlog.pipelines.jobs.query.query.pause", write_next)
    write_next()
    records = pa.table({"who": list("abcd"), "_offset": range(4)})
    options = Options(text=f"select who from clicks join '{file}' using (who)", target=None)
    with closing(Query(options, ["clicks"], warn=print)) as query:
        query.bind(records.schema)
        write_next()
        query.refresh_files()
        assert query.run(records).rows["who"].to_pylist() == list(expected)
        assert bool(query.file_problem) == (expected == "ab")


def test_a_new_view_explains_its_wait_for_an_empty_table(
    pipeline: Pipeline, names: Pipeline
) -> None:
    empty = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_empty")
    empty.create(1, **{"cleanup.policy": "compact"})
    query = f"select name, sum(n) n from {{topic}} join {names.source} using (who) group by name"
    with running(empty, query, latest=(empty.source, names.source)) as view:
        view.wait_for(
            lambda: (
                names.source in view.reports[-1].busy_sources and view.reports[-1].lag_records == 0
            )
        )
        assert view.reports[-1].notes == (f"it waits for the first record of {empty.source}",)
        empty.send(row(1, who="a", n=2))
        view.expect(("Ann", 2))
        view.wait_for(lambda: not view.reports[-1].busy_sources)


def test_a_changed_file_is_read_again(pipeline: Pipeline, tmp_path: Path) -> None:
    file = tmp_path / "names.csv"
    file.write_bytes(b"who,name\na,Ann\n")
    pipeline.send(at(0, id=1, who="a"))
    query = f"select id, name from {{topic}} join '{file}' using (who) where _headers['x'] is null"
    with running(pipeline, query) as stream:
        stream.expect((1, "Ann"))
        file.write_bytes(b"who,other\na,b\n")
        stream.expect_problem("a file has changed")
        stream.expect_problem("names.csv, which is then read again")
        assert "--types" not in str(stream.reports[-1].differences)
        pipeline.send(at(0, id=2, who="a"))
        stream.expect((1, "Ann"), (2, "Ann"))
        file.write_bytes(b"who,name\na,Anna\n")
        pipeline.send(at(0, id=3, who="a"))
        stream.expect((1, "Ann"), (2, "Ann"), (3, "Anna"))


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ((), "with --key"),
        (("--memory", "10"), "Flink"),
        (("--window", "1m"), "leave them out"),
        (("--latest", "other"), "no such topic"),
    ],
)
def test_a_refused_view_runs_after_the_advice(
    pipeline: Pipeline, options: tuple[str, ...], advice: str
) -> None:
    pipeline.send(row(1, who="a", n=1), row(2, who="b", n=2))
    status = 2 if {"--window", "--latest"} & {*options} else 1
    assert advice in pipeline.run(TOTALS, "--latest", pipeline.source, *options, status=status)
    pipeline.run(TOTALS, "--latest", pipeline.source, "--key", "who")
    assert table_of(pipeline) == {("a", 1), ("b", 2)}


def test_a_changed_view_may_read_other_tables(pipeline: Pipeline, names: Pipeline) -> None:
    pipeline.send(row(1, who="a", n=1))
    options = "--latest", names.source, "--key", "name", "--accept-change"
    alone = f"select name from {names.source}"
    pipeline.run(alone, *options)
    joined = f"select name, n from {{topic}} join {names.source} using (who)"
    pipeline.run(joined, *options, "--latest", pipeline.source)
    assert table_of(pipeline) == {("Ann", 1)}
    pipeline.run(alone, *options)
    assert table_of(pipeline) == {("Ann",)}


def test_a_recomputed_window_sees_the_present_lookup(pipeline: Pipeline, names: Pipeline) -> None:
    query = f"select name, count(*) n from {{topic}} join {names.source} using (who) group by all"
    options = "--latest", names.source, "--key", "name", "--window", "1m"
    pipeline.send(at(0, who="a"), at(1, who="a"))
    pipeline.run(query, *options)
    names.send(row("a", who="a", name="Anna"))
    pipeline.send(at(1, who="a"))
    pipeline.run(query, *options)
    assert {each[1:] for each in table_of(pipeline)} == {("Ann", 1), ("Anna", 2)}


def test_follow_prints_a_view(names: Pipeline) -> None:
    options = "--latest", names.source, "--follow", "--until-end", "--json", "-b", names.servers
    printed, _ = run_here("sql", f"select count(*) n from {names.source}", *options)
    assert json.loads(printed) == {"n": 1}


def test_a_large_value_outlasts_an_update_without_it(pipeline: Pipeline) -> None:
    pipeline.send(row(1, n=1, body="long"))
    with running(pipeline, "select * from {topic}", latest_rows=(pipeline.source,)) as view:
        view.expect((1, "long"))
        pipeline.send(row(1, n=2, body=PLACEHOLDER), row(2, n=3, body=PLACEHOLDER))
        view.expect((2, "long"), (3, None))
        view.expect_problem("left out body")


@pytest.fixture
def slow_view(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The options of a view whose three rows do not fit into a usual transaction."""
    monkeypatch.setattr(target, "COMMIT_S", target.TRANSACTION_S_MAX)
    monkeypatch.setattr(target, "ESTIMATE_AFTER_S", 0)
    monkeypatch.setattr(view_rows, "BATCH_ROWS", 1)
    pipeline.send(*(row(who, who=who, n=1) for who in "abc"))
    return {"latest": (pipeline.source,), "key": ("who",)}


@pytest.mark.parametrize("is_limit_hidden", [False, True])
def test_only_a_slow_step_gets_a_long_transaction(
    pipeline: Pipeline,
    slow_view: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
    is_limit_hidden: bool,
) -> None:
    timeouts_s = []
    new_writer = target.Target._new_writer

    def note_timeout(self: target.Target, timeout_s: int) -> Any:
        writer = new_writer(self, timeout_s)
        timeouts_s.append(timeout_s)
        return writer

    monkeypatch.setattr(target.Target, "_new_writer", note_timeout)
    if is_limit_hidden:
        monkeypatch.setattr(target, "timeout_limit_s", lambda *_: 1350)
    with running(pipeline, TOTALS, **slow_view) as run:
        run.expect(("a", 1), ("b", 1), ("c", 1))
        assert run.reports[-1].computes == "only the touched keys"
    assert timeouts_s == [60, 900, 60]
    assert len(pipeline.read()) == 3
    assert "in parts" not in str(pipeline.warnings)


def test_a_slow_step_does_not_fence_its_successor(
    pipeline: Pipeline, slow_view: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def freeze(self: target.Target) -> None:
        monkeypatch.undo()
        with running(pipeline, TOTALS, **slow_view) as successor:
            successor.expect(("a", 1), ("b", 1), ("c", 1))
        writer = self._transactions
        with pytest.raises(Unreachable, match="another instance"):
            self._use_longest_timeout()
        assert self._transactions is writer
        raise Stopped

    monkeypatch.setattr(target.Target, "_use_longest_timeout", freeze)
    pipeline.follow(TOTALS, lambda: False, lambda _: None, **slow_view)
    assert len(pipeline.read()) == 3


def test_a_result_beyond_the_longest_transaction_is_incomplete_until_its_end(
    pipeline: Pipeline, slow_view: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, "COMMIT_S", 900)
    monkeypatch.setattr(steps, "REPORT_S", 0)
    commit = target.Target._commit_batches

    def stop_after_a_part(self: target.Target, *arguments: Any) -> None:
        commit(self, *arguments)
        assert not any(self._committed.offsets.values())
        raise Stopped

    with monkeypatch.context() as patch:
        patch.setattr(target.Target, "_commit_batches", stop_after_a_part)
        pipeline.follow(TOTALS, lambda: False, lambda _: None, **slow_view)
    with running(pipeline, TOTALS, **slow_view) as run:
        run.expect(("a", 1), ("b", 1), ("c", 1))
        first = next(each for each in run.reports if each.lag_records)
        assert "is incomplete" in str(first.differences)
        assert not run.reports[-1].problems
