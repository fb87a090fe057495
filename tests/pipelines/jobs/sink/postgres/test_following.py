"""The rules that all tables of changes share: Delta, Iceberg, PostgreSQL and the latest rows."""

from __future__ import annotations

import itertools
import json
import re
import shutil
import warnings
from collections.abc import Iterator
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from deltalake import DeltaTable
from psycopg.rows import dict_row

import raftlog
from raftlog import Admin, Record
from raftlog.pipelines.job_state.gaps import read_gaps
from raftlog.pipelines.jobs.runtime import retries
from raftlog.pipelines.jobs.runtime.work import Stopped
from raftlog.pipelines.jobs.sink.bad_records.repair import Repair
from raftlog.pipelines.jobs.sink.output import Output
from raftlog.pipelines.jobs.sink.sink import Sink
from raftlog.pipelines.jobs.sink.source import cursor
from raftlog.pipelines.jobs.sink.upserts.builder import ChangeBuilder
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.jobs.split_keys import repair_split_keys
from tests.pipelines.tables.envelopes import COLUMNS, UNCHANGED, change, tombstone, unreadable
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.failover

NUMBERS = itertools.count()
SINKS = (*FORMATS, "postgres")
long = pytest.mark.long
only_sinks = pytest.mark.parametrize("table", SINKS, indirect=True)
only_arrow = pytest.mark.parametrize("table", [*FORMATS, "latest"], indirect=True)
NUMERIC_COLUMNS = {"id": "integer", "n": "numeric"}
THIRD = "0.33333333333333333333"


