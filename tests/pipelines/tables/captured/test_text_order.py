"""PostgreSQL judges the order of captured text: it is equal, or the query is refused."""

from __future__ import annotations

import re
import unicodedata
from contextlib import closing
from itertools import product
from random import Random

import duckdb
import pyarrow as pa
import pytest

from raftlog.pipelines.tables.changes.text_order import COLLATION, LOCALE, OTHER_CHARACTER
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sql.captured.queries import OtherAnswer
from raftlog.pipelines.tables.sql.engine import query
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.seeds import SEED

pytestmark = pytest.mark.long

SCHEMA = r"""
CREATE TABLE t (
    id int PRIMARY KEY, name text COLLATE "en-US-x-icu", city varchar(20) COLLATE "de-x-icu",
    code text COLLATE "C", odd text COLLATE "en-US-x-icu", swedish text COLLATE "sv-x-icu"
);
INSERT INTO t VALUES
    (1, 'Zoe', 'bonn', 'b', 'anna', 'ä'), (2, 'anna', 'Köln', 'B', U&'a\200Bnna', 'z'),
    (3, 'Émile', 'Kiel', 'a', 'b', 'a'), (4, 'Ben', 'bonn', 'A', 'c', 'b'),
    (5, 'Anna', 'Bonn', '_', 'd', 'c'), (6, 'de la Cruz', NULL, 'c', 'e', 'd'),
    (7, NULL, 'Ulm', 'C', 'f', 'e'), (8, '_x', 'Ährenfeld', 'd', 'g', 'f'),
    (9, 'Ben', 'Ulm', 'D', 'h', 'g');
"""
EQUAL = (
    "select name from t order by name",
    "select name, odd from t order by name, id limit 3",
    "select id, name n from t order by n desc, 1 limit 4 offset 1",
    "select * from t order by 2, code",
    "select city, min(name), max(name) from t group by city order by city",
    "select name, count(*) from t group by name having max(city) > 'c' order by 1",
    "select distinct name from t order by 1",
    "select id from t where name < 'b' or name between 'e' and 'F' order by code",
    "select id, name = 'anna', name like 'a%', name in ('Ben', 'zoe') from t order by name, id",
    "select id, rank() over (order by name), min(name) over (partition by city) from t order by id",
    "select string_agg(name, ',' order by name), array_agg(id order by city desc, id) from t",
    "select string_agg(distinct name, ',' order by name), count(distinct name) from t",
    "select id from t order by lower(name), upper(trim(name)), id",
    "select id from t order by left(name, 1) || ' ' || substr(name, 2)::text || id, id",
    "select id from t order by concat(replace(name, 'a', 'Y'), id)",
    "select id from t order by coalesce(nullif(name, 'Ben'), 'Nobody'), id",
    "select id from t order by case when id > 6 then 'c' else name end, id",
    "select 'b' x union all select name from t order by 1",
    "with u as (select lag(name) over (order by id) n from t) select n from u order by n",
    "select a.id, b.id from t a join t b on a.name < b.name order by 1, 2",
    "select name from t a join t b using (name) order by name",
    "select id from t where name in (select name from t where id < 5) order by name, id",
    "select id from t where 'Ben' in (select name from t) "
    "and name not in (select max(name) from t) order by name, id",
    "select id from t where name in (select lower(name) from t) or id < 3 order by name, id",
    "select id from t a where exists (select 1 from t b where b.name < a.name) order by name, id",
    "select (select max(b.name) from t b where b.city = a.city) from t a order by city, id",
    "select distinct on (city) city, name from t order by city, name",
    "select name from t except select name from t where id > 6 order by 1",
    "select name, count(*) from t group by rollup (name) order by 1, 2",
    "select a.id, b.id from t a full join t b on a.name = lower(b.name) order by a.name, 1, 2",
    "select id from t where name > (select min(name) from t where id < 6) order by id",
    'select min(name), min(name collate "C"), min(odd collate "C") from t',
    "select count(distinct odd), min(name) from t",
)
REFUSED = (
    "select id from t order by swedish",
    "select id from t order by odd",
    "select id from t where name < 'a\u200bnna'",
    "select greatest(name, 'b') from t",
    "select percentile_disc(0.5) within group (order by name) from t",
    "select id from t order by split_part(name, ' ', 1)",
    "select id from t order by name || code",
    "select id from t where (name, id) > ('b', 1)",
    "select id from t where name > all (select name from t where id in (2, 4)) order by id",
    # With the collation, DuckDB would take `anna` as equal to the odd one.
    "select id from t where name = odd order by name",
    "select name from t a join (select odd as name from t) b using (name) order by a.name",
    "select min(name) from t group by coalesce(odd, name)",
)


def test_sorted_text_is_equal_or_refused(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture("t")
    with closing(TableClient(pipeline.servers)) as client:

        def ours(text: str) -> object:
            try:
                topics = [pipeline.topic("t")]
                with query(client, text, warn=pytest.fail, latest_rows=topics) as rows:
                    table = rows.read_all()
            except OtherAnswer as refusal:
                return str(refusal)
            own = [each for each in table.schema.names if not each.startswith("_")]
            return list(zip(*(each.to_pylist() for each in table.columns[: len(own)]), strict=True))

        answers = {text: ours(text) for text in EQUAL}
        assert {
            text: rows for text, rows in answers.items() if rows != pipeline.database.run(text)
        } == {}
        assert [text for text in REFUSED if 'collate "C"' not in str(ours(text))] == []
        assert "U+200B" in str(ours("select id from t order by odd"))


def test_the_listed_characters_and_locales_have_one_order(pipeline: Pipeline) -> None:
    random = Random(SEED)
    listed = [each for each in map(chr, range(2**16)) if not OTHER_CHARACTER.match(each)]
    letters = [each for each in listed if each < "\u3000"]
    common = [each for each in letters if each <= "·"]
    # A character such as `ĳ` might be equal to the ones that it stands for.
    spelled_out = (unicodedata.normalize("NFKC", each) for each in listed)
    texts = {
        *listed,
        *(each for each in spelled_out if not OTHER_CHARACTER.search(each)),
        *map("".join, product(common, repeat=2)),
        *("".join(random.choices(letters, k=3)) for _ in range(5000)),
    }
    with duckdb.connect() as database:
        database.register("texts", pa.table({"text": list(texts)}))
        rows = database.sql(f"select distinct text collate {COLLATION} from texts order by 1")
        ours = [text for (text,) in rows.fetchall()]
    assert len(ours) == len(texts)

    with pipeline.database.server.connect() as connection:

        def sorted_by(collation: str, texts: list[str]) -> list[str]:
            text = f'select text from unnest(%s::text[]) text order by text collate "{collation}"'
            return [text for (text,) in connection.execute(text, [texts[::-1]])]

        assert sorted_by("en-US-x-icu", ours) == ours
        sample = sorted_by("en-US-x-icu", [*letters, "aa", "ae", "ch", "ij", "côte", "coté"])
        for (name,) in connection.execute("select collname::text from pg_collation").fetchall():
            if re.fullmatch(f"{LOCALE}-x-icu|unicode", name):
                assert sorted_by(name, sample) == sample, name
