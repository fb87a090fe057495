"""A query has PostgreSQL's time zone, and the rows of a table's children, or it is refused."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import duckdb
import psycopg
import pytest

from raftlog import Admin
from raftlog.clients.records.captured.time_zones import is_same_zone
from raftlog.pipelines.jobs.capture.time_zone import read_time_zone
from raftlog.pipelines.jobs.query.named_topics import parsed
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sql import engine
from raftlog.pipelines.tables.sql.captured.queries import OtherAnswer
from raftlog.pipelines.tables.sql.other_answers import zone_of_databases
from raftlog.pipelines.tables.sql.zone_use import depends_on_zone
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.jobs.capture.databases import Database
from tests.waiting import WAIT_S

DAYS = "select created::date as day, count(*) n from orders group by 1"
ZONED = (
    "created::date",
    "created::text",
    "date_trunc('day', created)",
    "extract(hour from created)",
    "strftime(created, '%H')",
    "created + interval '1 day'",
    "created + interval 1 month",
    "created >= '2024-03-30 23:00'",
    "created >= timestamptz '2024-03-30 23:00'",
    "created > date '2024-03-31'",
    "created between '2024-03-31' and '2024-04-01'",
    "coalesce(null, created)::date",
    "(select max(created) from orders)::date",
    "(select latest::date from (select max(created) latest from orders))",
    "((created at time zone 'UTC') at time zone 'UTC')::date",
    "to_timestamp(0)::text",
    "hour(localtimestamp)",
    "(with t(x) as (select created) select x::date from t)",
    "(select x::date from (select 1, created) t(n, x))",
    "(select x::date from (select * from orders) t(x))",
    "(select x::date from (values (created)) t(x))",
    "(select x::date from orders o(x))",
    "(select max(x::date) from (select null as x union all select created))",
    "timestamp '2024-03-30 23:30' in (select created from orders)",
    "lag(created, 1, '2024-03-31') over ()",
    "(select created + ttl::interval from (select '1 day' as ttl))",
    "date_trunc('minute', created)::date",
    "(select min(x) from (select timestamp '2024-01-01' x union all select created))",
    "(select max(n) from (select count(*) over (order by x range interval '1 day' preceding) n "
    "from (select created x union all select created + interval '24 hours')))",
)
ZONELESS = (
    "created",
    "max(created)",
    "count(created)",
    "created is null",
    "created - created",
    "created + interval '2 hours'",
    "created < now() - interval 5 minute",
    "created > '2024-03-30 23:00+00'",
    "case when created > created then 1 end",
    "extract(epoch from created)",
    "(created at time zone 'Europe/Berlin')::date",
    "lag(created) over (order by created)",
    "date '2024-03-31' + interval '1 day'",
    "date_trunc('minute', created)",
    "created + interval '01:30'",
    "(select n + 1 from (select 1, created) t(n, x))",
    "(select n + 1 from (values (1)) t(n))",
    "(select max(n + 1) from range(2) t(n))",
    "(with recursive t(n) as (select 1 union select n + 1 from t where n < 1) from t)",
    "(select max(n + 1) from (select *, 1 n from orders union all select *, 2 from orders))",
    "created in (select created from orders)",
)


@pytest.mark.parametrize("expression", [*ZONED, *ZONELESS])
def test_which_expressions_depend_on_the_zone(expression: str) -> None:
    text = f"select {expression} from orders"
    with duckdb.connect() as database:
        database.execute("create table orders as select timestamptz '2024-03-30 23:30Z' created")
        answers = []
        for zone in ("UTC", "Europe/Berlin", "America/New_York"):
            database.execute(f"set TimeZone = '{zone}'")
            (column,) = database.sql(text).to_arrow_table().columns
            answers.append(column.cast("int64") if getattr(column.type, "tz", None) else column)
    differs = any(each != answers[0] for each in answers)
    assert differs == (expression in ZONED)
    assert depends_on_zone(parsed(text, ["orders"]).nodes, ["created"]) == differs


def test_local_times_get_the_zone_of_the_database() -> None:
    def depends(text: str) -> bool:
        nodes = parsed(text, ["t"]).nodes
        moments = ["created", "began"]
        return depends_on_zone(nodes, moments, date_columns=["due"], timestamp_columns=["began"])

    assert depends("select extract(epoch from date_trunc('month', due)) from t")
    assert depends("select date_trunc('month', min(due)) from t")
    assert not depends("select date_trunc('month', due)::date from t")
    assert depends("select due from t union all select created from t")
    assert not depends("select created from t union all select created from t")
    assert depends("select 1 from t join t b using (began)")
    assert not depends("select 1 from t join t b using (created)")


def test_names_of_one_zone_do_not_differ() -> None:
    assert is_same_zone("UTC", "Etc/UTC")
    assert is_same_zone("Asia/Calcutta", "Asia/Kolkata")
    assert not is_same_zone("UTC", "Europe/London")
    assert not is_same_zone("UTC", "CET-1CEST")


def test_the_zone_is_that_of_the_server_and_the_database(database: Database) -> None:
    def connect() -> Any:
        return psycopg.connect(database.url, autocommit=True)

    def set_zone(value: str) -> None:
        database.run(f"ALTER DATABASE {database.name} SET timezone = {value}")

    ((of_server,),) = database.run("SHOW timezone")
    set_zone("'asia/tokyo'")
    with connect() as connection:
        connection.execute("SET timezone = 'America/Lima'")
        assert read_time_zone(connection, connect) == "Asia/Tokyo"
        set_zone("'UTC+2'")
        assert read_time_zone(connection, connect) == "Etc/GMT+2"
        set_zone("DEFAULT")
        assert read_time_zone(connection, connect) == of_server
        assert connection.execute("SHOW timezone").fetchall() == [("America/Lima",)]
    database.run(f"ALTER ROLE postgres IN DATABASE {database.name} SET timezone = 'Asia/Tokyo'")
    with connect() as connection:
        assert read_time_zone(connection, connect) == of_server
        # This role may not read the server's files. The application often shares its settings.
        connection.execute("SET ROLE pg_read_all_stats")
        assert read_time_zone(connection, connect) == "Asia/Tokyo"


def test_a_zone_that_an_upgrade_has_removed_is_ignored(database: Database) -> None:
    ((of_server,),) = database.run("SHOW timezone")
    database.run(
        f"ALTER DATABASE {database.name} SET timezone = 'Asia/Tokyo'",
        "UPDATE pg_db_role_setting SET setconfig = '{TimeZone=Asia/Gone}' FROM pg_database d "
        "WHERE d.oid = setdatabase AND datname = current_database()",
    )
    with psycopg.connect(database.url, autocommit=True) as connection:
        assert read_time_zone(connection) == of_server


def job_of(pipeline: Pipeline, name: str) -> Any:
    with Admin(pipeline.servers, timeout_s=WAIT_S) as admin:
        return next(each for each in admin.list_jobs() if each.name == name)


def test_a_query_has_the_zone_of_its_database(pipeline: Pipeline) -> None:
    name = f"{pipeline.database.name}_days"
    pipeline.database.run(
        "CREATE TABLE orders (id int PRIMARY KEY, created timestamptz)",
        "INSERT INTO orders VALUES (1, '2024-05-01 00:30+02'), (2, '2024-05-01 12:00+02')",
    )
    with pipeline.running("orders") as capture:
        capture.wait_until_caught_up()
        snapshot = pipeline.definition("orders").snapshot
        pipeline.database.run(f"ALTER DATABASE {pipeline.database.name} SET timezone = 'CET'")
        capture.wait_for(lambda: pipeline.definition("orders").time_zone == "CET")
        assert pipeline.definition("orders").snapshot == snapshot
    query = ["sql", DAYS, "--latest-rows", pipeline.topic("orders")]
    view = [*query, "--key=day", "--into", name, "--until-end"]
    verify = ["jobs", "verify", name, "--query", DAYS]

    advice = re.search(r"give (--time-zone .*?)\. To", pipeline.command(*view, status=2))[1]
    assert advice in pipeline.command(*view, "--time-zone", "UTC")
    assert advice in " ".join(pipeline.command("jobs", "describe", name).split())
    assert "--time-zone CET" in " ".join(pipeline.command(*verify).split())
    assert "zone" not in pipeline.command(*view, *advice.split())
    assert "zone" not in pipeline.command(*verify)

    stream = f'select after.created::date as day from "{pipeline.topic("orders")}"'
    days = ["sql", stream, "--into", f"{name}2", "--until-end"]
    assert "--time-zone CET" in pipeline.command(*days, status=2)
    assert "zone" not in pipeline.command(*days, *advice.split())

    assert pipeline.command(*query, "--format=csv").split() == ['"day","n"', '"2024-05-01",2']

    def zone_of(text: str, **options: Any) -> str:
        text = f"select current_setting('TimeZone') from {text} limit 1"
        with (
            TableClient(pipeline.servers) as client,
            engine.query(client, text, warn=pytest.fail, **options) as rows,
        ):
            return str(rows.read_all()[0][0])

    events = f'"{pipeline.topic("orders")}"'
    assert zone_of(events, latest_rows=[pipeline.topic("orders")], confined_bytes=2**28) == "CET"
    assert zone_of(f"{events} where after.created is not null") == "CET"
    assert zone_of(f"{events} where _timestamp > '2024-05-01'") != "CET"


@pytest.mark.parametrize("zones", [["UTC+2:30"], ["UTC", "Asia/Tokyo"]])
def test_a_query_that_runs_once_needs_one_zone_with_a_name(zones: list[str]) -> None:
    created = SimpleNamespace(name="created", field="created", type="timestamp with time zone")
    definitions: Any = {
        zone: SimpleNamespace(time_zone=zone, database="shop", columns=[created]) for zone in zones
    }

    def zone_for(value: str) -> str | None:
        return zone_of_databases(parsed(f"select {value} from a", ["a"]).nodes, definitions, zones)

    assert zone_for("max(created)") is None
    with pytest.raises(OtherAnswer, match="depends on the time zone") as refusal:
        zone_for("created::date")
    assert zone_for(str(refusal.value).split("`")[1]) is None


def test_a_query_of_a_parent_without_its_children_is_refused(pipeline: Pipeline) -> None:
    name = f"{pipeline.database.name}_total"
    pipeline.database.run("CREATE TABLE logs (id int PRIMARY KEY); INSERT INTO logs VALUES (1)")
    pipeline.capture("public.*")
    text = "select count(logs.id) n from logs"
    tables = [f"--latest-rows={pipeline.topic('logs')}"]
    into = ["--into", name, "--until-end"]
    assert "inherit" not in pipeline.command("sql", text, *tables, *into)
    pipeline.database.run(
        "CREATE TABLE may (more text, PRIMARY KEY (id)) INHERITS (logs)",
        "CREATE TABLE monday (PRIMARY KEY (id)) INHERITS (may)",
        "INSERT INTO may VALUES (1); INSERT INTO monday VALUES (2)",
    )
    pipeline.capture("public.logs")
    assert "Once each is captured" in pipeline.command("sql", text, *tables, *into, status=2)
    pipeline.capture("public.*")
    assert "inherit" not in pipeline.command("sql", "describe logs", *tables)
    refusal = pipeline.command("sql", text, *tables, *into, status=2)
    once = pipeline.command("sql", text, *tables, status=2)
    assert re.search("`.*`", once)[0] in refusal
    assert "inherit" in pipeline.command("jobs", "verify", name, "--query", text, status=1)

    union, children = re.search(
        r"read `(.*)` in its place.* also for (\S+ and \S+),", refusal
    ).groups()
    text = text.replace("from logs", f"from {union}")
    tables += [f"--latest-rows={each}" for each in children.split(" and ")]
    assert "inherit" not in pipeline.command("sql", text, *tables, *into, "--accept-change")
    assert not job_of(pipeline, name).problems
    middle = f"{text} where id in (select id from may)"
    assert "inherit from public.may" in pipeline.command("sql", middle, *tables, status=2)
    assert pipeline.command("sql", text, *tables, "--format=csv").split() == ['"n"', "3"]
    assert "equal" in pipeline.command("jobs", "verify", name, "--query", text)
