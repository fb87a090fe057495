"""A copy keeps its rows until a new snapshot is complete. These tests write the definitions."""

from __future__ import annotations

import json
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from deltalake import DeltaTable, Field

import raftlog
from raftlog import Record
from raftlog.clients.records.captured.definitions import (
    SNAPSHOT_HEADER,
    ColumnDefinition,
    Definition,
    Snapshot,
    encode_definition,
    places_of,
)
from raftlog.clients.records.identity import identity_of
from raftlog.pipelines.jobs.mirror import promotion
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.jobs.sink import progress
from raftlog.pipelines.jobs.sink.postgres.stage import PostgresStage
from raftlog.pipelines.jobs.sink.upserts.following import Copy
from raftlog.pipelines.jobs.sink.upserts.lake_stage import LakeStage
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import COLUMNS, UNCHANGED, change
from tests.waiting import eventually

from .test_following import SINKS, Table, admin, cluster, table  # noqa: F401 - fixtures

pytestmark = pytest.mark.long
each_sink = pytest.mark.parametrize("table", SINKS, indirect=True)
in_postgres = pytest.mark.parametrize("table", ["postgres"], indirect=True)
RETYPED = COLUMNS | {"n": "date"}


class Source:
    """Writes what a capture would write about the table."""

    def __init__(self, copy: Table) -> None:
        self.copy = copy
        self._snapshot = Snapshot(0)
        self.numbers: dict[str, int] = {}

    def ends(self) -> dict[int, int]:
        ends = {0: 0, 1: 0}
        for record in self.copy.admin.consume(self.copy.topic):
            ends[record.partition] = record.offset + 1
        return ends

    def begin(self, *, truncates: bool = False) -> None:
        number = self._snapshot.number + 1
        self._snapshot = Snapshot(number, truncates, self.ends())
        if truncates:
            headers = {SNAPSHOT_HEADER: str(number)}
            value = change("t").value
            self.copy.produce(
                *(Record(value, key="{}", headers=headers, partition=n) for n in (0, 1))
            )

    def define(self, columns: dict[str, str] = COLUMNS, **more: Any) -> None:
        for name in columns:
            self.numbers.setdefault(name, len(self.numbers) + 1)
        identity = identity_of(self.copy.admin._brokers, self.copy.topic)
        assert identity is not None
        definition = Definition(
            cluster_id=identity.cluster_id,
            topic_id=str(UUID(identity.topic_id)),
            capture="shop",
            schema="public",
            table="orders",
            columns=tuple(
                ColumnDefinition(name, name, kind, number=self.numbers[name])
                for name, kind in columns.items()
            ),
            key=more.pop("key", (next(iter(columns)),)),
            checked_offsets=self.ends(),
            snapshot=self._snapshot,
            **more,
        )
        ((topic, key),) = places_of(self.copy.topic)
        self.copy.admin.create_topic(topic, partitions=1, if_not_exists=True)
        self.copy.admin.produce(topic, [Record(encode_definition(definition), key=key)])

    def complete(self, *records: Record, columns: dict[str, str] = COLUMNS) -> None:
        if records:
            self.copy.produce(*records)
        self._snapshot = Snapshot(
            self._snapshot.number,
            self._snapshot.truncates,
            self._snapshot.start_offsets,
            self.ends(),
        )
        self.define(columns)


@pytest.fixture
def source(table: Table) -> Source:  # noqa: F811
    """Its copy has the rows 1 and 2."""
    found = Source(table)
    found.begin()
    found.complete(change("r", 1, n=1, big="a"), change("r", 2, n=2, big="b", partition=1))
    table.follow()
    return found


def dated(op: str, key: int, **more: Any) -> Record:
    return change(op, key, n=f"2026-02-0{key}Z", columns=RETYPED, **more)


