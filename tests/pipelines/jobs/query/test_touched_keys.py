"""To compute only the touched keys gives the same target as to compute everything."""

from collections.abc import Sequence
from contextlib import closing
from random import Random
from typing import Any

import pyarrow as pa
import pytest

from raftlog.pipelines.jobs.query import stored_rows, touched_keys, window_rows
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import RECORD_ERRORS, Query
from raftlog.pipelines.jobs.query.row_records import RowRecords
from raftlog.pipelines.jobs.query.stored_rows import ROW_ID, StoredRows
from raftlog.pipelines.jobs.query.touched_keys import Part, TouchedKeys
from raftlog.pipelines.jobs.query.view_rows import ViewRows
from raftlog.pipelines.jobs.runtime.work import Obstacle
from tests.seeds import sized

COLUMNS = pa.schema(dict.fromkeys(("id", "x", "y"), pa.int64()))
STORED = COLUMNS.append(pa.field(ROW_ID, pa.string()))


class Bench:
    """A view without a cluster."""

    def __init__(self, text: str, key: Sequence[str], names: Sequence[str], **more: Any) -> None:
        options = Options(text=text, target="out", key=tuple(key), latest=tuple(names), **more)
        self.query = Query(options, names, warn=print)
        self.close = self.query.close
        self.tables = {name: StoredRows(self.query.database, name) for name in names}
        for name, rows in self.tables.items():
            rows.reset(STORED)
            self.query.use_table(name, rows, COLUMNS, {})
        self.query.bind(COLUMNS)
        self.touched = TouchedKeys(self.query, key)
        self.encode = RowRecords(key, is_text=False, guessed=frozenset(), warn=print).of_view
        self.written = ViewRows(self.query.database, self.encode, print)
        self.written.recall([], partition_count=1)
        self.target: dict[bytes, bytes | None] = {}

    def put(self, table: str, rows: dict[int, Sequence[int | None] | None]) -> None:
        self.tables[table].remove(pa.array(map(str, rows)))
        added = [
            {"id": n, "x": row[0], "y": row[1], ROW_ID: str(n)} for n, row in rows.items() if row
        ]
        self.tables[table].add(pa.Table.from_pylist(added, STORED))

    def step(self) -> Part:
        part = self.touched.compute(self.tables)
        for batch in self.written.changes(part.rows, part.scope):
            self.target |= {each["key"]: each["value"] for each in batch.to_pylist()}
        self.touched.note_written(self.tables)
        expected = zip(*self.encode(self.query.view_rows()), strict=True)
        assert sorted(each for each in self.target.items() if each[1]) == sorted(expected)
        return part


def generated(random: Random) -> tuple[str, list[str], list[str]]:
    """Return a query, its key and its tables."""
    names = set()

    def table() -> str:
        names.add(name := random.choice("abc"))
        return name

    def usually(usual: str, *others: str) -> str:
        text = usual if random.random() < 0.75 else random.choice(others)
        return text.replace("TABLE", table()) if "TABLE" in text else text

    def value(*aliases: str) -> str:
        column = f"{random.choice(aliases)}.{random.choice(COLUMNS.names)}"
        return usually(column, f"coalesce({column}, 1)", f"({column} % 2)")

    def source() -> str:
        return usually(
            "TABLE",
            "(select id, y as x, x as y from TABLE where id > 0)",
            "(select id, 1 as x, y from TABLE)",
            "(from TABLE order by x, id limit 2)",
            "(select min(id) as id, x, count(*) as y from TABLE group by x)",
        )

    aliases = ["p"]
    sources = f"{source()} p"
    for alias in "qr"[: random.choice((0, 1, 1, 2, 2))]:
        kind = usually(random.choice(("inner", "left")), "left", "left", "right", "full")
        condition = f"{value(alias)} {usually('=', '<', 'is not distinct from')} {value(*aliases)}"
        aliases.append(alias)
        more = f"{value(*aliases)} = {value(*aliases)}"
        sources += f" {kind} join {source()} {alias} on {condition}"
        sources += usually("", f" and {more}", f" or {more}")
    condition = usually(
        "true",
        f"{value(*aliases)} is null",
        f"{value(*aliases)} = {value(*aliases)}",
        f"{value(*aliases)} not in (select x from TABLE where id < 2)",
        f"exists (from TABLE s where s.x = {value(*aliases)})",
    )
    total = " + ".join(f"coalesce({alias}.y, 7)" for alias in aliases)
    if random.random() < 0.5:
        keys = [value(*aliases) for _ in range(random.randint(1, 2))]
        total = f"sum({total})"
        ending = usually("group by all", "group by all having count(*) > 1")
    else:
        keys = [f"{alias}.id" for alias in aliases]
        total = usually(total, f"sum({total}) over ()", "(select max(y) from TABLE)")
        ending = ""
    ending += usually("", " order by all", " order by all limit 3")
    items = ", ".join(f"{each} as k{n}" for n, each in enumerate(keys))
    text = f"select {total} as v, {items} from {sources} where {condition} {ending}"
    return text, [f"k{n}" for n in range(len(keys))], sorted(names)


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 20))]
)
@pytest.mark.seeded
def test_generated_queries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:
        monkeypatch.setattr(stored_rows, "DELETED_BYTES_MIN", 0)
        monkeypatch.setattr(window_rows, "COMPARED_ROWS_MIN", 1)
        monkeypatch.setattr(touched_keys, "JOINED_VALUES_MIN", 1)
    random = Random(seed)
    values = (None, 0, 1, 2, 3)
    partial_count = 0
    for query_count in range(1, 200):
        text, key, names = generated(random)
        print(text)
        with closing(Bench(text, key, names)) as bench:
            for name in names:
                bench.put(name, {n: random.choices(values, k=2) for n in range(5)})
            for _ in range(7):
                for name in random.choices(names, k=random.randint(1, 2)):
                    row = random.choices(values, k=2) if random.random() < 0.75 else None
                    bench.put(name, {random.randrange(6): row})
                partial_count += bench.step().scope is not None and " join " in text
        if partial_count and query_count >= sized(ci=6, soak=12):
            return
    pytest.fail("hardly any join has computed only its touched keys")


