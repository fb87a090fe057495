"""PostgreSQL judges queries of captured columns: the answer is equal, or a refusal says how."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from typing import Any

import pytest
from msgspec.structs import replace

from raftlog import Admin, Record
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Definition
from raftlog.pipelines.jobs.query.lookups import Lookups
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.position import Position
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.query.steps import Signals
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.jobs.query.view import View
from raftlog.pipelines.tables.changes.meanings import Meanings, meanings_of
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sql.captured.queries import OtherAnswer
from raftlog.pipelines.tables.sql.engine import query
from tests.in_process import run_here
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.jobs.capture.databases import Database
from tests.waiting import eventually

pytestmark = pytest.mark.long

SCHEMA = r"""
CREATE EXTENSION citext;
CREATE TYPE level AS ENUM ('low', 'mid', 'high');
CREATE DOMAIN address AS citext;
CREATE DOMAIN grade AS level;
CREATE TABLE t (
    id int PRIMARY KEY, code char(6), wide char(9), note text, mail address, rank level,
    grades grade[], codes char(4)[], opens time, took interval, price numeric, amount numeric,
    net numeric(10,2), cash money, host inet,
    title text COLLATE "en-x-icu", zoned timetz DEFAULT '10:00+02',
    token uuid DEFAULT 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', ratio real DEFAULT 0.1,
    doc jsonb, due date DEFAULT '2026-02-03',
    street text COLLATE "C" DEFAULT 'Éß', city text COLLATE "en-x-icu" DEFAULT 'ßﬁ İ ΩΣ',
    lane text COLLATE "C.utf8" DEFAULT U&'éßẞ\00A0', town text COLLATE "tr-x-icu" DEFAULT 'iIİ',
    weight float8 DEFAULT 2.5, stock int DEFAULT 0, depth real DEFAULT 1234.567, sizes jsonb
);
INSERT INTO t VALUES
    (1, 'paid', 'paid', 'a_b', 'Bo@x', 'high', '{high,low}', '{a,b}', '09:00', '10 days',
        59.50, 3, 0.58, 1, '10.0.0.1'),
    (2, 'open', 'paid', 'open', 'bo@X', 'low', '{mid}', '{c}', '10:30:01.5', '2 days -1.5 sec',
        1000, 250.5, 4.02, 2, '9.0.0.1'),
    (3, 'paid', 'new', NULL, 'al@x', 'mid', '{low}', '{}', '23:00', '240 hours',
        0.125, 8, 1.14, 5, '9.0.0.2');
UPDATE t SET doc = jsonb_build_object('in', array[1, 2], 'n', id * 4),
    sizes = jsonb_build_object('n', round(1.5, id), 'm', round(10, id - 1), 's', '1.0')
        || '{"a ü": [{"b": 1}]}'