@each_sink
def test_the_old_rows_stay_until_the_snapshot_is_complete(source: Source) -> None:
    copy = source.copy
    source.begin(truncates=True)
    assert "not described that yet" in copy.follow(status=1).notes
    source.define(RETYPED)
    assert "not complete yet" in copy.follow(dated("r", 1, big="c"), status=1).notes
    assert copy.values() == {1: 1, 2: 2}
    source.complete(dated("r", 3, big="d", partition=1), columns=RETYPED)
    assert "n changes from integer to date" in copy.follow().notes
    assert copy.values() == {1: date(2026, 2, 1), 3: date(2026, 2, 3)}
    assert copy.follow(change("t", columns=RETYPED)).values("big") == {3: "d"}


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_copy_continues_after_its_topic_has_moved(
    source: Source,
    cluster: Cluster,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)
    copy = source.copy
    clusters = ("--from", cluster.bootstrap_servers, "--to", cluster.bootstrap_servers)
    away = f"away.{copy.topic}"
    for old, new in ((copy.topic, away), (away, copy.topic)):
        run_here("mirror", old, "--as", new, "--until-end", *clusters)
        run_here("mirror", "promote", new, *clusters)
        run_here("topics", "delete", old, "--yes")
    assert copy.follow(change("u", 1, n=5, big="a")).values() == {1: 5, 2: 2}
    assert copy.follow(change("d", 1)).values() == {2: 2}


@each_sink
@pytest.mark.soak_except(table="postgres")
def test_a_new_type_waits_for_its_definition(source: Source) -> None:
    copy = source.copy
    assert copy.follow(dated("u", 1), status=1).values() == {1: 1, 2: 2}
    source.define(RETYPED, difference="n has changed", is_repairing=True)
    assert "n has changed" in copy.follow(status=1).notes
    source.begin()
    source.complete(dated("r", 1), columns=RETYPED)
    assert copy.follow().values() == {1: date(2026, 2, 1)}


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_migration_after_the_snapshot_keeps_the_old_copy(source: Source) -> None:
    source.begin()
    source.complete(change("r", 1, n=5))
    assert source.copy.follow(dated("u", 1), status=1).values() == {1: 1, 2: 2}