@pytest.mark.parametrize(
    "text",
    [
        "select a.id, b.y from a join b on b.id = a.x",
        "select * from a left join b using (x)",
        "select a.id, a.y + b.y - 1 v from a join b using (x)",
        "select date_trunc('day', to_timestamp(a.id * 90000)) id, b.y from a join b using (x)",
        "select /* it's */ chr(160) || a.id id, b.y from a join b using (x)",
        "select b.id, sum(a.y) v from a, b where a.x = b.id group by 1",
        "select a.id::decimal(9, 2) id, b.y from a join b using (x)",
        "select md5(a.id::varchar)::uuid id, b.y from a join b using (x)",
        "select nullif(a.id, 3) id, b.y from a join b using (x)",
        "select to_timestamp(a.id) id, b.y from a join b using (x)",
        "select ('''\\xff' || a.id)::blob id, b.y from a join b using (x)",
    ],
)
def test_a_change_on_either_side_computes_only_its_rows(text: str) -> None:
    with closing(Bench(text, ["id"], ["a", "b"])) as bench:
        for name in "ab":
            bench.put(name, {n: (n, 0) for n in range(9)})
        bench.step()
        assert bench.touched.method == "only the touched keys"
        for name in "ab":
            bench.put(name, {3: (3, 1), 4: (4, 1)})
            assert len(bench.step().rows) == 2
        bench.put("b", {**{n: (n, 2) for n in range(6)}, 6: None})  # These keys take a join.
        assert bench.step().scope


@pytest.mark.parametrize(
    "text",
    [
        "select id, random() r from a",
        "select id, current_date d from a",
        "select distinct on (x) id from a",
        "select id, count(*) n from a group by rollup (id)",
        "select max(id) id from a group by x",
        "select * replace (x as id) from a",
        "select id from a union select x from a",
        "select id::double id from a",
        "select id, age(to_timestamp(x)) v from a",
        "select round(x / 9)::varchar id, sum(y) v from a group by round(x / 9)",
    ],
)
def test_anything_unknown_computes_all(text: str) -> None:
    with closing(Bench(text, ["id"], ["a"])) as bench:
        bench.step()
        assert bench.step().scope is None
        assert str(bench.touched.method).startswith("all rows, because")


@pytest.mark.parametrize("bad", [(2, 1000), (3, 0)], ids=["cast", "duplicate"])
def test_a_failed_step_keeps_its_touched_keys(bad: tuple[int, int]) -> None:
    with closing(Bench("select x, y::tinyint y from a", ["x"], ["a"])) as bench:
        bench.put("a", {n: (n, 0) for n in range(9)})
        bench.step()
        bench.put("a", {1: (1, 5), 2: bad})
        with pytest.raises((*RECORD_ERRORS, Obstacle)):
            bench.step()
        bench.put("a", {2: None})
        assert bench.step().scope


def test_large_values_that_fit_into_memory_can_be_replaced() -> None:
    with closing(Bench("select id from a", ["id"], ["a"], memory_bytes=2**27)) as bench:
        rows = StoredRows(bench.query.database, "documents")
        rows.reset(pa.schema({"text": pa.string(), ROW_ID: pa.int64()}))
        texts = pa.repeat("x" * 100_000, 100)
        for start in [*range(0, 1000, 100)] * 2:
            ids = pa.array(range(start, start + 100))
            rows.remove(ids)
            rows.add(pa.table([texts, ids], schema=rows.schema))
        assert len(rows) == 1000