"""
EQUAL = (
    "select (doc->'in')->>1, doc->>'n', (doc->'in') = '[1, 2]' from {t} order by id",
    "select id, code, mail, rank, price from {t} order by id desc",
    "select code = 'paid', code in ('open ', 'x'), code <> wide, code = note, code like '%d', "
    "length(code), code || '!', code::text, substring(wide from 1 for 6), nullif(code, 'paid'), "
    "case code when 'paid' then 1 else 0 end, coalesce(code, 'x') = 'paid' from {t} order by id",
    "with c as (select code k, sum(net * (1 - net)) n from {t} group by code) "
    "select * from c where k in (select wide from {t}) order by n desc, k",
    "select count(*) from {t} a join (select wide code from {t}) b using (code)",
    "select upper(code), count(*) from {t} a "
    "where exists (select * from {t} b where b.wide = a.code) group by upper(code)",
    "select mail = 'BO@x', mail like 'B%', count(*) over (partition by mail) from {t} "
    "order by mail, id",
    "select count(distinct mail), min(mail), max(rank), count(distinct took), "
    "extract(epoch from sum(took)), extract(epoch from min(took)) from {t}",
    "select rank, rank > 'low', greatest(rank, 'mid'), max(rank) over () from {t} order by 1",
    "select distinct on (rank) rank, zoned < '09:00+00' from {t} order by rank desc",
    "select rank, count(*) from {t} group by rank having rank between 'low' and 'mid' order by 1",
    "select id, rank() over (order by took), extract(epoch from max(took) over (order by id desc)) "
    "from {t} order by took desc, id limit 2",
    "select a.id, b.id from {t} a join {t} b on a.took >= b.took order by 1, 2",
    "select g from {t}, unnest(grades) u(g) order by g",
    "select string_agg(code, ',' order by rank), extract(epoch from avg(took)) from {t}",
    "select extract(epoch from greatest(took, interval '3 days')), "
    "least(opens, time '9:30') = '9:30', "
    "extract(epoch from sum(took) over (order by id)), code = any(array['paid']) from {t} "
    "order by id",
    "select rank from {t} union select rank from {t} order by rank",
    "select id, coalesce('a' = any(codes), false), codes[1] = 'c' from {t} order by grades[1]",
    "select opens = '9:00', opens + interval '2 hours', extract(epoch from opens - time '8:00'), "
    "took > '3 days', took < interval '3 days', timestamp '2026-01-01' + took, "
    "extract(day from coalesce(took, interval '1 day') * 2) from {t} order by took, id",
    "select sum(price * amount * (1 - price)), sum(price) * max(coalesce(amount, 0)) from {t}",
    "select x * x from (select price x from {t}) a full join (select net * net x from {t}) b "
    "using (x) order by 1",
    "select coalesce(price, net) * greatest(net, amount) * 1000000000, "
    "case when id > 1 then net * 0.9 else net end, price in (select round(price, 1) from {t}) "
    "from {t} order by id",
    "select rank::text, token = 'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11' from {t} order by rank",
    "select string_agg(distinct code, ',' order by code), extract(epoch from sum(took * id)), "
    'min(title collate "C") from {t}',
    """select doc = '{{"in":[1,2],"n":4}}', (doc->'in') = '[1, 2]', host = '10.0.0.1/32', """
    "token = 'a0eebc999c0b4ef8bb6d6bb9bd380a11', host::text from {t} order by id",
    "select count(distinct code) from (select code from {t} union all select 'paid') u",
    "select ratio = 0.1, ratio > 0.1, ratio = '0.1', ratio in (0.1, 0.2) from {t}",
    "select 'a' || (id > 1), substr(note, id - 3, 5), "
    "substr(note, length(note) - 4) from {t} order by id",
    """select sizes = '{{"n":1.5,"m":10,"s":"1.0"}}', sizes = '{{"n":1.5,"m":10,"s":"1"}}', """
    "sizes->>'s', (sizes->'m') = '10', (doc->'n') = '4.0' from {t} order by id",
    "select count(*), count(distinct a.sizes) from {t} a join {t} b using (sizes)",
    "select count(*) from {t} group by doc",
    "select upper(note), lower(lane), street ilike 'a%', -ratio, round(net, 1)::text, weight / -2, "
    "weight / id, weight / nullif(stock, 0), weight / greatest(stock, 1), "
    "case when stock > 0 then weight / stock end from {t} order by id",
    "select sum(weight) / count(*), sum(weight) / sum(id + 1), max(ratio) from {t}",
    "select weight / stock from {t} where stock <> 0",
    "select (net * 25 / 100)::numeric(12,4), (price / amount)::numeric(12,4) from {t} order by id",
    "select avg(net)::numeric(12,2) from {t}",
)
# PostgreSQL needs these casts, and DuckDB does not.
AS_TEXT = (
    "select coalesce(rank::text, 'all') from {t} group by rollup(rank) order by 1",
    "select rank::text from {t} union all select 'total' order by 1",
    "select case when id = 1 then opens::text else 'closed' end from {t} order by 1",
)
# These mean something else in DuckDB.
CONVERTED = (
    "select id / 2 from {t} order by id",
    "select (cash / 3)::numeric(9,4) from {t} order by id",
    "select (net * net)::numeric from {t} order by id",
    "select net::float from {t} order by id",
    "select id from {t} order by note desc",
    "select id from {t} where note like 'a\\_b'",
    "select extract(second from opens) from {t} order by id",
    "select (cash * 0.125)::numeric(9,4) from {t} order by id",
    "select sum(id) / count(note) from {t} where id != 1",
    "select round(id::double precision / 2) from {t} order by id",
    "select note::varchar(2) from {t} order by id",
    "select b.id from {t} a left join {t} b on a.id = b.id + 1 order by 1 desc",
    "select rank from {t} group by rollup(rank) order by rank desc",
    "select (select max(id) from {t} where id = a.id + 1) from {t} a order by 1 desc",
    "select id from {t} order by note = 'open' desc",
    "select id % 2 from {t} group by rollup(1) order by 1 desc",
    "select sum(id) from {t} group by rollup(id) order by id desc",
    "select rank() over (order by id desc) from {t} group by rollup(id) order by id",
    "select case when id = 2 then 'big' end k from {t} order by k desc",
    "select sum(id) over (order by id rows between 1 following and 1 following) from {t} "
    "order by 1 desc",
    "select max(id) from {t} where id = 0 union all select 1 order by 1 desc",
    "select note in (select 'open') from {t} order by 1 desc",
    "select percentile_disc(0.5) within group (order by nullif(id, 1)) from {t} group by id "
    "order by 1 desc",
    "select round((id * 33000 + 0.145::float8)::numeric, 2) from {t} order by id",
    "select weight::numeric(20,2) from {t} order by id",
    "select (current_date + id - current_date) / 2 from {t} order by id",
    "select round(avg(id * id), 2) from {t}",
    "select percentile_cont(0.5) within group (order by net) from {t}",
    "select array_length(codes, 1) from {t} order by id",
    "select substr(note, -1, 3) from {t} order by id",
    "select trim(lane) from {t}",
    "select upper(street) from {t}",
    "select lower(trim(street)) from {t}",
    "select street ilike 'é%' from {t}",
    "select upper(city) from {t}",
    "select lower(city) from {t}",
    "select upper(lane) from {t}",
    "select upper(town) from {t}",
    "select lower(town) from {t}",
    "select ratio * 3 from {t}",
    "select (ratio * depth)::real::float8 from {t}",
    "select avg(ratio) from {t}",
    "select ratio::float8 from {t}",
    "select depth::numeric(9,3) from {t}",
    "select weight / (id - 4) from {t} order by id",
    "select length(date_trunc('month', due)::text) = 22 from {t}",
    "select date_trunc('century', due)::date from {t}",
    "select round(net, 4)::text from {t} order by id",
    "select round(237.57 * id / (id * 2), 2), net / id, -net / 7, price / amount, 1 / net, "
    "net * 1000000 / 7, id / (net / 7) from {t} order by id",
    "select avg(net), avg(id), avg(distinct price) filter (where id > 1), round(100.0 * "
    "count(note) / count(*), 1), sum(net / id) from {t}",
    "select avg(net) over (order by id), net * (1 - net / 100) * (1 + id / 100.0) from {t} "
    "order by id",
    "select round(extract(epoch from took) / 3600, 2), extract(day from due) / 7, "
    "round(date_part('day', due) / 2) from {t} order by id",
    "select (doc->>'n')::numeric / 3, price::numeric, note like '%' || note, net::real::float"
    " from {t} order by id",
    "select net / id k, count(*) from {t} group by net / id having avg(net) > 1 order by net "
    "/ id desc",
)
MARK = "<|(?<!-)(?<!->)>"
# The column that a refusal names, and a query. Its spelling replaces the part in <>.
REFUSED = (
    ("mail", "select count(*) from {t} group by <mail> order by 1"),
    ("took", "select count(*) from {t} group by <took> order by 1"),
    ("code", "select count(*) from (select <code> from {t} union select 'paid') u"),
    ("doc", "select id from (select id, doc->'n' n from {t}) u order by <n>"),
    ("sizes", "select count(*) from {t} group by <sizes>"),
    ("sizes", "select count(*) from {t} group by <sizes->'m'>"),
    ("sizes", "select count(<sizes->>'n'>) from {t}"),
    ("doc", "select doc->>'in' from {t}"),
    ("sizes", "select (sizes->'a ü')->>0 from {t}"),
    ("sizes", "select sizes->>'a ü' from {t}"),
    ("ratio", "select <sum(ratio)> = 0 from {t}"),
    ("due", "select age(due, date '2020-01-01')::text from {t}"),
    ("note", "select note similar to 'a%' from {t}"),
    ("title", "select min(split_part(title::text, ' ', 1)) from {t}"),
    ("title", "select greatest(title, 'b') from {t}"),
    ("host", "select id from {t} order by host"),
    ("grades", "select id from {t} order by grades"),
    ("note", "select note::char(3) from {t}"),
    ("net, id", "select (net / id) * (net / id) from {t}"),
    ("note", "select format('Dear %s', note) from {t}"),
)


def answer(client: TableClient, text: str, **options: Any) -> tuple[list[Any], list[str]]:
    warnings: list[str] = []
    with query(client, text, warn=warnings.append, **options) as rows:
        return [tuple(row.values()) for row in rows.read_all().to_pylist()], warnings


def test_a_query_is_equal_or_refused(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")
    topic = pipeline.topic("t")
    with closing(TableClient(pipeline.servers)) as client:

        def ours(text: str) -> tuple[list[Any], list[str]]:
            try:
                return answer(client, text.format(t=f'"{topic}"'), latest_rows=[topic])
            except ClientError as error:
                return [], [str(error)]

        pairs = [(text, text) for text in (*EQUAL, *CONVERTED)]
        pairs += [(text, text.replace("::text", "")) for text in AS_TEXT]
        for column, marked in REFUSED:
            text = re.sub(MARK, "", marked)
            rows, (refusal,) = ours(text)
            assert not rows
            assert refusal.startswith(column)
            if text != marked:
                before, _, after = re.split(MARK, marked)
                pairs.append((text, before + refusal.split("`")[-2] + after))
        wrong = []
        for text, spelled in pairs:
            expected = pipeline.database.run(text.format(t="t"))
            if (found := ours(spelled)) != (expected, []):
                wrong.append(f"{spelled}\n{found}\n{expected}")
        assert ours("select weight / stock from {t}")[1][0].endswith("division by zero")
        flags = "select concat(id > 1, note is null) from {t} order by id"
        assert ours(flags)[0] == pipeline.database.run(flags.format(t="t"))
        assert not wrong, "\n".join(wrong)


BY_COLLATION = (
    "select 1 from t order by doc->>'city'",
    "select min(lower(doc->>'city')) from t",
    "select 1 from t order by case when id < 10 then '<10' else '10-20' end",
    "select 1 from t order by coalesce(id::text, name)",
    "select 1 from t order by coalesce(case when id > 2 then 'low' end, 'Unknown')",
    "select 1 from t where (name, id) > ('b', 1)",
    "select min(x) from (select id::text x from t union all select name from t) u",
    "select 'ann' x from t union all select 'Bob' order by x",
)
BY_CODE_POINTS = (
    "select 1 from t order by code || 'a', (doc->>'city') collate \"C\", (doc->>'n')::int",
    "select 1 from t order by case when id < 10 then '0-9' else 'in_stock' end, 'Q' || id",
    "select mail, count(mail) over () from t where mail is not null",
)


def test_text_has_the_collation_of_its_database(pipeline: Pipeline) -> None:
    server = pipeline.database.server
    name = f"{pipeline.database.name}_english"
    with server.connect() as connection:
        if connection.info.server_version < 150_000:
            pytest.skip("a database has an ICU locale from PostgreSQL 15 on")
        locale = "LOCALE_PROVIDER icu ICU_LOCALE 'en-US'"
        connection.execute(f"CREATE DATABASE {name} TEMPLATE template0 {locale}")
    english = pipeline._replace(database=Database(server, name))
    english.database.run(
        "CREATE COLLATION caseless "
        "(provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
        "CREATE TABLE t (id int PRIMARY KEY, doc jsonb, name text, "
        'code char(2) COLLATE "C", mail text COLLATE caseless)',
        """INSERT INTO t VALUES (1, '{"city": "berlin", "n": 1}', 'ann', 'a', 'Ann@x')""",
    )
    english.capture("t")
    with closing(TableClient(pipeline.servers)) as client:

        def warnings_of(text: str) -> str:
            try:
                return " ".join(answer(client, text, latest_rows=[english.topic("t")])[1])
            except OtherAnswer as refusal:
                return str(refusal)

        assert [text for text in BY_COLLATION if "collation en-US" not in warnings_of(text)] == []
        assert [text for text in BY_CODE_POINTS if warnings_of(text)] == []
        labels = "select case when code = 'a' then 'Big' when id = 2 then 'small' end k from t"
        by_name = f"{labels} union all by name select null k"
        assert "can't use the type" not in warnings_of(by_name)
        assert "nondeterministic" in warnings_of("select 1 from t where mail = 'ann@x'")
        assert "nondeterministic" in warnings_of("select count(distinct mail) from t")


def test_a_label_may_come_before_its_definition(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")

    def outdated(definition: Definition, *rest: Any) -> Meanings:
        columns = tuple(replace(each, labels=each.labels[:-1]) for each in definition.columns)
        return meanings_of(replace(definition, columns=columns), *rest)

    monkeypatch.setattr("raftlog.pipelines.tables.changes.latest.meanings_of", outdated)
    with closing(TableClient(pipeline.servers)) as client:
        text = "select id from t where rank > 'low' order by rank"
        rows, (warning,) = answer(client, text, latest_rows=[pipeline.topic("t")])
    assert rows == [(3,), (1,)]
    assert warning.startswith("rank: a new label")


def test_a_view_follows_new_digits_and_labels(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")
    topic = pipeline.topic("t")
    target = f"{topic}_view"
    text = (
        "select sum(price * amount) n, max(rank) top, sum(took) took, "
        "max(opens + took) ends from {t} where code = 'paid'"
    )
    changes = [
        ["ALTER TYPE level ADD VALUE 'extreme'", "UPDATE t SET rank = 'extreme' WHERE id = 3"],
        ["UPDATE t SET price = 59.123456, amount = 3.0001 WHERE id = 1"],
    ]
    options = Options(text=text.format(t=f'"{topic}"'), target=target, latest_rows=(topic,))
    signals = Signals(lambda _: None)
    with closing(TableClient(pipeline.servers)) as client, ExitStack() as stack:
        own = stack.enter_context(closing(Query(options, [topic], warn=signals.warn)))
        output = stack.enter_context(closing(Target(client, options, signals, signals.warn)))
        view = View(own, Lookups(client, own, options, signals, stack), output, options, signals)
        view.step(idle_commit_s=0)
        for statements in changes:
            for statement in statements:
                pipeline.database.run(statement)
            pipeline.capture("t")
            expected = [row[:2] for row in pipeline.database.run(text.format(t="t"))]

            def is_equal(expected: list[Any] = expected) -> bool:
                view.step(idle_commit_s=60)
                return answer(client, f'select n, top from "{target}"')[0] == expected

            eventually(is_equal)


def test_a_view_sorts_by_a_collation_only_if_that_changes_no_row(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")
    topic = pipeline.topic("t")
    signals = Signals(lambda _: None)

    def run_view(text: str) -> None:
        options = Options(text=text, target=f"{topic}_view", latest_rows=(topic,))
        with closing(TableClient(pipeline.servers)) as client, ExitStack() as stack:
            own = stack.enter_context(closing(Query(options, [topic], warn=signals.warn)))
            output = stack.enter_context(closing(Target(client, options, signals, signals.warn)))
            lookups = Lookups(client, own, options, signals, stack)
            View(own, lookups, output, options, signals).step(idle_commit_s=0)

    text = f'select title, count(*) n from "{topic}" group by title order by title'
    with pytest.raises(ClientError, match="in a continuous query"):
        run_view(f"{text} limit 1")
    run_view(text)


def test_a_stored_view_keeps_its_keys_until_the_change_is_accepted(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")
    topic = pipeline.topic("t")
    target = f"{topic}_view"
    text = f'select upper(code) k from "{topic}" where id = 1'

    def run(*options: str, status: int = 0) -> tuple[str, bool]:
        words = ["--latest-rows", topic, "--into", target, "--key", "k", "--until-end", *options]
        said = run_here("sql", text, "-b", pipeline.servers, *words, status=status)[1]
        with closing(TableClient(pipeline.servers)) as client:
            ((key,),) = answer(client, f'select k from "{target}"')[0]
        return key, "--accept-change" in said

    commits = Position.commits
    with pytest.MonkeyPatch.context() as earlier_release:
        earlier_release.setattr(Query, "use_meanings", lambda *_: None)
        earlier_release.setattr(
            Position, "commits", lambda own, name: commits(own.with_facts(has_meanings=False), name)
        )
        run()
    assert run(status=2) == ("PAID  ", True)
    assert run("--accept-change") == ("PAID", False)
    assert run() == ("PAID", False)


def test_a_truncated_date_gets_its_zone_as_text_and_as_epoch(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(SCHEMA, f"ALTER DATABASE {database.name} SET timezone = 'Europe/Berlin'")
    pipeline.capture("t")
    month = "date_trunc('month', due)"
    options = ["--latest-rows", pipeline.topic("t"), "--key=id", "--time-zone=Europe/Berlin"]

    text = f"select id, extract(epoch from {month}) n, {month}::text began, {month} m from t"
    said = pipeline.command("sql", text, *options, "--into", "zoned", "--until-end")
    assert "date_trunc" not in said
    assert "equal" in pipeline.command("jobs", "verify", "zoned", "--query", text)


def test_a_lookup_ignores_padding_and_case(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    with Admin(pipeline.servers) as admin:
        admin.create_topic("logins")
        admin.produce("logins", [Record({"mail": "BO@X", "state": "paid"})])
    pipeline.capture("t")
    text = "select id, price * amount n from logins join t using (mail) where code = state"
    options = ["--latest-rows", pipeline.topic("t"), "--into", "known", "--until-end"]
    assert "PostgreSQL" not in pipeline.command("sql", text, *options)
    with closing(TableClient(pipeline.servers)) as client:
        assert answer(client, "select id, n from known")[0] == [(1, 178.5)]