@each_sink
@pytest.mark.soak_except(table="delta")
def test_changes_between_the_rows_of_a_snapshot(
    source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.CHUNK_BYTES_MAX", 1)
    columns = COLUMNS | {"n": "numeric"}
    source.begin()
    for op, key, n, big in [
        ("r", 9, "0", "gone"),
        ("t", None, None, None),
        ("r", 1, "1.5", "c"),
        ("r", 3, "3", "d"),
        ("u", 1, "2.5", UNCHANGED),
        ("c", 4, "0.33333333333333333333", "e"),
        ("d", 3, None, None),
    ]:
        source.copy.produce(change(op, key, n=n, big=big, columns=columns))
    source.complete(columns=columns)
    assert source.copy.follow().values() == {1: 2.5, 4: Decimal("0.33333333333333333333")}
    assert source.copy.values("big") == {1: "c", 4: "e"}


@each_sink
def test_a_crash_begins_again(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    def crash(*_: object) -> None:
        raise raftlog.ClientError("crashed")

    source.begin(truncates=True)
    source.complete(dated("r", 1), change("r", 3, n="never", columns=RETYPED), columns=RETYPED)
    with monkeypatch.context() as patch:
        for stage in (LakeStage, PostgresStage):
            patch.setattr(stage, "commit", crash)
        assert source.copy.follow(status=1).values() == {1: 1, 2: 2}
    assert source.copy.follow(status=1).values() == {1: date(2026, 2, 1), 3: None}
    assert len(source.copy.rows("_errors")) == 1
    source.copy.follow(dated("u", 3))


@each_sink
def test_columns_change_in_place_without_a_snapshot(source: Source) -> None:
    columns = {"id": "integer", "n": "bigint", "more": "text"}
    source.copy.produce(change("u", 1, n=5, big=UNCHANGED))
    source.define(columns)
    assert "big is dropped" in source.copy.follow().notes
    assert source.copy.values() == {1: 5, 2: 2}
    assert source.copy.values("more") == {1: None, 2: None}
    assert "big" not in source.copy.rows()[0]


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_an_earlier_definition_drops_no_values(source: Source) -> None:
    copy = source.copy
    ((topic, key),) = places_of(copy.topic)
    *_, earlier = copy.admin.consume(topic)
    columns = COLUMNS | {"more": "text"}
    source.define(columns)
    copy.follow(change("u", 1, more="x", columns=columns))
    copy.admin.produce(topic, [Record(earlier.value, key=key)])
    assert "not described that yet" in copy.follow(status=1).notes
    source.define(columns)
    assert copy.follow().values("more") == {1: "x", 2: None}


@in_postgres
def test_a_snapshot_beyond_the_topic_empties_no_copy(source: Source) -> None:
    with mock.patch.object(source, "ends", return_value={0: 100, 1: 100}):
        source.begin()
    source.complete()
    assert source.copy.follow(status=1).values() == {1: 1, 2: 2}


@pytest.mark.parametrize("table", ["postgres", "iceberg"], indirect=True)
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.soak_except("False-postgres", "True-iceberg")
def test_a_column_that_the_copy_has_lost_gets_its_values_again(
    source: Source, monkeypatch: pytest.MonkeyPatch, is_running: bool
) -> None:
    place = source.copy.place
    take = Copy.add

    def drop_column() -> None:
        if isinstance(place, Database):
            place.run("ALTER TABLE orders DROP big")
        else:
            place.open().update_schema().delete_column("big").commit()

    def drop_and_take(running: Copy, raw: Any) -> bool:
        monkeypatch.setattr(Copy, "add", take)
        drop_column()
        return take(running, raw)

    if is_running:
        monkeypatch.setattr(Copy, "add", drop_and_take)
    else:
        drop_column()
    assert "has lost its column big" in source.copy.follow(change("u", 1, big="c")).notes
    assert source.copy.values("big") == {1: "c", 2: "b"}


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_a_table_that_is_too_large_to_be_read_again_goes_on_and_differs(source: Source) -> None:
    columns = COLUMNS | {"more": "text"}
    source.define(columns, difference="ask for a snapshot")
    copy = source.copy.follow(change("u", 1, more="x", columns=columns), status=1)
    assert "ask for a snapshot" in copy.notes
    assert copy.values("more") == {1: "x", 2: None}


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_a_declared_type_stays(source: Source) -> None:
    source.copy.follow(options="--types n=string")
    source.begin()
    source.complete(dated("r", 1), columns=RETYPED)
    assert source.copy.follow().values()[1].startswith("2026-02-01")


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_the_copy_of_a_dropped_table_stays(source: Source) -> None:
    source.define(status="dropped")
    assert "was dropped" in source.copy.follow().notes
    assert source.copy.values() == {1: 1, 2: 2}


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_the_unfinished_snapshot_of_a_dropped_table_is_no_lag(
    source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = mock.Mock(wraps=WorkReport)
    monkeypatch.setattr(progress, "WorkReport", reports)
    source.begin()
    source.copy.produce(change("r", 1, n=5))
    source.define(status="dropped")
    assert source.copy.follow().values() == {1: 1, 2: 2}
    assert reports.call_args.kwargs["lag_records"] == 0
    assert reports.call_args.kwargs["lag_s"] is not None


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_copy_differs_if_its_capture_was_removed_during_a_snapshot(source: Source) -> None:
    source.define(status="removed", difference="removed", final_offsets=source.ends())
    assert "was removed" in source.copy.follow().notes
    source.begin()
    source.copy.produce(change("r", 1, n=5))
    source.define(status="removed", difference="removed", final_offsets=source.ends())
    assert "not complete" in source.copy.follow(status=1).notes


@each_sink
@pytest.mark.soak_except(table="iceberg")
def test_a_copy_differs_while_it_lacks_the_start_of_its_snapshot(table: Table) -> None:  # noqa: F811
    rows = [change("r", 1, n=1), change("r", 2, n=2)]
    source = Source(table)
    source.begin()
    source.complete(*rows)
    table.admin.delete_records({(table.topic, 0): 1})
    for _ in range(2):
        assert "the start of its snapshot was deleted" in table.follow(status=1).notes
    source.begin()
    source.complete(*rows)
    assert table.follow().values() == {1: 1, 2: 2}


def delete_definitions(copy: Table) -> str:
    ((topic, _),) = places_of(copy.topic)
    copy.admin.delete_topic(topic)
    return topic


@each_sink
@pytest.mark.soak_except(table="postgres")
def test_a_copy_waits_while_it_lacks_its_definition(source: Source) -> None:
    topic = delete_definitions(source.copy)
    source.begin(truncates=True)
    assert (
        f"no longer finds the table's definition in {topic}" in source.copy.follow(status=1).notes
    )
    assert source.copy.values() == {1: 1, 2: 2}
    source.complete(change("r", 1, n=5))
    assert source.copy.follow().values() == {1: 5}


@each_sink
@pytest.mark.soak_except(table="postgres")
def test_a_copy_needs_no_definition_once_another_producer_has_its_topic(source: Source) -> None:
    source.define(status="removed", difference="removed", final_offsets=source.ends())
    source.copy.follow(change("u", 1, n=5, columns=None))
    delete_definitions(source.copy)
    assert source.copy.follow(change("u", 1, n=6, columns=None)).values() == {1: 6, 2: 2}


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_copy_needs_no_definition_once_it_starts_again_with_a_new_topic(source: Source) -> None:
    copy = source.copy
    copy.admin.delete_topic(copy.topic)
    copy.admin.create_topic(copy.topic, partitions=2)
    assert copy.follow(change("c", 3, n=3), options="--accept-loss").values() == {3: 3}
    assert copy.follow(change("u", 3, n=4)).values() == {3: 4}


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_copy_from_before_definitions_takes_the_sources_types(table: Table) -> None:  # noqa: F811
    table.follow(change("r", 1, n=1, big="a"), dated("r", 2))
    source = Source(table)
    source.begin()
    source.complete(dated("r", 1), dated("r", 2), columns=RETYPED)
    assert table.follow().values() == {1: date(2026, 2, 1), 2: date(2026, 2, 2)}


@each_sink
@pytest.mark.soak_except(table="postgres")
def test_a_copy_from_before_definitions_that_has_the_snapshot_is_not_built_again(
    table: Table,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(Copy, "_rebuild")
    source = Source(table)
    source.begin()
    table.follow(change("r", 1, n=1, big="a"))
    source.complete()
    assert table.follow(change("u", 1, n=2)).values() == {1: 2}


@each_sink
@pytest.mark.soak_except(table="postgres")
def test_a_copy_that_is_behind_when_its_capture_opts_in_continues(table: Table) -> None:  # noqa: F811
    source = Source(table)
    source.begin()  # The whole topic counts as the snapshot of an earlier release.
    table.follow(change("r", 1, n=1), change("r", 2, n=2))
    table.admin.delete_records({(table.topic, 0): 2})
    source.complete(change("u", 1, n=5))
    assert table.follow().values() == {1: 5, 2: 2}


@in_postgres
def test_a_snapshot_deletes_only_missing_rows_and_keeps_refused_ones(
    source: Source, database: Database
) -> None:
    source.copy.follow(change("c", 3, n=3))
    database.run(
        "ALTER TABLE orders ADD UNIQUE (id), ADD UNIQUE (n), ADD CHECK (n > 0)",
        "CREATE TABLE notes (id int REFERENCES orders (id) ON DELETE CASCADE)",
        "INSERT INTO notes VALUES (1), (2), (3)",
    )
    source.begin(truncates=True)
    source.complete(change("r", 1, n=3), change("r", 2, n=-1, partition=1))
    assert source.copy.follow(status=1).values() == {1: 3, 2: 2}
    assert database.run("SELECT id FROM notes ORDER BY 1") == [(1,), (2,)]


@in_postgres
def test_a_renamed_key_deletes_nothing_of_the_user(source: Source, database: Database) -> None:
    database.run(
        "ALTER TABLE orders ADD UNIQUE (id), ADD note text",
        "UPDATE orders SET note = 'mine'",
        "CREATE TABLE notes (id int REFERENCES orders (id) ON DELETE CASCADE)",
        "INSERT INTO notes VALUES (1), (2)",
    )
    columns = {"code": "integer", "n": "integer", "big": "text"}
    row = {"op": "r", "source": {}, "before": None, "after": {"code": 1, "n": 5, "big": "a"}}
    headers = {"raftlog.columns": json.dumps(columns)}
    source.numbers["code"] = source.numbers["id"]
    source.begin(truncates=True)
    source.complete(Record(row, key='{"code": 1}', headers=headers, partition=1), columns=columns)
    source.copy.follow()
    assert database.run("SELECT code, n, note FROM orders") == [(1, 5, "mine")]
    assert database.run("SELECT id FROM notes") == [(1,)]


@in_postgres
@pytest.mark.parametrize("step", ["add", "rename"])
def test_a_new_name_never_costs_the_values_of_the_users_column(
    source: Source, database: Database, step: str
) -> None:
    database.run("ALTER TABLE orders ADD note text", "UPDATE orders SET note = 'mine'")
    columns = COLUMNS | {"note": "text"}
    if step == "rename":
        source.numbers["note"] = source.numbers["big"]
        del columns["big"]
    source.begin()
    source.complete(change("r", 1, note="theirs", columns=columns), columns=columns)
    assert "your own column of that name" in source.copy.follow(status=1).notes
    # A column without values may be one that the user has added for the source's.
    database.run("ALTER TABLE orders RENAME note TO mine", "ALTER TABLE orders ADD note text")
    source.copy.follow()
    assert database.run("SELECT note, mine FROM orders") == [("theirs", "mine")]


@pytest.mark.parametrize("table", ["delta"], indirect=True)
def test_a_lake_table_loses_no_values_of_the_user_silently(source: Source, tmp_path: Path) -> None:
    copy = source.copy
    DeltaTable(tmp_path / "orders").alter.add_columns([Field("note", "string")])
    DeltaTable(tmp_path / "orders").update(new_values={"note": "mine"})
    copy.follow(change("u", 1, n=3), change("d", 2, partition=1), change("c", 2, partition=1))
    assert (copy.values()[1], copy.values("note")) == (3, {1: "mine", 2: None})
    source.begin()
    source.complete(change("r", 1, n=5))
    assert "would lose the values in your own column note" in copy.follow(status=1).notes
    assert copy.values("note") == {1: "mine", 2: None}
    DeltaTable(tmp_path / "orders").update({"note": "NULL"})
    assert copy.follow().values() == {1: 5}

    source.numbers["note"] = source.numbers["n"]
    source.define({"id": "integer", "note": "integer", "big": "text"})
    assert copy.follow().values("note") == {1: 5}


@in_postgres
def test_a_new_type_never_costs_the_values_of_the_users_columns(
    source: Source, database: Database
) -> None:
    database.run(
        "ALTER TABLE orders ALTER n SET NOT NULL, ADD note text", "UPDATE orders SET note = 'mine'"
    )
    source.begin()
    source.complete(dated("r", 1), columns=RETYPED)
    assert "such as NOT NULL" in source.copy.follow(status=1).notes
    database.run("ALTER TABLE orders ALTER n DROP NOT NULL")
    assert source.copy.follow().values("note") == {1: "mine"}


@in_postgres
def test_a_required_column_takes_a_type_that_no_old_value_fits(
    source: Source, database: Database
) -> None:
    database.run("ALTER TABLE orders ALTER n SET NOT NULL, ALTER n SET DEFAULT 0")
    source.begin()
    source.complete(dated("r", 1), columns=RETYPED)
    assert source.copy.follow().values() == {1: date(2026, 2, 1)}


@in_postgres
def test_a_dropped_column_that_a_view_uses_stays_without_values(
    source: Source, database: Database
) -> None:
    database.run("ALTER TABLE orders ALTER big SET NOT NULL", "CREATE VIEW v AS TABLE orders")
    columns = {"id": "integer", "n": "integer"}
    source.define(columns)
    assert "stays as _dropped_big" in source.copy.follow(change("c", 3, columns=columns)).notes
    assert database.run("SELECT id, big FROM v ORDER BY 1") == [(1, None), (2, None), (3, None)]


@in_postgres
@pytest.mark.parametrize(("selected", "value"), [("big", 7), ("upper(big)", None)])
def test_the_views_of_a_dropped_column_get_the_next_one_of_its_name(
    source: Source, database: Database, selected: str, value: int | None
) -> None:
    database.run(f"CREATE VIEW v AS SELECT {selected} FROM orders WHERE id = 3")
    source.define({"id": "integer", "n": "integer"})
    source.copy.follow()
    columns = {"id": "integer", "n": "integer", "big": "integer"}
    source.define(columns)
    copy = source.copy.follow(change("c", 3, big=7, columns=columns))
    assert copy.values("big") == {1: None, 2: None, 3: 7}
    assert database.value("TABLE v") == value
    assert ("still gets null" in copy.notes) == (value is None)


@in_postgres
def test_a_required_column_that_the_topic_lacks_gets_the_sql_that_fixes_it(
    table: Table,  # noqa: F811
    database: Database,
) -> None:
    database.run("CREATE TABLE orders (id int, secret text NOT NULL)")
    source = Source(table)
    source.begin()
    source.complete(change("r", 1, n=1))
    notes = table.follow(status=1).notes
    database.run(notes[notes.index("ALTER TABLE") :])
    assert table.follow().values() == {1: 1}
    assert database.run("SELECT 1 FROM pg_indexes WHERE indexdef LIKE '%orders USING btree (id)'")


@each_sink
@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.soak_except(table="delta")
def test_a_source_table_may_have_the_name_of_the_bad_records(
    table: Table,  # noqa: F811
    is_first: bool,
) -> None:
    place = table.place if isinstance(table.place, Database) else table.place.errors
    other = Table(table.form, table.admin, place)
    other.topic = f"{table.topic}_errors"
    table.admin.create_topic(other.topic, partitions=2)
    other.produce(change("c", 7, n=7))
    if is_first:
        other.follow()
    else:  # Its definition reserves the name.
        Source(other).complete()
    table.follow(change("c", 1, n="many"), status=1)
    other.follow()
    assert table.follow(change("u", 1, n=1)).values() == {1: 1}
    assert [row["id"] for row in table.rows("_errors")] == [7]


@each_sink
@pytest.mark.soak_except(table="delta")
def test_a_copy_is_built_again_after_compaction_has_removed_a_delete(source: Source) -> None:
    copy = source.copy
    delete = change("d", 1)
    copy.produce(delete, Record(None, key=delete.key, partition=0))
    eager = {"delete.retention.ms": 1, "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
    copy.admin.alter_configs("topic", copy.topic, configs=eager | {"cleanup.policy": "compact"})

    def is_compacted() -> bool:
        copy.produce(change("u", 3, n=3))
        return all(each.value is not None for each in copy.admin.consume(copy.topic))

    eventually(is_compacted)
    assert copy.follow().values() == {2: 2, 3: 3}
    assert "again from the topic" in copy.notes
