"""PostgreSQL judges the list of known uses: with random expressions, and by what it leaves out."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from random import Random
from typing import Any

import duckdb
import psycopg
import pyarrow as pa
import pytest

from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables.changes.latest import LatestRows
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.declared import wanted_by_topic
from raftlog.pipelines.tables.query_uses import ColumnUses
from raftlog.pipelines.tables.sql.captured import known, unlisted
from raftlog.pipelines.tables.sql.captured.editor import Editor, meaning_of
from raftlog.pipelines.tables.sql.captured.queries import Captured, OtherAnswer
from raftlog.pipelines.tables.sql.captured.texts import WITHOUT_ZEROS
from raftlog.pipelines.tables.sql.scopes import Column, Scope
from raftlog.pipelines.tables.sql.tables import converted_text
from raftlog.pipelines.tables.sql.tree import Trees
from raftlog.pipelines.tables.table import Cut
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.seeds import seeds, sized

from .known_uses import (
    LITERALS,
    READINGS,
    ROW_COUNT,
    TAME_ROW_COUNT,
    Expression,
    Generator,
    is_close,
    normalized,
    table_statements,
)

pytestmark = pytest.mark.long

ATTEMPTS_MAX = 40  # To get an answer from both sides for one use.
ZONES = ("UTC", "Europe/Berlin")
TIED = ("citext", *known.types_of("interval"))  # Equal values may have other spellings.
NESTED_COUNT = sized(ci=300, soak=2500)
# The facts of a column's values are collected only for a query that may need them.
NEEDS_ALL_FACTS = "upper / ->>0 ->>1 ->>2 ->>3 ->>'n' ->>'s' ->>'a b' ->>'o'"


class Judge:
    """Runs expressions over the captured table, and over the table itself."""

    def __init__(self, table: LatestRows, ours: Any, theirs: Any) -> None:
        self.wrong: list[str] = []
        self.last_obstacle = ""
        self.was_tame = False  # True if the last verdict left out the rows with extremes.
        self._ours = ours
        self._theirs = theirs
        self._meanings = {"t": table.meanings}
        self._columns = {"t": [Column(name) for name in table.schema.names]}
        typed = unlisted.typed_columns(table.meanings)
        self._scope = Scope({}).within([Column(name, usual) for name, usual in typed.items()])
        self._trees = Trees(ours)
        self.use_zone("UTC")

    def use_zone(self, zone: str) -> None:
        self._zone = zone
        for each in (self._ours, self._theirs):
            each.execute(f"set TimeZone = '{zone}'")

    def converted(self, text: str) -> tuple[str, list[str]]:
        warnings: list[str] = []
        captured = Captured(self._meanings, warnings.append)
        uses = ColumnUses(["t"])
        arguments = (self._ours, text, {}, lambda: self._columns, uses, captured)
        try:
            return converted_text(*arguments, may_bind=True), warnings
        except OtherAnswer as refusal:
            return text, [str(refusal)]

    def type_of(self, expression: Expression) -> str:
        uses = unlisted.Uses(Editor(self._trees, zone=self._zone), lambda *_: [])
        return meaning_of(uses.visit(self._trees.expression(expression.sql), self._scope)).name

    def compare(self, expression: Expression, kind: str, form: str) -> str | None:
        """Return "equal" or "close". Return None for a warning, an error, or only nulls."""
        readings = READINGS.get(kind, ("{}", "{}"))
        ours, theirs = map(str.format, readings, expression[:2], strict=False)
        rest = "group by id % 3 order by id % 3" if form == "ordered set" else "order by t.id"
        last_ids = [TAME_ROW_COUNT] if expression.is_tame else [ROW_COUNT, TAME_ROW_COUNT]
        for last_id in last_ids:
            source = f"from t where id <= {last_id} {rest}"
            try:
                expected = self._values(self._theirs.execute(f"select {theirs} {source}"), kind)
                text, warnings = self.converted(f"select {ours} {source}")
                if warnings:
                    self.last_obstacle = f"{ours}: {warnings}"
                    if "not known" in warnings[0]:
                        self.wrong.append(f"{ours}: {warnings[0]}")
                    return None
                found = self._values(self._ours.sql(text), kind)
            except (psycopg.Error, duckdb.Error, OverflowError) as error:
                self.last_obstacle = f"{ours}: {error}"
                continue
            self.was_tame = last_id == TAME_ROW_COUNT
            return self._verdict(ours, found, expected, form)
        return None

    def _values(self, cursor: Any, kind: str) -> list[Any]:
        if isinstance(cursor, psycopg.Cursor):
            values = [value for (value,) in cursor.fetchall()]
        else:
            values = cursor.to_arrow_table()[0].to_pylist()
        return [normalized(each, kind, self._zone) for each in values]

    def _verdict(self, sql: str, found: list[Any], expected: list[Any], form: str) -> str | None:
        if form == "rows":
            found, expected = (sorted(each, key=repr) for each in (found, expected))
        if found == expected:
            self.last_obstacle = f"{sql}: only nulls"
            return "equal" if any(each is not None for each in found) else None
        different = [pair for pair in zip(found, expected, strict=True) if pair[0] != pair[1]]
        if any(isinstance(each, float) for each in found + expected) or re.search(
            r"avg\(| / |\(38,12\)", sql
        ):
            different = [pair for pair in different if not is_close(*pair)]
        if different:
            self.wrong.append(f"{sql}: here and in PostgreSQL {different[:3]}")
        return "close"


def can_be_nested(use: known.Use, kind: str) -> bool:
    may_be_tied = kind in TIED and re.match("min|max|greatest|least", use.sql)
    return not (may_be_tied or use.group.needs_utc or use.group.form in ("rows", "ordered set"))


@contextmanager
def judge_of(pipeline: Pipeline, random: Random) -> Iterator[Judge]:
    pipeline.database.run(*table_statements(random))
    pipeline.capture("t")
    name = pipeline.topic("t")
    wanted = replace(wanted_by_topic((), read=[name], topics=[name])[name], query=NEEDS_ALL_FACTS)
    with closing(TableClient(pipeline.servers)) as client:
        topic = client.find(name)
        cut = Cut(topic.offsets)
        table = LatestRows(client, topic, cut, Events(), registry=None, wanted=wanted)
        rows = pa.Table.from_batches(batch for batch, _ in table.chunks(cut, Events()))
    database = pipeline.database
    with (
        duckdb.connect(config={"threads": 1}) as ours,
        database.server.connect(database.name) as theirs,
    ):
        ours.from_arrow(rows).create("t")
        yield Judge(table, ours, theirs)


@pytest.mark.parametrize("seed", seeds(200, short=0, long=1))
def test_each_known_use_gives_postgresqls_answer(pipeline: Pipeline, seed: int) -> None:
    random = Random(seed)
    generator = Generator(random)
    with judge_of(pipeline, random) as judge:

        def is_judged(use: known.Use, *, may_nest: bool) -> bool:
            judge.use_zone("UTC" if use.group.needs_utc else random.choice(ZONES))
            expression = generator.expression(use, may_nest=may_nest)
            kind = judge.type_of(expression)
            verdict = judge.compare(expression, kind, use.group.form)
            # Other digits of a double would grow, or decide a comparison.
            if verdict == "equal" and can_be_nested(use, kind):
                generator.add(kind, expression._replace(is_tame=judge.was_tame))
            return verdict is not None

        never = [
            f"never judged: {use.sql}, at last {judge.last_obstacle}"
            for use in known.USES
            if not any(is_judged(use, may_nest=False) for _ in range(ATTEMPTS_MAX))
        ]
        groups = [known.uses_of(group) for group in known.GROUPS]
        for _ in range(NESTED_COUNT):
            is_judged(random.choice(random.choice(groups)), may_nest=True)
    if never or judge.wrong:
        pytest.fail("\n".join(dict.fromkeys([*never, *judge.wrong])), pytrace=False)


def test_the_literals_of_that_test_are_those_of_the_list() -> None:
    assert LITERALS.keys() == known.LITERALS.keys()
    for name, literals in LITERALS.items():
        assert all(re.fullmatch(known.LITERALS[name].pattern, each) for each in literals)


# The columns and the use that the refusal or the warning names, and the query.
UNLISTED = (
    ("nights", "`lower(daterange)`", "select lower(nights)::text from t"),
    ("nights", "`upper(daterange)`", "select 1 from t where upper(nights) is null"),
    ("nights", "sorting daterange", "select id from t order by nights"),
    ("nights", "grouping daterange", "select distinct nights from t"),
    ("nights", "joining daterange", "select 1 from t join t b using (nights)"),
    ("nights", "comparing daterange", "select nights in (select nights from t) from t"),
    ("note", "`format('Dear %s', text)`", "select format('Dear %s', note) from t"),
    ("note", "`regexp_matches(text, 'a')`", "select regexp_matches(note, 'a') from t"),
    ("note", "`text ~ '\\mis'`", "select note ~ '\\mis' from t"),
    ("note", "`substring(text, '2')`", "select substring(note, '2') from t"),
    ("note", "`.reverse()`", "select note.reverse() from t"),
    ("i", "`generate_series(1, integer)`", "select generate_series(1, i) from t"),
    ("instant", "`timestamptz at time zone 'UTC+2'`", "select instant at time zone 'UTC+2' from t"),
    ("day", "`extract(julian from date)`", "select extract(julian from day) from t"),
    ("instant", "`timestamptz - interval`", "select instant - interval '1 month 5 hours' from t"),
    ("day", "`nullif(date part, '1.5')`", "select nullif(extract(month from day), '1.5') from t"),
    ("mail, note", "`in(citext, text, citext)`", "select mail in (note, mail) from t"),
    ("code, note", "`coalesce(char, text)`", "select coalesce(code, note) from t"),
    ("opens", "`coalesce(time, '09:00')`", "select coalesce(opens, '09:00') from t"),
    ("doc", "`coalesce(jsonb part, jsonb)`", "select coalesce(doc->'n', doc) from t"),
    ("name", "`upper(collated text)`", 'select upper(name collate "C") from t'),
    ("i, f", "`lag(double, 1, double)`", "select lag(round(i), 1, f) over () from t"),
    ("day, local", "`coalesce(trunc", "select coalesce(date_trunc('year', day), local) from t"),
    ("day", "`least(truncated", "select least(date_trunc('year', day), '2024-03-31 02:30') from t"),
    ("doc", "`coalesce(jsonb, '[1,2]')`", "select coalesce(doc, '[1,2]') from t"),
    ("day", "`date part = '1.5'`", "select extract(month from day) = '1.5' from t"),
    ("i, cents", "`nullif(integer, numeric(p,s))`", "select nullif(i, cents) from t"),
    ("cents, f", "`nullif(numeric(p,s), double)`", "select nullif(cents, f) from t"),
    ("cents, fine", "`numeric::text`", "select nullif(cents, fine)::text from t"),
    ("f", "`round(double)`", "select round(sign(f) / 2) from t"),
    ("doc", "`jsonb key ->> 'o'`", f"select {WITHOUT_ZEROS.format('doc')} ->> 'o' from t"),
    ("code", "a padded value differs", "select 1 from t group by coalesce(code, 'paid')"),
    ("cents", "`sqrt(numeric(p,s))`", "select sqrt(cents) from t"),
    ("cents", "`numeric::text`", "select coalesce(cents, 0)::text from t"),
    ("f", "`double::text`", "select f::text, f::text from t"),
    ("sizes", "`array_extract(integer[], -1)`", "select sizes[-1] from t"),
    (
        "note",
        "`reverse(text)`",
        "with a(x) as (select lower(note) from t) select reverse(x) from a",
    ),
    ("note", "`reverse(text)`", "select reverse(x) from (select 'a' x union select note from t)"),
    ("note", "`reverse(text)`", "select reverse((select max(note) from t))"),
    ("note", "`reverse(text)`", "select note x, reverse(x) from (select * from t)"),
    ("note", "`reverse(text)`", "select reverse(x) from t, lateral (values (note)) v(x)"),
    ("note", "`reverse(text)`", "select sum(i) filter (where reverse(note) > 'a') over () from t"),
    ("note", "`reverse(text)`", "select 1 from t join range(3) on reverse(note) = 'a'"),
    ("tags", "`reverse(text)`", "select reverse(x) from t, unnest(tags) u(x)"),
    ("tags", "`all` of an array", "select 1 from t where 'a' <> all(tags)"),
    ("tags", "`all` of an array", "select 1 from t where flag and not 'a' = any(tags)"),
    ("tags", "`all` of an array", "select 'a' = any(tags) from t"),
    ("i", "`array_agg(distinct …)`", "select array_agg(distinct i) from t"),
    ("r", "a RANGE frame of real", "select count(*) over (order by r range 0.1 preceding) from t"),
    ("i", "a whole row", "select count(b) from t left join (select i from t) b on false"),
    ("i, day", "a null in a row", "select (i, day) is null from t"),
    ("i, id", "a null in a row", "select (i, id) <> (1, 2) from t"),
    ("count(*)", "`format('%s', integer)`", "select format('%s', count(*)) from t"),
    ("id", "`format('%s', integer)`", "select format('%s', rank() over (order by id)) from t"),
    ("flag", "`numeric::text`", "select (case when flag then 2.5 else 1 end)::text from t"),
    ("i", "combining integer with text", "select i from t union all select '3'"),
    (
        "day, local",
        "combining truncated date with timestamp",
        "select date_trunc('year', day) from t union select local from t",
    ),
    ("local", "`timestamp < '2024-01-31 9", "select local < '2024-01-31 9:00 PM' from t"),
    ("instant", "`timestamptz < '2024", "select instant < '2024-03-30 17:00 PST' from t"),
    ("day", "`'03/04/24'::date`", "select day > date '03/04/24' + 1 from t"),
    ("day, local", "`in(date, timestamp", "select day in (local, '2021-01-03 12:30') from t"),
    ("cents", "`floor(approximate product)`", "select floor(cents / 1e-2) from t"),
    ("cents", "`power(1.5, 2)`", "select cents * (power(1.5, 2) + 1) from t"),
    ("cents", "`round(approximate product, 2)`", "select round(cents * 5e-1, 2) from t"),
    ("id", "ORDER BY means the column", "select id::text from t order by id"),
    ("doc", "`->` takes the whole condition", "select 1 from t where doc->'n' is null"),
    ("note", "syntax such as", "select note from t union by name select 'a' note"),
)
QUIET = (
    "select code, avg(cents), round(avg(cents), 2), sum(cents) / sum(fine) from t group by code "
    "having avg(cents) > 10 order by avg(cents)",
    "select round(100.0 * count(*) filter (where flag) / count(*), 1) from t",
    "select sum(f::bigint) / max(i), sum(cents) / nullif(count(*), 0) from t",
    "select code, sum(cents * (1 - fine) * (1 + fine)), avg(i), count(*) from t "
    "where day <= date '1998-12-01' - interval '90' day group by code order by code",
    "select extract(year from day) y, sum(case when code = 'paid' then cents else 0 end) from t "
    "where note not like '%a%' and fine between 0.06 - 0.01 and 0.07 group by y order by y",
    "select substring(code from 1 for 2), count(distinct i) from t a where i not in (1, 2, 3) "
    "and not exists (select * from t where t.i = a.id) and cents > (select min(cents) from t) "
    "group by 1 having sum(cents) > 300",
    "select date_trunc('month', instant), round(sum(cents), 2), count(*) filter (where flag) "
    "from t where instant > now() - interval '7 days' and day < current_date group by rollup (1)",
    "select *, row_number() over (partition by rank order by local), flag is not true from t",
    "select id, nights from t union all select id, nights2 from t",
    "select rank, note, i, day from t union select 'low', 'all', null, local from t",
    "select (i, note) in (select id, name from t), (id, 1) < (3, id) from t",
    "select coalesce(2 = any(sizes), false), case when 2 = any(sizes) then 1 end from t "
    "where (flag or 'a' = any(tags)) and i <> all(array[1, 2])",
    "select 1 from t join t b on t.i = any(b.sizes) where t.tags @> array['a', 'b']",
    "select array_agg(distinct i order by i), 'Q' || date_part('quarter', min(day)) from t",
    "select sum(i) over (order by instant range interval '7 days' preceding), "
    "doc->'in'->0->>'s', round(extract(day from day) / 2) from t",
    "select extract(epoch from local2 - local) / 3600, date_part('year', day)::int from t",
    "select reverse('abc'), format('{}', n) from t, range(3) r(n)",
    "select count(*) over (partition by i), count(*) filter (where flag) over () * 2 from t",
    "select coalesce(opens, time '09:00'), coalesce(took, interval '0 days') from t",
    "select coalesce(avg(i), 0), coalesce(max(f), 0.5), nullif(max(f), 0.0), "
    "nullif(sum(cents), 0), coalesce(max(instant), max(day), now()), "
    "nullif(extract(epoch from sum(took)), 0) from t",
    "select coalesce(doc, '{}'), coalesce(doc->'in', '[]'), lag(f, 1, 0) over (order by id), "
    "round(extract(day from day) * cents, 2) || ' EUR' from t where cents > '1.5' and r < '0.1' "
    "and extract(year from day) = '2024' and date_trunc('month', day) = '2024-02-01'",
    "select count(*) from t group by coalesce(code, 'absent'), case when flag then code end",
    "select avg(i) * 100 share, sum(extract(epoch from took) / 3600 * cents) from t "
    "where instant > '2024-01-01T10:00:00Z' and day < 'infinity' and local > timestamp "
    "'2024-01-01 9:30' and day > date_trunc('month', current_date) - interval '1' year "
    "group by note || chr(10) order by share",
    "select flag, count(*), sum(id) from t group by rollup (flag) order by 2 desc, sum(id) desc",
    "select floor(extract(epoch from local) / 300) * 300, case when flag then avg(i) * 100 else 0 "
    "end - avg(id) * 2, round(sqrt(max(id))::numeric(38,12), 2) from t group by local, flag",
    "select 1 from t where instant between '2024-01-01' and '2024-01-31 23:59:59' "
    "and day between '2024-01-01' and now()",
    "summarize select id, note from t",
)
# Conditions that random nesting seldom reaches.
EQUAL = (
    "(extract(year from day) * 0 + 0.3) < weight",
    "coalesce(nullif(code, code), 'paid') = coalesce(code, code)",
    "least(code, 'paid') in (greatest(code, 'paid'), coalesce(code, code2))",
    "local + greatest(interval '1 month', interval '900 hours') > local + interval '32 days'",
    "least(least(day, local) - day2, interval '-3 months') < interval '-4 months'",
    "least(interval '3' day * id, interval '1' hour * id * 99) = interval '3' day * id",
)


def test_a_use_that_is_not_listed_is_named(pipeline: Pipeline) -> None:
    with judge_of(pipeline, Random(0)) as judge:
        warned = {text: judge.converted(text)[1] for *_, text in UNLISTED}
        wrong = [
            (text, warned[text])
            for columns, use, text in UNLISTED
            if len(warned[text]) != 1 or not warned[text][0].startswith(f"{columns}: {use}")
        ]
        wrong += [(text, warnings) for text in QUIET if (warnings := judge.converted(text)[1])]
        verdicts = {sql: judge.compare(Expression(sql, sql), "boolean", "value") for sql in EQUAL}
        wrong += [(sql, judge.wrong) for sql in EQUAL if verdicts[sql] != "equal"]
    if wrong:
        pytest.fail("\n".join(map(str, wrong)), pytrace=False)


def test_a_job_keeps_the_warning_and_its_health(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.logged.LOGGED_KEPT_S", 0)
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY, guest text)")
    pipeline.database.run("INSERT INTO t VALUES (1, 'Ann')")
    pipeline.capture("t")
    text = "select id, sqrt(id * 1.5) root from t"
    options = ["--latest-rows", pipeline.topic("t"), "--key", "id", "--into", "letters"]
    warning = "id: `sqrt(numeric(p,s))` is not known"
    assert pipeline.command("sql", text, *options, "--until-end").count(warning) == 1
    described = pipeline.json_of("jobs", "describe", "letters", "--json")
    assert sum(each.startswith("id: `sqrt(") for each in described["warnings"]) == 1
    assert not described["problems"]
