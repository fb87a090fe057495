"""What a continuous query may not assume of DuckDB, and of Kafka's transactions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raftlog import Record
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.connection.errors import InvalidArgument, Unreachable
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import Earlier, Query
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.jobs.query.uses import Uses
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.places import with_type_at
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.test_read import read

Bind = Callable[..., tuple[Query, pa.Table]]
TopicWith = Callable[..., str]
IDS = list(range(10))
CLICKS = pa.table(
    {
        "id": IDS,
        "page": [f"p{number % 3}" for number in IDS],
        "ms": [0, 0, 0, 7, 7, 7, 7, 7, 7, 7],
        "person": [{"name": "ann"}] * len(IDS),
        "_partition": [0] * len(IDS),
        "_offset": IDS,
    }
)
FIELDS = pa.struct(each for each in CLICKS.schema if not each.name.startswith("_"))
RATIO = "select page, count(*) // count(*) filter (ms > 0) r from clicks group by page"


@pytest.fixture
def warnings() -> list[str]:
    return []


@pytest.fixture
def bind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warnings: list[str]) -> Iterator[Bind]:
    """Return a query, and the columns of CLICKS that it asks for."""
    monkeypatch.chdir(tmp_path)
    # With more rows than a step has records, DuckDB goes through the file.
    Path("pages.csv").write_text("page,team\n" + "".join(f"p{n},t{n}\n" for n in range(500)))

    def bound(text: str, **options: Any) -> tuple[Query, pa.Table]:
        query = Query(Options(text=text, target="out", **options), ["clicks"], warn=warnings.append)
        stack.enter_context(closing(query))
        clicks = CLICKS.append_column("_timestamp", pa.array(IDS, pa.timestamp("us", "UTC")))
        names = [name for name in clicks.schema.names if query.may_use(name) or name[0] == "_"]
        query.bind(clicks.select(names).schema)
        return query, clicks.select(names)

    with ExitStack() as stack:
        yield bound


@pytest.mark.parametrize(
    "text",
    [
        "select c.*, p.team from clicks c left join 'pages.csv' p using (page)",
        "select id, team from 'pages.csv' join clicks using (page); -- enriched",
        "select id from clicks where page in (select page from 'pages.csv')",
        "with a as (select * from clicks) select id from a join 'pages.csv' using (page)",
        "select id, _offset from clicks where id > 4 "
        "union all select id, _offset from clicks where id <= 4",
    ],
)
def test_rows_keep_the_order_of_their_records(bind: Bind, text: str) -> None:
    query, clicks = bind(text)
    assert query.run(clicks).rows["id"].to_pylist() == IDS


def test_a_query_that_hides_the_order_gets_a_warning(bind: Bind, warnings: list[str]) -> None:
    text = "select id from (select id, page, _timestamp from clicks) join 'pages.csv' using (page)"
    bind(text)
    assert any("select _offset in each subquery" in each for each in warnings)
    with pytest.raises(InvalidArgument, match="select _offset in each subquery"):
        bind(text, key=("id",))
    query, clicks = bind(text.replace("_timestamp", "_timestamp, _offset"), key=("id",))
    assert query.run(clicks).rows["id"].to_pylist() == IDS


@pytest.mark.parametrize(
    "text",
    [
        "select id from clicks c join 'exported.csv' using (page)",
        "select id from (from clicks) where page in (select page from 'exported.csv')",
        "select id from "
        "(select id, c._timestamp, c._offset from clicks c join 'exported.csv' using (page))",
    ],
)
def test_a_file_that_was_exported_from_a_topic_changes_neither_order_nor_time(
    bind: Bind, warnings: list[str], text: str
) -> None:
    lines = [f"p{number},{-number},2020-01-01 00:00:00\n" for number in range(500)]
    Path("exported.csv").write_text("page,_offset,_timestamp\n" + "".join(lines))
    query, clicks = bind(text)
    assert query.run(clicks).rows == clicks.select(["_timestamp", "id"])
    assert not warnings


@pytest.mark.parametrize("subquery", ["select id, page from clicks", "from clicks"])
def test_an_exported_file_gives_a_subquery_neither_its_order_nor_its_time(
    bind: Bind, warnings: list[str], subquery: str
) -> None:
    Path("exported.csv").write_text("page,_offset,_timestamp\np0,9,2020-01-01 00:00:00\n")
    with pytest.raises(InvalidArgument, match=r"lose the time .* join it with the topic itself"):
        bind(f"select id from ({subquery}) join 'exported.csv' using (page)")
    assert len(warnings) == 1
    assert all("join it with the topic itself" in text for text in warnings)


@pytest.mark.parametrize("column", ["page", "ms"])
def test_only_a_time_becomes_the_timestamp(bind: Bind, column: str) -> None:
    with pytest.raises(InvalidArgument, match="lose the time of their records"):
        bind(f"select id from (select id, {column} as _timestamp from clicks)")


def test_a_star_in_a_subquery_does_not_hide_a_column_that_would_be_lost(bind: Bind) -> None:
    with pytest.raises(InvalidArgument, match="_offset as source_offset"):
        bind("with slow as (from clicks where ms > 0) select id, _offset from slow")


def test_a_union_does_not_hide_a_column_that_would_be_lost(bind: Bind) -> None:
    part = "select id, _partition from slow"
    with pytest.raises(InvalidArgument, match="_partition as source_partition"):
        bind(f"with slow as (from clicks) {part} union all {part}")


def test_a_lost_column_of_a_subquery_gives_a_warning(bind: Bind, warnings: list[str]) -> None:
    bind("select * from (select _partition, count(*) n from clicks group by all)", window_ms=1000)
    assert "_partition as source_partition`, or the rows lack it" in warnings[0]


@pytest.mark.parametrize(
    ("text", "field", "may_clash"),
    [
        ("select * from clicks join 'pages.csv' using (page)", "team", True),
        ("select *, 2 * id as 'twice' from clicks", "twice", True),
        ("select * from clicks where page != 'coupon'", "coupon", False),
        ("select * from clicks where id > 0 and person.name != 'bot'", "person.id", False),
        ("select c.* from clicks c where person.name != 'bot'", "person.id", False),
        ("select *, unnest([id]) n from clicks where person.name != 'bot'", "person.id", False),
        ("select * from clicks where person.name != 'coupon'", "person.coupon", False),
        ("select id, p.* from (select id, person p, _timestamp from clicks)", "person.id", True),
        ("select * from clicks where person.name != 'bot'", "name", False),
        ("select * from clicks", "from", False),
        ("select * from (select *, 2 * id twice from clicks)", "twice", True),
        ("select id, unnest(person) from clicks", "person.id", True),
        ("select clicks.id, person.* from clicks", "person.id", True),
    ],
)
def test_a_later_field_must_not_take_the_place_of_a_column(
    bind: Bind, text: str, field: str, may_clash: bool
) -> None:
    query, clicks = bind(text)
    uses = Uses(query, clicks.schema)
    place = tuple(field.split("."))
    wider = with_type_at(FIELDS, place, pa.int64())
    assert (uses.names(wider, place) or not uses.accepts(FIELDS, wider)) == may_clash


def test_columns_that_are_renamed_by_position_are_the_right_ones(bind: Bind) -> None:
    query, clicks = bind("select b from clicks c(a, b)")
    assert query.run(clicks).rows["b"] == CLICKS["page"]


def test_a_pivot_groups_by_the_columns_that_it_does_not_name(bind: Bind) -> None:
    text = "select p0 from clicks pivot (count(*) for page in ('p0'))"
    assert bind(text, window_ms=1000)[0].may_use("ms")


@pytest.mark.parametrize("call", ["age(_timestamp, {})", "_timestamp.age({})"])
def test_age_needs_two_times(bind: Bind, call: str) -> None:
    text = f"select {call} from clicks"
    bind(text.format("timestamptz '2026-01-01'"))
    with pytest.raises(InvalidArgument, match="age with one argument"):
        bind(text.format("").replace(", )", ")"))


@pytest.mark.parametrize("call", ["to_json(c)", "c.to_json()"])
def test_a_function_of_the_whole_row_gets_all_columns(bind: Bind, call: str) -> None:
    query, _ = bind(f"select {call} j from clicks c")
    assert query.may_use("ms")


@pytest.mark.parametrize("call", ["to_json(person)", "person.to_json()", "c.person.to_json()"])
def test_a_function_of_a_whole_object_gets_its_later_fields(bind: Bind, call: str) -> None:
    query, clicks = bind(f"select {call} j from clicks c")
    assert not Uses(query, clicks.schema).skips(FIELDS).inner


@pytest.mark.parametrize(
    ("text", "skips"),
    [
        ("select count(*) n from (from clicks) where person.name = 'ann'", (True, True)),
        ("select count(*) n from clicks group by person", (True, False)),
        ("select count(*) n from (select distinct * from clicks)", (False, False)),
    ],
)
def test_the_plan_tells_which_later_fields_count(
    bind: Bind, text: str, skips: tuple[bool, bool]
) -> None:
    query, clicks = bind(text, window_ms=1000)
    assert Uses(query, clicks.schema).skips(FIELDS) == skips


def test_a_total_may_divide_by_the_count(bind: Bind) -> None:
    query, clicks = bind("select 100 // count(*) r from clicks", window_ms=1000)
    assert query.run(clicks).rows["r"].to_pylist() == [10]


def test_a_new_record_that_fails_takes_no_earlier_one_with_it(bind: Bind) -> None:
    query, clicks = bind(RATIO, window_ms=1000)
    records = pa.concat_tables([clicks.take([0, 1, 3, 4]), clicks.take([2])])
    rows, failures = query.run(records, Earlier(4, {}))
    assert list(failures) == [(0, 2)]
    assert rows["r"].to_pylist() == [2, 2]


def test_a_window_that_has_failed_for_a_moment_becomes_whole(
    topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.query.steps.STEP_OFFSETS_MAX", 1)
    topic = topic_with(*(Record({"page": "a", "ms": ms}, timestamp_ms=10**12) for ms in (0, 7)))
    options = ("--into", f"{topic}_out", "--window", "1m", "--key", "page", "--until-end")
    run_here("sql", RATIO.replace("clicks", topic), *options, status=1)
    assert read(f"{topic}_out")["r"].to_pylist() == [2]


def test_an_instance_claims_the_target_before_its_first_records(
    topic_with: TopicWith, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise two instances with long steps would fence each other for ever."""
    topic = topic_with('{"id": 1}')
    seen = []
    run = Query.run

    def watched(query: Query, records: pa.Table) -> Any:
        with TableClient(cluster.bootstrap_servers) as client:
            seen.extend(commits_of(client.brokers, f"sql-{topic}_out").values())
        return run(query, records)

    monkeypatch.setattr(Query, "run", watched)
    run_here("sql", f"select id from {topic}", "--into", f"{topic}_out", "--until-end")
    assert [commit.offset for commit in seen] == [0]


def test_bad_records_count_although_the_answer_to_their_commit_was_lost(
    topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with('{"id": "1"}', '{"id": "x"}')
    commit = Target._write
    errors = [Unreachable("no answer")]

    def unanswered(target: Target, rows: Any, bad: Any, position: Any) -> None:
        commit(target, rows, bad, position)
        if errors and any(position.offsets.values()):
            raise errors.pop()

    monkeypatch.setattr(Target, "_write", unanswered)
    arguments = (f"select id::int id from {topic}", "--into", f"{topic}_out", "--until-end")
    assert "lacks 1 record" in " ".join(run_here("sql", *arguments, status=1)[1].split())
    assert not errors
