"""`raftlog sink` after other engines have compacted, rolled back, altered or deleted its tables."""

from __future__ import annotations

import gc
import json
import shutil
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import CommitProperties, Transaction, write_deltalake
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
from pyiceberg.typedef import Record as Partition

from raftlog import Admin, ClientError, Record
from raftlog.pipelines.job_state.problems import UNSUPPORTED_TABLE, Cause
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.sink.stores import store as stores
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.jobs.sink.stores.layout import Layout
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.sink.sink_runs import before_commit, follow, numbered
from tests.pipelines.tables.lakes import Lake

TopicWith = Callable[..., str]


def test_another_engine_compacts_and_expires(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with()

    def rewrite() -> None:
        table = lake.open()
        if lake.form == "delta":
            table.optimize.compact()
            table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
            lake.open().create_checkpoint()
            # A running commit needs the recent ones.
            for old in sorted((lake.path / "_delta_log").glob("*.json"))[: -1 if n == 3 else 0]:
                old.unlink()
        else:
            assert "commit.retry.num-retries" not in table.properties
            table.overwrite(table.scan().to_arrow())
            table.maintenance.expire_snapshots().by_ids(
                [each.snapshot_id for each in table.snapshots()[:-1]]
            ).commit()
        assert lake.file_count() == 1

    for n in (1, 2, 3, 4):
        admin.produce(topic, numbered(n))
        if n == 3:
            rewrite()
        if n == 4:
            with before_commit(lake, rewrite):
                assert follow(cluster, topic, lake) == []
        lake.sink(topic)
    assert lake.column() == [1, 2, 3, 4]


def test_a_table_that_is_deleted_stops_it(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with(*numbered(1))
    with pytest.raises(ClientError, match=r"the table was deleted|its files are missing"):
        follow(
            cluster,
            topic,
            lake,
            lambda: (shutil.rmtree(lake.path), admin.produce(topic, numbered(2))),
        )


def test_a_rollback_of_iceberg_is_filled_again(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    first = lake.open().current_snapshot().snapshot_id
    admin.produce(topic, [*numbered(2), "bad"])
    lake.sink(topic)
    lake.open().manage_snapshots().rollback_to_snapshot(first).commit()
    lake.sink(topic)
    assert (lake.column(), lake.errors.column("_offset")) == ([1, 2], [2])


def test_a_copy_of_iceberg_is_refused(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with(*numbered(1))
    Lake("iceberg", tmp_path / "a" / "orders").sink(topic)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    assert "can't be copied" in Lake("iceberg", tmp_path / "b" / "orders").refusal(topic)


@pytest.mark.parametrize("is_own", [True, False], ids="is_own={}".format)
def test_a_rollback_to_a_merge_skips_nothing(
    topic_with: TopicWith,
    admin: Admin,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_own: bool,
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.stores.iceberg.SMALL_FILES_MIN", 2)
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with()
    for n in (1, 2, 3):
        admin.produce(topic, numbered(n))
        lake.sink(topic)
        if n == 2:
            table = lake.open()
            if not is_own:
                table.overwrite(table.scan().to_arrow())
            merge = table.current_snapshot().snapshot_id
            table.maintenance.expire_snapshots().by_ids(
                [each.snapshot_id for each in table.snapshots() if each.snapshot_id != merge]
            ).commit()
    lake.open().manage_snapshots().rollback_to_snapshot(merge).commit()
    if is_own:
        lake.sink(topic)
        assert lake.column() == [1, 2, 3]
    else:
        assert "was set back" in lake.refusal(topic)


@pytest.mark.parametrize("is_traceable", [True, False], ids="is_traceable={}".format)
def test_a_commit_of_another_engine_hides_no_rollback(
    topic_with: TopicWith, admin: Admin, tmp_path: Path, is_traceable: bool
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))

    def rewrite(*, expires: bool) -> int:
        table = lake.open()
        table.overwrite(table.scan().to_arrow())
        if expires:
            table.maintenance.expire_snapshots().by_ids(
                [each.snapshot_id for each in table.snapshots()[:-1]]
            ).commit()
        return int(table.current_snapshot().snapshot_id)

    lake.sink(topic)
    first = rewrite(expires=True)
    for values in (numbered(2), ["bad"]):
        admin.produce(topic, values)
        lake.sink(topic)
    lake.open().manage_snapshots().rollback_to_snapshot(first).commit()
    rewrite(expires=not is_traceable)
    admin.produce(topic, numbered(3))
    assert (
        "set back to a snapshot without" if is_traceable else "added last (partition 0, offset 1)"
    ) in lake.refusal(topic)
    if not is_traceable:
        assert lake.refusal(topic, "--accept-loss", status=0).count("was set back") == 1
        rewrite(expires=True)
        assert (lake.sink(topic), lake.column()) == ([], [1, 3])


def test_a_restored_delta_table_is_filled_again(
    topic_with: TopicWith, cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    first = lake.open().version()
    then = datetime.now(UTC)
    admin.produce(topic, ['{"n": 2, "new": true}', "bad"])
    lake.sink(topic)
    lake.open().restore(then)
    assert "restore it by the number of a version" in lake.refusal(topic)
    lake.open().restore(first)
    lake.open().alter.set_table_description("A later commit hides nothing.")
    restored = lake.open().version()
    follow(
        cluster,
        topic,
        lake,
        lambda: (lake.open().restore(restored), admin.produce(topic, numbered(3))),
    )
    assert lake.sink(topic) == []
    assert (lake.column(), lake.column("new"), lake.errors.column("_offset")) == (
        [1, 2, 3],
        [None, True, None],
        [2],
    )


def test_a_restore_sets_back_the_offsets_of_all_topics_and_partitions(tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path / "orders")
    rows = pa.table({"n": [1]})

    def loaded(topic_id: str) -> Any:
        store = DeltaStore(str(lake.path))
        store.load(topic_id)
        return store

    def commit(topic_id: str, *offsets: int) -> None:
        loaded(topic_id).commit(
            stores.State(topic_id, dict(enumerate(offsets)), Layout()), rows[:0]
        )

    commit("a", 1)
    commit("b", 2)
    undo = way_back(lake)
    for topic_id in "abc":
        commit(topic_id, 8, 9)
    undo()
    commit("b", 3)
    assert [loaded(topic_id).state[:2] for topic_id in "abc"] == [
        (None, {0: 1}),
        ("b", {0: 3}),
        (None, {}),
    ]


def test_delta_without_the_version_of_its_last_commit_is_refused(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    actions = CommitProperties(app_transactions=[Transaction("raftlog", 1)])
    write_deltalake(lake.path, pa.table({"n": [1]}), commit_properties=actions)
    lake.open().alter.set_table_properties(
        {stores.LAYOUT_PROPERTY: Layout().text()}, raise_if_not_exists=False
    )
    assert "no offsets of raftlog sink" in lake.refusal(topic, "--accept-loss")


def way_back(lake: Lake) -> Callable[[], object]:
    """Return a function that sets a table back to its present version."""
    table = lake.open()
    if lake.form == "delta":
        return lambda: lake.open().restore(table.version())
    return lambda: (
        lake.open()
        .manage_snapshots()
        .rollback_to_snapshot(table.current_snapshot().snapshot_id)
        .commit()
    )


def test_an_idle_sink_notices_tables_that_are_set_back(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with(*numbered(1, 2), "bad")
    lake.sink(topic)
    undo = way_back(lake)
    undo_errors = way_back(lake.errors)
    admin.produce(topic, [*numbered(3), "worse"])
    (warning,) = follow(cluster, topic, lake, undo)
    assert "was set back" in warning
    with pytest.raises(ClientError, match="has 1 of 2 bad records"):
        follow(cluster, topic, lake, undo_errors)
    assert (lake.column(), lake.errors.column("_offset")) == ([1, 2, 3], [2])
    undo()
    lake.sink(topic)
    assert (lake.column(), lake.errors.column("_offset")) == ([1, 2, 3], [2, 4])
    undo_errors()
    assert "--accept-loss" in lake.refusal(topic)
    assert lake.refusal(topic, "--accept-loss", status=0).count("was set back") == 1
    assert lake.sink(topic) == []


def test_deleted_bad_records_stop_each_start(
    topic_with: TopicWith, cluster: Cluster, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1, 2), "bad")
    with pytest.raises(ClientError, match="the table was deleted"):
        follow(cluster, topic, lake, lambda: shutil.rmtree(lake.errors.path))
    assert "has 0 of 1 bad records" in lake.refusal(topic)


@pytest.mark.parametrize("name", ["orders", "orders_errors"])
def test_delta_commits_after_a_restore_even_without_records(
    name: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    """Otherwise the stale offsets would count once the RESTORE has left the log."""
    lake = Lake("delta", tmp_path / "orders")
    restored = Lake("delta", tmp_path / name)
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    admin.produce(topic, ["not JSON"])
    lake.sink(topic)
    version = restored.open().version()
    restored.open().delete()
    restored.open().restore(version)
    lake.sink(topic)
    assert (
        restored.open().transaction_version("raftlog:version"),
        len(restored.read()),
        lake.sink(topic),
    ) == (version + 3, 1, [])


def test_iceberg_finds_its_bad_records_despite_equality_deletes(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    errors = Lake("iceberg", tmp_path / "orders_errors")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    first = lake.open().current_snapshot().snapshot_id
    admin.produce(topic, ["not JSON", *numbered(2)])
    lake.sink(topic)
    add_equality_delete(errors.open())
    lake.open().manage_snapshots().rollback_to_snapshot(first).commit()
    lake.sink(topic)
    assert (lake.column(), errors.open().current_snapshot().summary["total-records"]) == (
        [1, 2],
        "1",
    )

    # A bad record that was deleted by its position is written again.
    table = errors.open()
    path = tmp_path / "positions.parquet"
    files = [
        each
        for each in table.inspect.data_files()["file_path"].to_pylist()
        if "deletes" not in each
    ]
    pq.write_table(pa.table({"file_path": files, "pos": [0]}), path)
    add_delete_file(table, str(path), content=DataFileContent.POSITION_DELETES)
    lake.open().manage_snapshots().rollback_to_snapshot(first).commit()
    lake.sink(topic)
    assert (lake.column(), errors.open().current_snapshot().summary["total-records"]) == (
        [1, 2],
        "2",
    )


def add_equality_delete(table: Any) -> None:
    path = f"{table.location()}/deletes.parquet"
    pq.write_table(pa.table({"n": [0]}), path.removeprefix("file://"))
    add_delete_file(table, path, content=DataFileContent.EQUALITY_DELETES, equality_ids=[1])


def add_delete_file(table: Any, path: str, **kind: Any) -> None:
    file = DataFile.from_args(
        file_path=path,
        partition=Partition(),
        file_format=FileFormat.PARQUET,
        record_count=1,
        file_size_in_bytes=1,
        **kind,
    )
    with table.transaction() as transaction, transaction.update_snapshot().fast_append() as append:
        append.append_data_file(file)


def test_delta_with_column_mapping_needs_its_columns(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with('{"n": 1, "at": {"x": 1}}')
    lake.sink(topic)
    write_deltalake(
        lake.path,
        pa.table({"other": [1], "at": [{"y": 1}]})[:0],
        mode="append",
        schema_mode="merge",
    )
    lake.open().alter.set_table_properties({"delta.columnMapping.mode": "name"})
    for value in ('{"n": 2, "at": {"x": 2}}', '{"n": 3, "other": 3}'):
        admin.produce(topic, [value])
        lake.sink(topic)
    admin.produce(topic, ['{"new": 1.5}'])
    assert "add these with another engine: new (double)" in lake.refusal(topic)
    found = (
        lake.open()
        .to_pyarrow_table(engine="datafusion")
        .select(["n", "other", "at"])
        .sort_by("n")
        .to_pydict()
    )
    assert found == {
        "n": [1, 2, 3],
        "other": [None, None, 3],
        "at": [{"x": 1, "y": None}, {"x": 2, "y": None}, None],
    }


def set_protocol(lake: Lake, *, reader: int, writer: int, feature: str | None = None) -> None:
    protocol: dict[str, Any] = {"minReaderVersion": reader, "minWriterVersion": writer}
    if feature is not None:
        protocol["writerFeatures"] = [feature]
        if reader == 3:
            protocol["readerFeatures"] = [feature]
    commit = lake.path / "_delta_log" / f"{lake.open().version() + 1:020}.json"
    commit.write_text(json.dumps({"protocol": protocol}))


@pytest.mark.parametrize(
    ("reader", "writer", "feature", "named", "allows_appends"),
    [
        (3, 7, "deletionVectors", "deletionVectors", True),
        (3, 7, "columnMapping", "columnMapping", True),
        (1, 7, "identityColumns", "IdentityColumns", False),
        (3, 7, "invented", "invented", False),
        (1, 8, None, "version 8", False),
        (4, 8, None, "version 4", False),
    ],
)
@pytest.mark.parametrize("options", [(), ("--upsert",)], ids=["append", "upsert"])
def test_a_feature_of_delta_is_found_before_a_commit(
    topic_with: TopicWith,
    admin: Admin,
    tmp_path: Path,
    options: tuple[str, ...],
    reader: int,
    writer: int,
    feature: str | None,
    named: str,
    allows_appends: bool,
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(Record({"n": 1}, key="a"))
    lake.sink(topic, *options)
    set_protocol(lake, reader=reader, writer=writer, feature=feature)
    store = lake.store()

    def check() -> None:
        store.load("")
        store.check_writable()

    if allows_appends and not options:
        check()
        admin.produce(topic, numbered(2))
        assert [each["rows"] for each in lake.sink(topic)] == [1]
        return
    with pytest.raises(ClientError, match=f"{named}.*Choose a new table") as refusal:
        check()
    failure = failure_of(refusal.value)
    assert (failure.code, failure.figures) == (Cause.TABLE_CHANGED, {UNSUPPORTED_TABLE: 1})


def test_a_check_finds_a_feature_in_the_table_of_bad_records(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with('{"n": 1}', '{"n": 2}', "{broken")
    lake.notes(topic)
    set_protocol(lake.errors, reader=1, writer=7, feature="rowTracking")
    file = tmp_path / "jobs.toml"
    file.write_text(f'[lake]\nsink = "{topic}"\ndelta = "orders"')
    refusal = run_here("jobs", "check", str(file), status=1)[0]
    assert "RowTracking" in refusal
    assert f"`raftlog jobs refill lake {topic}`" in refusal


def test_iceberg_gets_dropped_and_renamed_columns_again(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with('{"n": 1, "m": 1, "at": {"x": 1, "y": 1}}')
    lake.sink(topic)
    lake.open().update_schema().delete_column("m").delete_column("at.y").rename_column(
        "n", "old"
    ).commit()
    admin.produce(topic, ['{"n": 2, "m": 2, "at": {"x": 2, "y": 2}}'])
    lake.sink(topic)
    wanted = {
        "old": [1, None],
        "n": [None, 2],
        "m": [None, 2],
        "at": [{"x": 1, "y": None}, {"x": 2, "y": 2}],
    }
    assert lake.read().select(list(wanted)).to_pydict() == wanted


def test_iceberg_continues_after_equality_deletes(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    add_equality_delete(table := lake.open())
    table.maintenance.expire_snapshots().by_ids(
        [each.snapshot_id for each in table.snapshots()[:-1]]
    ).commit()
    admin.produce(topic, numbered(2))
    assert "--accept-loss" in lake.refusal(topic)
    assert lake.refusal(topic, "--accept-loss", status=0).count("equality deletes") == 1
    assert (lake.sink(topic), lake.open().current_snapshot().summary["added-records"]) == ([], "1")


def test_iceberg_remembers_that_deleted_bad_records_are_accepted(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    admin.produce(topic, ["not JSON"])
    lake.sink(topic)
    errors = Lake("iceberg", tmp_path / "orders_errors").open()
    errors.delete("_offset >= 0")
    errors.maintenance.expire_snapshots().by_ids(
        [each.snapshot_id for each in errors.snapshots()[:-1]]
    ).commit()
    # A refused command accepts nothing.
    assert "choose a new table" in lake.refusal(topic_with(*numbered(1)), "--accept-loss")
    assert "lacks the row" in lake.refusal(topic)
    assert "lacks the row" in lake.refusal(topic, "--accept-loss", status=0)
    assert lake.sink(topic) == []


def test_iceberg_may_be_partitioned_by_day(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    lake.open().update_spec().add_field("_timestamp", "day").commit()
    admin.produce(topic, [Record('{"n": 2, "new": true}', timestamp_ms=1), *numbered(3)])
    lake.sink(topic)
    assert (lake.column(), lake.file_count()) == ([1, 2, 3], 3)


def test_the_advice_for_a_lost_catalog_keeps_the_table(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    gc.collect()  # Windows can't delete the catalog before its connections are closed.
    (tmp_path / "catalog.db").unlink()
    newest = lake.refusal(topic).partition("register ")[2].partition(" there as default.orders")[0]
    catalog = SqlCatalog("raftlog", uri=f"sqlite:///{tmp_path}/catalog.db")
    catalog.create_namespace_if_not_exists("default")
    catalog.register_table("default.orders", newest)
    admin.produce(topic, numbered(2))
    assert ([commit["rows"] for commit in lake.sink(topic)], lake.column()) == ([1], [1, 2])


def test_a_running_sink_notices_a_deleted_file(
    topic_with: TopicWith, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.stores.delta.DeltaStore.FILES_INTERVAL_S", 0)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.stores.store.FILES_PAUSE_FACTOR", 0)
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1, 2))
    with pytest.raises(ClientError, match="parquet is missing"):
        follow(cluster, topic, lake, lambda: next(lake.path.glob("*.parquet")).unlink())