class Table:
    """A topic with two partitions, and a table that follows it."""

    def __init__(self, form: str, admin: Admin, place: Lake | Database) -> None:
        self.form = form
        self.admin = admin
        self.place = place
        self.topic = f"shop{next(NUMBERS)}.public.orders"
        self.notes = ""
        self.mode: tuple[str, ...] = ("--upsert",)
        self._latest: list[dict[str, Any]] = []

    def produce(self, *records: Record) -> None:
        self.admin.produce(self.topic, records)

    def follow(self, *records: Record, options: str = "", status: int = 0) -> Table:
        if records:
            self.produce(*records)
        if self.form == "latest":
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                rows = raftlog.read(self.topic, latest="rows", types=options.split()[1::2])
                self._latest = rows.read_all().to_pylist()
            self.notes = "\n".join(str(each.message) for each in caught)
            return self
        place = self.place
        where = place.option if isinstance(place, Lake) else ("--postgres", place.url)
        arguments = ("sink", self.topic, *where, *self.mode, "--until-end", *options.split())
        self.notes = run_here(*arguments, status=status)[1]
        return self

    def rows(self, suffix: str = "") -> list[dict[str, Any]]:
        if self.form == "latest":
            return self._latest
        if isinstance(self.place, Lake):
            return list((self.place.errors if suffix else self.place).read().to_pylist())
        with self.place.server.connect(self.place.name) as connection:
            cursor = connection.cursor(row_factory=dict_row)
            return cursor.execute(f"SELECT * FROM orders{suffix} ORDER BY _offset").fetchall()

    def values(self, name: str = "n") -> dict[int, Any]:
        found = {row["id"]: row[name] for row in self.rows()}
        assert len(found) == len(self.rows())
        return found


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Its cleaner comes often, because tests keep adding segments while they wait for it."""
    with Cluster(1, PATIENT | {"log.cleaner.backoff.ms": 500}) as running:
        yield running


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers) as opened, pytest.MonkeyPatch.context() as patch:
        patch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
        patch.delenv("RAFTLOG_CLIENT_CONFIG", raising=False)
        yield opened


@pytest.fixture(params=[*SINKS, "latest"])
def table(request: pytest.FixtureRequest, cluster: Cluster, admin: Admin, tmp_path: Path) -> Table:
    form = request.param
    place = Lake(form, tmp_path / "orders")
    found = Table(form, admin, request.getfixturevalue("database") if form == "postgres" else place)
    cluster.create_topic(found.topic, partitions=2, config={"cleanup.policy": "delete"})
    return found


def spelled(*values: str) -> list[Record]:
    """Return plain records whose field `n` has these texts of JSON."""
    return [
        Record(f'{{"id": {at}, "n": {n}}}', key=str(at), partition=0) for at, n in enumerate(values)
    ]


def test_a_table_has_the_newest_row_of_each_key(table: Table) -> None:
    table.follow(*(change("r", key, n=0, partition=key % 2) for key in range(4)))
    assert table.values() == dict.fromkeys(range(4), 0)
    table.follow(change("u", 0, n=1), change("u", 0, n=2), change("d", 2), tombstone(2))
    assert table.values() == {0: 2, 1: 0, 3: 0}
    table.follow(change("c", 4, n=1), change("t"), change("c", 6, n=1))
    assert table.values() == {1: 0, 3: 0, 6: 1}
    assert table.follow(change("t"), change("t", partition=1)).rows() == []
    assert table.follow(change("c", 8, n=1)).values() == {8: 1}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_the_advice_that_keeps_the_type_keeps_exact_numbers(table: Table) -> None:
    assert isinstance(table.place, Database)
    table.place.run("CREATE TABLE orders (id bigint)")
    numbers = [2**53 + 1, 9.99, "x", 1e-30]
    records = [Record({"id": at, "n": n}, key=str(at), partition=0) for at, n in enumerate(numbers)]
    table.follow(*records[:2]).follow(*records[2:], status=1)
    table.follow(options=re.findall(r"--types\s+n=\w+", table.notes)[-1])
    found = {at: str(n) for at, n in table.values().items() if n is not None}
    assert found == {0: "9007199254740993", 1: "9.99", 3: "1E-30"}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_an_own_numeric_with_a_scale_does_not_become_text(table: Table) -> None:
    assert isinstance(table.place, Database)
    table.place.run("CREATE TABLE orders (id bigint, n numeric(10,2))")
    *numbers, word = spelled("2.5", "101", '"12B"')
    table.follow(*numbers).follow(word, status=1)
    assert "only a new table" in table.notes
    table.follow(options="--types n=string", status=1)
    assert table.values() == {0: Decimal("2.5"), 1: 101}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_a_numeric_becomes_declared_text_in_place(table: Table) -> None:
    *numbers, word = spelled("101", "2.0", "2.50", "1e3", '"12B"')
    found = table.follow(*numbers).follow(word, options="--types n=string").values()
    assert list(found.values()) == ["101", "2.0", "2.50", "1000", "12B"]


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_an_own_column_of_integers_takes_a_number_after_a_word(table: Table) -> None:
    assert isinstance(table.place, Database)
    table.place.run("CREATE TABLE orders (id bigint, n integer)")
    first, *later = spelled('""', '"n/a"', "7")
    assert table.follow(first).follow(*later).values() == {0: None, 1: None, 2: 7}
    assert "--types" not in table.notes


@pytest.mark.parametrize("table", ["delta", "postgres"], indirect=True)
def test_stored_strings_of_plain_json_stay_strings_in_json(table: Table) -> None:
    values = [("hi", 2.5), ("123", "NaN"), ('{"a": 1}', None), (None, 1), ("123", "NaN")]
    rows = [{"id": at, "text": text, "n": n} for at, (text, n) in enumerate(values)]
    *first, last = (Record(row, key=str(row["id"]), partition=0) for row in rows)
    table.follow(*first, options="--types text=string")
    table.follow(last, options="--types text=json,n=json")
    for name in ("text", "n"):
        found = table.values(name)
        if table.form != "postgres":
            found = {at: text and json.loads(text) for at, text in found.items()}
        assert found == {row["id"]: row[name] for row in rows}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_an_own_column_of_text_has_kept_the_spelling(table: Table) -> None:
    assert isinstance(table.place, Database)
    table.place.run("CREATE TABLE orders (id bigint, n text)")
    table.follow(*spelled("2.50", "101"))
    assert table.follow(options="--types n=string").values() == {0: "2.50", 1: "101"}


@long
@pytest.mark.soak_except(table="delta")
def test_a_repeated_snapshot_may_move_a_key_to_a_partition_that_is_read_first(table: Table) -> None:
    table.follow(change("r", 1, n=1))
    moved = change("r", 1, n=3, partition=1)
    table.follow(change("t", partition=1), moved, status=1)
    assert "in more than one partition" in table.notes
    assert table.follow(change("u", 1, n=2), change("t")).values() == {1: 3}


@long
@pytest.mark.soak_except(table="delta")
def test_a_truncation_of_debezium_removes_the_older_rows_of_all_partitions(table: Table) -> None:
    def create(key: int, ts_us: int) -> Record:
        return change("c", key, n=0, partition=1, columns=None, ts_us=ts_us)

    table.follow(create(1, 10))
    assert table.follow(change("t", columns=None, ts_us=20)).rows() == []
    assert table.follow(create(2, 15), create(3, 25)).values() == {3: 0}


@long
@pytest.mark.soak_except(table="iceberg")
def test_the_clock_of_a_truncation_removes_no_later_rows(table: Table) -> None:
    def create(key: int, partition: int, ts_us: int) -> Record:
        return change("c", key, n=0, partition=partition, columns=None, ts_us=ts_us)

    table.follow(create(1, 0, 10), change("t", columns=None, ts_us=20), create(2, 0, 15))
    assert table.follow(change("t", partition=1, columns=None, ts_us=12)).values() == {2: 0}
    table.follow(change("t", columns=None, ts_us=2**62))
    assert "ts_us in the future" in table.notes
    assert table.follow(create(3, 0, 30), create(4, 1, 30)).values() == {3: 0, 4: 0}


@long
@pytest.mark.parametrize("table", ["latest"], indirect=True)
def test_a_null_payload_is_a_tombstone(table: Table) -> None:
    null = Record({"schema": None, "payload": None}, key=json.dumps({"id": 1}), partition=0)
    assert table.follow(change("c", 1, n=1), change("c", 2, n=2), null).values() == {2: 2}


@long
def test_a_placeholder_keeps_the_earlier_value_or_is_named(table: Table) -> None:
    table.follow(change("r", 1, big="a"), change("r", 2, big="b"), change("r", 4, big="d"))
    table.follow(
        *(change("u", key, n=n, big=UNCHANGED) for key in (1, 3) for n in (1, 2)),
        change("u", 2, big="B"),
        change("u", 2, big=UNCHANGED),
        change("d", 4),
        change("c", 4, big=UNCHANGED),
        status=1,
    )
    assert "_unavailable names its column" in table.notes
    table.follow(change("u", 3, big=UNCHANGED), status=1)
    assert table.values("big") == {1: "a", 2: "B", 3: None, 4: None}
    assert table.values("_unavailable") == {1: None, 2: None, 3: ["big"], 4: ["big"]}
    assert table.follow(change("r", 3, big="c"), status=1).values("_unavailable")[3] is None
    if table.form != "latest":
        assert 'the key {"id": 4} lacks its value of big' in table.follow(status=1).notes
    assert "differs" not in table.follow(change("d", 4)).notes


@long
@pytest.mark.soak_except(table="postgres")
def test_a_topic_without_its_first_records_causes_a_warning(table: Table, cluster: Cluster) -> None:
    table.produce(change("c", 1, n=1), change("c", 2, n=2))
    client = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    for deletion in client.delete_records([TopicPartition(table.topic, 0, 1)]).values():
        deletion.result()
    if table.form == "latest":
        with pytest.raises(raftlog.ClientError, match="its oldest records were deleted"):
            table.follow()
        return
    assert table.follow().values() == {2: 2}
    assert "its oldest records were deleted" in table.notes


@long
def test_columns_are_added_dropped_and_retyped(table: Table) -> None:
    table.follow(change("r", 1, n=1, big="a"))
    columns = {"id": "bigint", "n": "numeric(8,2)", "at": "timestamp without time zone"}
    table.follow(change("c", 2**40, n="2.50", at="2026-02-01T03:04:05.12Z", columns=columns))
    assert table.values() == {1: 1, 2**40: Decimal("2.5")}
    assert table.values("big") == {1: "a", 2**40: None}
    assert table.values("at") == {1: None, 2**40: datetime(2026, 2, 1, 3, 4, 5, 120_000)}
    table.follow(change("c", 3, n="many", columns=COLUMNS | {"n": "text"}))
    assert table.values()[3] == "many"
    assert Decimal(table.values()[1]) == 1


@long
@pytest.mark.soak_except(table="iceberg")
def test_plain_records_with_tombstones(table: Table) -> None:
    def row(key: int, **values: Any) -> Record:
        return Record({"id": key, **values}, key=json.dumps({"id": key}), partition=0)

    table.follow(row(1, n=1), row(2, n=1, none=None), row(3, n=1))
    table.follow(row(1, n=2.5, tags=["a"]), tombstone(2))
    assert table.values() == {1: 2.5, 3: 1}
    assert table.values("tags")[1] in (["a"], '["a"]')


@long
@pytest.mark.soak_except(table="latest")
def test_the_default_encodings_of_debezium(table: Table) -> None:
    found = json.loads(
        (Path(__file__).parents[4] / "pipelines/tables/debezium_default.json").read_bytes()
    )
    table.follow(
        Record(found["value"], key=json.dumps(found["key"])), options="--types a_numeric=string"
    )
    (row,) = table.rows()
    expected = {
        "_key": '{"id":1}',
        "a_numeric": "1234567890123456789012345678901234567890.000000000001",
        "a_decimal": Decimal("12.50"),
        "a_money": Decimal("-1234.56"),
        "a_date": date(2026, 2, 1),
        "a_timestamp": datetime(2026, 2, 1, 3, 4, 5),
        "a_timestamp3": datetime(2026, 2, 1, 3, 4, 5, 120_000),
        "a_timestamptz": datetime(2026, 1, 31, 21, 34, 5, 678_000, UTC),
        "a_bytea": b"\0\xff\\",
        "a_bits": "1000000011",
        "decimals": [Decimal("1.50"), None],
        "dates": [date(2026, 2, 1)],
    }
    assert {name: row[name] for name in expected} == expected
    assert str(row["a_time"]) == "12:30:00"


@long
@pytest.mark.soak_except(table="latest")
def test_declared_types_decode_debezium_without_a_schema(table: Table) -> None:
    record = change("c", 1, total="BOI=", day=20485, at=1769915045120, columns=None)
    types = "--types total=decimal(12,2) --types day=date --types at=timestamp(ms)"
    (row,) = table.follow(record, options=types).rows()
    at = datetime(2026, 2, 1, 3, 4, 5, 120_000, UTC)
    assert (row["total"], row["day"], row["at"]) == (Decimal("12.50"), date(2026, 2, 1), at)


@long
@pytest.mark.soak_except(table="delta")
def test_avro_envelopes_of_debezium(table: Table, tmp_path: Path) -> None:
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 8, "scale": 2}
    micros = {"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"}
    types = {"id": "int", "total": ["null", decimal], "at": micros}

    def record(name: str, fields: dict[str, Any]) -> dict[str, Any]:
        listed = [{"name": field, "type": kind} for field, kind in fields.items()]
        return {"type": "record", "name": name, "fields": listed}

    rows = {"before": ["null", record("Value", types)], "after": ["null", "Value"]}
    schema = tmp_path / "envelope.avsc"
    schema.write_text(json.dumps(record("E", rows | {"source": record("S", {}), "op": "string"})))
    after = {"id": 1, "total": "12.50", "at": 1769915045000001}
    value = json.dumps({"before": None, "after": after, "source": {}, "op": "c"})
    run_here(
        "produce",
        table.topic,
        "--registry",
        "local",
        "--schema",
        str(schema),
        "--key",
        "1",
        stdin=value,
    )
    (row,) = table.follow().rows()
    assert (row["total"], row["at"]) == (Decimal("12.50"), datetime(2026, 2, 1, 3, 4, 5, 1))


@long
@only_sinks
def test_a_repair_revives_no_old_row(table: Table) -> None:
    table.follow(*(change("r", key, n=0) for key in range(5)))
    table.follow(*(change("u", key, n="many") for key in range(4)), unreadable(4), status=1)
    assert "keeps its earlier row in" in table.notes
    assert "5 of 5 records are bad; if" in table.notes
    assert table.values() == dict.fromkeys(range(4)) | {4: 0}
    table.follow(change("u", 1, n=1), change("d", 2), change("d", 3), change("c", 3, n=3), status=1)
    table.follow(options="--types n=string --repair", status=1)
    assert table.values() == {0: "many", 1: "1", 3: "3", 4: "0"}
    assert [bytes(row["_raw_value"]) for row in table.rows("_errors")] == [b"{"]


@long
@only_arrow
@pytest.mark.soak_except(table="delta")
def test_a_value_that_arrow_lacks_is_named_or_kept_as_text(table: Table) -> None:
    columns = {"id": "integer", "n": "numeric(8,2)", "day": "date", "ints": "integer[]"}
    values = {"n": "NAN", "day": "infinity", "ints": [[1], [2]]}
    records = [
        change("c", key, columns=columns, **{name: values[name]}) for key, name in enumerate(values)
    ]
    table.follow(*records, status=1)
    assert "--types n=string would keep it" in table.notes
    assert table.values("_unavailable") == {0: ["n"], 1: ["day"], 2: ["ints"]}
    repair = "" if table.form == "latest" else " --repair"
    table.follow(options=f"--types n=string,day=string,ints=string{repair}")
    found = [table.values(name)[key] for key, name in enumerate(values)]
    assert found == ["NAN", "infinity", "[[1], [2]]"]
    assert set(table.values("_unavailable").values()) == {None}


@only_sinks
@pytest.mark.soak_except(table="postgres")
def test_a_table_differs_until_its_misfits_are_replaced_or_deleted(table: Table) -> None:
    table.follow(*(change("c", key, n=0, big="a") for key in (1, 2)))
    table.follow(*(change("u", key, n="many", big="b") for key in (1, 2)), status=1)
    assert (table.values(), table.values("big")) == ({1: None, 2: None}, {1: "b", 2: "b"})
    difference = table.follow(change("u", 1, n=1), status=1).notes.splitlines()[-1]
    for part in ("orders differs", '{"id": 2}', "the column n (", "can't hold 'many'"):
        assert part in difference
    assert table.follow(change("d", 2)).values("_unavailable") == {1: None}


@long
@only_sinks
@pytest.mark.soak_except(table="iceberg")
def test_an_interrupted_repair_forgets_no_misfit(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(*_: object) -> None:
        raise raftlog.ClientError("crashed")

    table.follow(change("c", 1, n="many"), change("c", 2, n="many"), status=1)
    table.follow(change("u", 2, n=2), status=1)
    with monkeypatch.context() as patch:
        patch.setattr(Repair, "remove", crash)
        assert "crashed" in table.follow(options="--repair", status=1).notes
    assert "differs" in table.follow(options="--repair", status=1).notes
    assert [row["_offset"] for row in table.rows("_errors")] == [0]


@long
@pytest.mark.soak_except(table="delta")
def test_a_placeholder_does_not_bring_back_the_value_before_a_misfit(table: Table) -> None:
    def update(key: int, ints: Any) -> Record:
        return change("u", key, ints=ints, columns={"id": "integer", "ints": "integer[]"})

    table.follow(update(1, [1]), update(2, [2]))
    table.follow(update(1, ["many"]), update(1, UNCHANGED), update(2, UNCHANGED), status=1)
    assert table.values("ints") == {1: None, 2: [2]}
    assert table.follow(update(1, UNCHANGED), status=1).values("_unavailable")[1] == ["ints"]
    assert table.follow(update(1, [3])).values("ints") == {1: [3], 2: [2]}


@long
@only_arrow
@pytest.mark.soak_except(table="latest")
def test_a_plain_numeric_takes_the_type_that_its_values_need(table: Table) -> None:
    def add(key: int, n: str) -> dict[int, Any]:
        return table.follow(change("c", key, n=n, columns=NUMERIC_COLUMNS)).values()

    assert str(add(1, "100.50")[1]) == "100.500000000000000000"
    assert add(2, THIRD) == {1: Decimal("100.5"), 2: Decimal(THIRD)}
    table.follow(change("d", 2))
    assert add(2, "1" + "0" * 25) == {1: Decimal("100.5"), 2: Decimal("1e25")}
    texts = add(3, "NAN")
    assert (Decimal(texts[1]), texts[2], texts[3]) == (Decimal("100.5"), "1" + "0" * 25, "NaN")


@long
@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_the_numeric_of_an_earlier_release_keeps_its_type(table: Table, tmp_path: Path) -> None:
    table.follow(change("c", 1, n="0.5", columns=NUMERIC_COLUMNS))
    delta = DeltaTable(tmp_path / "orders")
    layout = json.loads(delta.metadata().configuration["raftlog.columns"])
    assert layout["changes"][1][1] == ["n", "n", "numeric", False, ""]
    earlier = {"raftlog.columns": json.dumps(layout | {"may_widen": False})}
    delta.alter.set_table_properties(earlier, raise_if_not_exists=False)
    table.follow(change("c", 2, n=THIRD, columns=NUMERIC_COLUMNS), status=1)
    assert table.values() == {1: Decimal("0.5"), 2: None}


@long
@pytest.mark.parametrize("table", ["latest"], indirect=True)
def test_sql_computes_with_a_numeric_that_only_text_holds(table: Table) -> None:
    values = ["9", "1" + "0" * 40, "10", THIRD]
    table.produce(*(change("c", k, n=n, columns=NUMERIC_COLUMNS) for k, n in enumerate(values)))
    options = ("--latest-rows", table.topic, "--format", "csv")
    printed, notes = run_here("sql", f'select n from "{table.topic}" order by n', *options)
    assert (printed.replace('"', "").split()[1:], notes) == (sorted(values, key=Decimal), "")
    printed, notes = run_here("sql", f'select sum(n) from "{table.topic}"', *options)
    assert float(printed.split()[-1]) == 1e40
    assert "computes with doubles" in notes


@long
@pytest.mark.soak_except(table="iceberg")
def test_a_vector_can_be_declared_as_a_list(table: Table) -> None:
    table.follow(change("c", 1, big="[1,2.5]"))
    table.follow(change("c", 2, big="[-1e-05,0]"), options="--types big=list<double>")
    assert table.values("big") == {1: [1, 2.5], 2: [-1e-05, 0]}


@long
@only_sinks
@pytest.mark.soak_except(table="postgres")
def test_stop_at_bad_commits_the_changes_before(table: Table) -> None:
    records = [change("c", 1, n=1), change("u", 1, n="many"), change("c", 2, n=1)]
    table.follow(*records, options="--stop-at-bad", status=1)
    assert "offset 1: it is a bad record" in table.notes
    assert table.values() == {1: 1}


@long
@only_sinks
@pytest.mark.soak_except(table="postgres")
def test_a_table_without_a_key_and_a_definition_is_refused(table: Table) -> None:
    assert "give the source table a primary key" in table.follow(change("c", n=1), status=1).notes


@long
@only_sinks
@pytest.mark.soak_except(table="delta")
def test_a_table_remembers_that_it_has_upserts(table: Table) -> None:
    place = table.follow(change("c", 1)).place
    where = place.option if isinstance(place, Lake) else ("--postgres", place.url)
    assert "was created with --upsert" in run_here("sink", table.topic, *where, status=2)[1]


@long
@only_sinks
def test_a_slow_second_sink_does_not_write_older_rows(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.follow(change("c", 1, n=1))
    # For a lake, the other sink commits between the last check and the write.
    is_lake = isinstance(table.place, Lake)
    owner = type(table.place.store()) if isinstance(table.place, Lake) else Output
    name = "_replace" if is_lake else "commit"
    original = getattr(owner, name)

    def late(*arguments: Any) -> None:
        monkeypatch.setattr(owner, name, original)
        table.follow(change("u", 2, n=3))
        original(*arguments)

    monkeypatch.setattr(owner, name, late)
    assert table.follow(change("c", 2, n=2)).values() == {1: 1, 2: 3}
    assert "another sink has written to it" in table.notes


@long
@pytest.mark.parametrize("table", FORMATS, indirect=True)
@pytest.mark.soak_except(table="delta")
def test_a_crash_after_the_bad_records_still_removes_the_old_value(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.follow(change("c", 1, n=1), change("c", 2, n=1))
    with monkeypatch.context() as patch:
        patch.setattr(ChangeBuilder, "_commit_rows", _crash)
        table.follow(change("u", 1, n="many"), status=1)
    assert table.follow(status=1).values() == {1: None, 2: 1}
    assert len(table.rows("_errors")) == 1


def _crash(*_: object) -> None:
    raise raftlog.ClientError("crashed")


@long
@pytest.mark.parametrize("table", FORMATS, indirect=True)
def test_a_commit_writes_only_the_files_with_changed_keys(table: Table) -> None:
    assert isinstance(table.place, Lake)
    store = table.place.store()
    paths = []
    for records in ([change("c", 1), change("c", 2)], [change("c", 3)], [change("u", 3, n=1)]):
        table.follow(*records)
        store.load("any")
        paths.append({file.path for file in store._files()})
    assert paths[0] == paths[1] & paths[2]
    assert len(paths[2]) == 2


@long
@only_sinks
@pytest.mark.soak_except(table="delta")
def test_a_recreated_topic_needs_accept_loss(table: Table, cluster: Cluster) -> None:
    truncation = change("t", columns=None, ts_us=20)
    table.follow(truncation, change("c", 1, n=1, partition=1, ts_us=30), change("c", 2, n=1))
    run_here("topics", "delete", table.topic, "--yes")
    cluster.create_topic(table.topic, partitions=2)
    assert "created again" in table.follow(change("u", 2, n=2, partition=1), status=1).notes
    assert "which empties" in table.notes
    assert table.follow(options="--accept-loss").values() == {2: 2}
    assert "emptying" in table.notes
    assert table.follow(change("c", 3, n=3)).values() == {2: 2, 3: 3}


@long
def test_an_earlier_copy_of_the_cluster_is_noticed(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = tmp_path / "cluster"
    with Cluster(1, PATIENT, directory=files) as own, Admin(own.bootstrap_servers) as admin:
        monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", own.bootstrap_servers)
        tables = [Table(form, admin, Lake(form, tmp_path / form)) for form in FORMATS]
        tables.append(Table("postgres", admin, database))
        topic = tables[0].topic
        lakes = [Lake(form, tmp_path / f"all_{form}") for form in FORMATS]
        places = [(*lake.option, "--partition-by", "day") for lake in lakes]
        places += [("--postgres", database.url, "--table", name) for name in ("history", "fixed")]
        histories = [("sink", topic, *place, "--until-end") for place in places]
        own.create_topic(topic)
        admin.produce(topic, [change("c", 1, n=1)])
        own.kill(1)
        shutil.copytree(files, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        own.restart(1)
        admin.produce(topic, [change("c", 2, n="many"), change("c", 3, n=3)])
        for table in tables:
            table.topic = topic
            table.follow(status=1)
        for history in histories:
            run_here(*history)
        database.run("CREATE PUBLICATION no_deletes_without_a_key FOR TABLE fixed")

        own.kill(1)
        shutil.rmtree(files)
        (tmp_path / "copy").rename(files)
        own.restart(1)
        admin.produce(topic, [change("c", key, n=key) for key in (4, 5, 6)])
        for table in tables:
            assert "before offset 3, was replaced" in table.follow(status=1).notes
            assert table.follow(options="--accept-loss").values() == {1: 1, 4: 4, 5: 5, 6: 6}
            assert "replaced" not in table.follow().notes
            saved = [row for row in table.rows("_errors") if "has lost" in row["_error"]]
            assert sorted(json.loads(row["_raw_value"])["id"] for row in saved) == [2, 3]
        for history in histories:
            assert "was replaced" in run_here(*history, status=1)[1]
            run_here(*history, "--accept-loss")
            run_here(*history)
        for lake in lakes:
            assert [row["id"] for row in lake.column("after")] == [1, 4, 5, 6]
        assert database.run("SELECT id FROM history ORDER BY 1") == [(1,), (4,), (5,), (6,)]
        assert database.value("SELECT count(*) FROM history_errors WHERE _offset = 2") == 1
        assert database.value("SELECT count(*) FROM fixed WHERE id >= 3") == 4
        assert [name for name in own.newest_image().topics if name.startswith("_gaps.")] == [
            "_gaps.sink-postgres-fixed"
        ]


@long
@pytest.mark.parametrize(
    ("table", "is_whole"),
    [("postgres", False), pytest.param("postgres", True, marks=pytest.mark.soak), ("delta", True)],
    indirect=["table"],
)
def test_a_long_pause_matters_only_if_compaction_has_removed_unread_records(
    table: Table, is_whole: bool, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.topic = f"compacted-{table.topic}"
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    cluster.create_topic(table.topic, config=config | {"delete.retention.ms": "1"})
    table.follow(change("c", 1, n=1, big="a"))
    later_ms = cursor.wall_ms() + 2 * 86_400_000
    monkeypatch.setattr(cursor, "wall_ms", lambda: later_ms)
    # The marker of a transaction leaves an offset without a record, as compaction does.
    table.admin.produce(table.topic, [change("c", 2, n=2)], transactional_id=table.topic)
    assert "delete.retention.ms" not in table.follow(change("c", 3, n=3)).notes
    table.produce(Record(None, key=change("d", 2).key, partition=0))
    later_ms += 1000

    def is_compacted() -> bool:
        table.produce(change("u", 3, n=4))
        return not {3, 4} & {record.offset for record in table.admin.consume(table.topic)}

    eventually(is_compacted)
    # A lag does not protect records that had old timestamps when they came, as from a mirror.
    run_here("topics", "alter", table.topic, "--config", f"min.compaction.lag.ms={7 * 86_400_000}")
    # The table's last record is gone too, which is no sign of a replaced log.
    if is_whole:
        assert table.follow(change("c", 4, n=4, new=1, columns=None)).values() == {1: 1, 3: 4, 4: 4}
        assert table.values("new")[4] == 1
    else:
        table.produce(change("u", 1, n=1, big=UNCHANGED))
        assert "delete.retention.ms" in table.follow(status=1).notes
        assert table.follow(options="--accept-loss").values() == {1: 1, 2: 2, 3: 4}
    assert "replaced" not in table.notes


@long
@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_a_large_value_that_compaction_has_removed_causes_a_warning(
    table: Table, cluster: Cluster
) -> None:
    table.topic = f"compacted-{table.topic}"
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    cluster.create_topic(table.topic, config=config)
    table.follow(change("c", 1, big="old"))
    table.produce(change("u", 1, big="new"))

    def is_compacted() -> bool:
        table.produce(change("u", 1, big=UNCHANGED))
        return 1 not in {record.offset for record in table.admin.consume(table.topic)}

    eventually(is_compacted)
    assert "may keep an outdated one" in table.follow().notes


@long
@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_compaction_does_not_resolve_a_bad_record(table: Table, cluster: Cluster) -> None:
    table.topic = f"compacted-{table.topic}"
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    cluster.create_topic(table.topic, config=config)
    table.follow(change("c", 1, big="old"))
    table.follow(unreadable(1), status=1)

    def is_compacted() -> bool:
        table.produce(change("u", 1, big=UNCHANGED))
        return 1 not in {record.offset for record in table.admin.consume(table.topic)}

    eventually(is_compacted)
    assert table.follow(status=1).values("big") == {1: "old"}
    table.follow(status=1)
    assert table.follow(change("u", 1, big="new")).values("big") == {1: "new"}


@pytest.mark.parametrize("table", ["latest"], indirect=True)
def test_sql_has_the_latest_rows_and_latest_keeps_the_envelopes(table: Table) -> None:
    columns = {"id": "integer", "n": "numeric(8,2)"}
    table.produce(*(change("c", key % 2, n=f"{key}.50", columns=columns) for key in range(4)))
    query = f'select sum(n) as n from "{table.topic}" where _offset > 0'
    printed = run_here("sql", query, "--latest-rows", table.topic, "--format", "csv")[0]
    assert printed.split() == ['"n"', '"6.00"']
    assert "after" in raftlog.read(table.topic, latest=True).read_all().column_names


@long
@pytest.mark.parametrize("table", FORMATS, indirect=True)
@pytest.mark.soak_except(table="iceberg")
def test_upserts_continue_after_files_were_merged(table: Table) -> None:
    assert isinstance(table.place, Lake)
    odd = {"a b": 1, "a.b": 2, "_file": 3, "N": 4, "é%": 5}
    table.follow(change("c", 0, n=0, columns=None, **odd))
    if table.form == "delta":
        table.place.open().alter.set_table_properties({"delta.checkpointInterval": "3"})
    for key in range(1, 11):
        table.follow(change("c", key, n=0))
    assert table.place.file_count() < 10
    assert table.follow(change("d", 1), change("u", 2, n=1)).values() == dict.fromkeys(
        [0, *range(3, 11)], 0
    ) | {2: 1}
    assert [table.values(name)[0] for name in ("a b", "a.b", "N_", "é%")] == [1, 2, 4, 5]


@long
@pytest.mark.soak_except(table="latest")
def test_a_placeholder_in_a_renamed_column_is_named(table: Table) -> None:
    table.follow(change("r", 1, big="a"))
    columns = {"id": "integer", "body": "text"}
    table.follow(change("u", 1, body=UNCHANGED, columns=columns), status=1)
    assert table.values("_unavailable") == {1: ["body"]}


@long
@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_a_constraint_of_delta_stops_the_sink(table: Table, tmp_path: Path) -> None:
    table.follow(change("r", 1, n=1))
    DeltaTable(tmp_path / "orders").alter.add_constraint({"positive": "n > 0"})
    assert "constraints" in table.follow(change("u", 1, n=-1), status=1).notes


@long
@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_a_key_does_not_miss_its_row_without_the_registry(table: Table, tmp_path: Path) -> None:
    (tmp_path / "key.avsc").write_text('"int"', encoding="utf-8")
    schema = ("--registry", "local", "--schema", str(tmp_path / "key.avsc"))
    run_here("produce", f"{table.topic}.keys", *schema, stdin="1")
    (sample,) = table.admin.consume(f"{table.topic}.keys")
    assert table.follow(Record({"id": 1}, key=sample.value, partition=0)).values("_key") == {1: "1"}

    table.follow(Record(None, key=sample.value, partition=0), options="--registry none", status=1)
    assert "name its registry" in table.notes
    assert table.follow().rows() == []


@pytest.mark.soak_except(table="postgres")
def test_a_plain_value_does_not_truncate(table: Table) -> None:
    values = [{"id": key, "op": op, "source": "web"} for key, op in enumerate("wt")]
    table.follow(*(Record(each, key=str(each["id"]), partition=0) for each in values))
    assert table.values("op") == {0: "w", 1: "t"}


@pytest.mark.soak_except(table="latest")
def test_a_truncation_needs_no_columns(table: Table) -> None:
    value = {"source": {}, "op": "t"}
    truncation = Record(value, key="{}", headers={"raftlog.columns": "{"}, partition=0)
    assert table.follow(change("c", 1, n=1), truncation, change("c", 2, n=2)).values() == {2: 2}


@pytest.mark.soak_except(table="postgres")
def test_a_placeholder_without_an_envelope_keeps_the_earlier_value(table: Table) -> None:
    for big in ("a", UNCHANGED):
        table.follow(Record({"id": 1, "big": big}, key="1", partition=0))
    assert table.values("big") == {1: "a"}


@long
@pytest.mark.soak_except(table="postgres")
def test_a_value_that_only_looks_like_a_placeholder_is_kept(table: Table) -> None:
    literal = change("u", 1, n=2, big=UNCHANGED, literals='["big"]')
    assert table.follow(change("c", 1, n=1, big="a"), literal).values("big") == {1: UNCHANGED}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
@pytest.mark.parametrize(("mode", "ids"), [((), [0, 3]), (("--upsert",), [3])])
def test_a_first_copy_moves_on_when_retention_overtakes_it(
    table: Table,
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    mode: tuple[str, ...],
    ids: list[int],
) -> None:
    for key in range(4):
        table.produce(change("c", key, n=key))
    original = Output.commit_if_full

    def overtake(output: Output) -> None:
        monkeypatch.setattr(Output, "commit_if_full", original)
        table.admin.delete_records({(table.topic, 0): 3})
        output.cursor.events.gap("deleted")  # As a further fetch would.

    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.CHUNK_BYTES_MAX", 1)
    monkeypatch.setattr(Output, "commit_if_full", overtake)
    notes = run_here("sink", table.topic, "--postgres", table.place.url, "--until-end", *mode)[1]
    assert "offsets 1 to 2 were deleted" in notes
    assert list(table.values()) == ids
    assert ("emptying" in notes) == bool(mode)
    with TableClient(cluster.bootstrap_servers, timeout_s=WAIT_S) as client:
        topic = "_gaps.sink-postgres-orders"
        gaps = read_gaps(client.brokers, topic) if client.brokers.leaders([topic]) else []
    assert any(gap.link.source == table.topic for gap in gaps) == (not mode)


@long
@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_a_rebuild_is_repeated_until_another_copy_releases_a_deleted_row(
    table: Table, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.topic = f"compacted-{table.topic}"
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    cluster.create_topic(table.topic, config=config | {"delete.retention.ms": "1"})
    table.follow(change("c", 1, n=1))
    table.place.run("ALTER TABLE orders ADD UNIQUE (id)")
    table.place.run("CREATE TABLE items (parent int REFERENCES orders (id), _offset bigint)")
    table.place.run("INSERT INTO items VALUES (1, 0)")
    table.produce(Record(None, key=change("d", 1).key, partition=0))

    def is_compacted() -> bool:
        table.produce(change("u", 2, n=2))
        return 1 not in {record.offset for record in table.admin.consume(table.topic)}

    eventually(is_compacted)
    monkeypatch.setattr(retries, "pause", lambda *_: table.place.run("DELETE FROM items"))
    assert "can't remove a row" in table.follow().notes
    assert table.values() == {2: 2}


@pytest.mark.parametrize("table", ["postgres"], indirect=True)
def test_a_truncated_target_stops_its_sink(table: Table, database: Database) -> None:
    table.follow(change("r", 1, n=1))
    database.run("CLUSTER orders USING orders_pkey")
    table.follow()
    database.run("TRUNCATE orders")
    assert "was truncated" in table.follow(change("c", 2, n=2), status=1).notes
    assert table.follow(options="--accept-loss").values() == {2: 2}
    database.run("DROP TABLE orders")
    assert table.follow().values() == {1: 1, 2: 2}


@pytest.mark.parametrize("table", SINKS, indirect=True)
@pytest.mark.filterwarnings("ignore:.*in more than one partition")
@pytest.mark.soak_except(table="delta")
def test_split_keys_are_a_problem_until_the_repair_of_the_manual(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.now(UTC)  # Among equal times, the higher partition counts, as in a view.
    table.produce(Record(key="a", value='{"id": 1, "n": 1}', partition=0, timestamp_ms=now))
    moved = Record(key="a", value='{"id": 1, "n": 2}', partition=1, timestamp_ms=now)
    assert "keys are in several partitions" in table.follow(moved, status=1).notes
    seen = []

    def pause(sink: Sink) -> None:
        if not (codes := [each.code for each in sink._problems()]):
            raise Stopped
        if not seen:
            seen.extend(codes)
            repair_split_keys(table.topic)

    monkeypatch.setattr(Sink, "_pause", pause)
    place = table.place
    where = place.option if isinstance(place, Lake) else ("--postgres", place.url)
    run_here("sink", table.topic, *where, "--upsert", "--interval", "1")
    assert seen == ["keys-split"]
    assert table.values() == {1: 2}
