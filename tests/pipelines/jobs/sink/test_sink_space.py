"""A busy table frees its old files, and keeps each one that somebody may need."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import CommitFailedException

from raftlog import Admin
from raftlog.pipelines.jobs.sink.stores import iceberg
from raftlog.pipelines.jobs.sink.stores.delta import RETENTION_PROPERTY
from raftlog.pipelines.jobs.sink.stores.iceberg_history import (
    AGE_PROPERTY,
    KEPT_PROPERTY,
    expire_snapshots,
)
from raftlog.pipelines.jobs.sink.stores.store import wall_ms
from tests.pipelines.jobs.sink.sink_runs import numbered
from tests.pipelines.tables.envelopes import change
from tests.pipelines.tables.lakes import Lake

TopicWith = Callable[..., str]
SHORT = {
    "delta": {RETENTION_PROPERTY: "interval 0 seconds"},
    "iceberg": {KEPT_PROPERTY: "1", AGE_PROPERTY: "0"},
}
only_delta = pytest.mark.parametrize("lake", ["delta"], indirect=True)
only_iceberg = pytest.mark.parametrize("lake", ["iceberg"], indirect=True)


class Busy:
    """A table with one row. Each update replaces its file, and then tidies up."""

    def __init__(self, lake: Lake, topic: str, admin: Admin) -> None:
        self.lake = lake
        self.topic = topic
        self.admin = admin
        self.numbers: Iterator[int] = itertools.count()

    def update(self, count: int = 1) -> None:
        for number in itertools.islice(self.numbers, count):
            self.admin.produce(self.topic, [change("u", 1, n=number)])
            assert self.lake.notes(self.topic, "--upsert") == ""

    def configure(self, properties: dict[str, str]) -> None:
        if self.lake.form == "delta":
            self.lake.open().alter.set_table_properties(properties)
        else:
            self.lake.open().transaction().set_properties(properties).commit_transaction()

    def stored(self) -> list[int]:
        """Return the values in all data files, also in the replaced ones."""
        files = [
            each for each in self.lake.path.rglob("*.parquet") if "_log" not in each.parent.name
        ]
        return sorted(n for each in files for n in pq.read_table(each)["n"].to_pylist())


@pytest.fixture
def busy(lake: Lake, topic_with: TopicWith, admin: Admin) -> Busy:
    table = Busy(lake, topic_with(), admin)
    table.update()
    return table


def test_replaced_files_stay_for_an_hour_and_are_then_deleted(busy: Busy, lake: Lake) -> None:
    if lake.form == "delta":
        assert lake.open().metadata().configuration[RETENTION_PROPERTY] == "interval 3600 seconds"
    else:
        assert lake.open().properties[AGE_PROPERTY] == "3600000"
        busy.configure({KEPT_PROPERTY: "1"})
    busy.update(2)
    assert busy.stored() == [0, 1, 2]
    busy.configure(SHORT[lake.form])
    busy.update(2)
    assert lake.column() == [4]
    assert busy.stored() in ([4], [3, 4])  # Delta compares milliseconds.
    if lake.form == "iceberg":  # A list, and the manifests of the new file and of the removed one.
        assert len(list(lake.path.glob("metadata/*.avro"))) == 3


@only_delta
def test_files_that_a_checkpoint_has_forgotten_are_deleted(busy: Busy, lake: Lake) -> None:
    foreign = lake.path / "notes.txt"
    foreign.touch()
    busy.update(2)
    busy.configure(SHORT["delta"])
    busy.configure({"delta.checkpointInterval": str(lake.open().version() + 2)})
    assert lake.open().vacuum(dry_run=True) == []
    busy.update()
    assert set(busy.stored()) <= {2, 3}
    assert (lake.column(), foreign.exists()) == ([3], True)


@only_delta
def test_a_file_that_was_restored_after_its_expiry_stays(busy: Busy, lake: Lake) -> None:
    first = lake.open().version()
    busy.update()
    busy.configure(SHORT["delta"] | {"delta.checkpointInterval": str(lake.open().version() + 3)})
    lake.open().restore(first)  # This version has the checkpoint.
    store = lake.store()
    store.load("")
    store.tidy(pytest.fail)
    assert lake.column() == [0]


@only_delta
def test_delta_keeps_its_own_retention_without_upserts(lake: Lake, topic_with: TopicWith) -> None:
    lake.sink(topic_with(*numbered(1)))
    assert RETENTION_PROPERTY not in lake.open().metadata().configuration


@only_iceberg
def test_tags_branches_and_other_programs_keep_their_files(
    busy: Busy, lake: Lake, tmp_path: Path
) -> None:
    table = lake.open()
    table.manage_snapshots().create_tag(table.current_snapshot().snapshot_id, "audit").commit()
    busy.update(3)
    table.refresh()
    head = table.current_snapshot().snapshot_id
    table.manage_snapshots().create_branch(head, "trial", min_snapshots_to_keep=2).commit()
    rows = pq.read_table(_file_of(table))
    uncommitted, elsewhere = lake.path / "data" / "new.tmp", tmp_path / "mine.parquet"
    uncommitted.touch()
    pq.write_table(rows, elsewhere)
    table.add_files([f"file://{elsewhere}"])

    busy.configure(SHORT["iceberg"])
    busy.update(2)
    assert busy.stored() == [0, 2, 3, 5]
    assert (uncommitted.exists(), elsewhere.exists()) == (True, True)
    table.refresh()
    found = [table.scan(snapshot_id=each.snapshot_id).to_arrow() for each in table.snapshots()]
    assert [rows["n"].to_pylist() for rows in found] == [[0], [2], [3], [5]]


def _file_of(table: Any) -> str:
    (task,) = table.scan().plan_files()
    return str(task.file.file_path).removeprefix("file://")


@only_iceberg
@pytest.mark.parametrize("reason", ["an earlier release", "shared files"])
def test_some_tables_keep_the_files_of_expired_snapshots(
    busy: Busy, lake: Lake, reason: str
) -> None:
    busy.configure(SHORT["iceberg"])
    if reason == "shared files":
        busy.configure({"gc.enabled": "false"})
    else:
        lake.open().transaction().remove_properties(AGE_PROPERTY).commit_transaction()
    busy.update(2)
    assert (len(lake.open().snapshots()), busy.stored()) == (1, [0, 1, 2])


@only_iceberg
def test_the_target_of_a_rollback_does_not_expire(
    busy: Busy, lake: Lake, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = lake.open().current_snapshot().snapshot_id
    busy.update()
    busy.configure(SHORT["iceberg"])
    table = lake.open()
    monkeypatch.setattr(table, "refresh", lambda: None)
    lake.open().manage_snapshots().rollback_to_snapshot(first).commit()
    with pytest.raises(CommitFailedException):
        expire_snapshots(table, now_ms=wall_ms())
    assert lake.column() == [0]


@only_iceberg
def test_merging_small_files_is_no_overwrite(
    lake: Lake, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(iceberg, "SMALL_FILES_MIN", 2)
    topic = topic_with()
    for number in (1, 2, 3):
        admin.produce(topic, numbered(number))
        lake.sink(topic)
    operations = [each.summary.operation.value for each in lake.open().snapshots()]
    assert operations == ["append", "append", "replace", "append", "replace"]
    assert (lake.column(), lake.file_count()) == ([1, 2, 3], 1)


@only_iceberg
@pytest.mark.parametrize("options", [(), ("--upsert",)])
def test_a_commit_whose_reply_was_lost_keeps_its_files(
    lake: Lake,
    topic_with: TopicWith,
    admin: Admin,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
) -> None:
    topic = topic_with(change("c", 1, n=1))
    lake.sink(topic, *options)
    commit_table = SqlCatalog.commit_table

    def send_twice(*arguments: Any) -> Any:
        commit_table(*arguments)
        return commit_table(*arguments)

    admin.produce(topic, [change("u", 1, n=2)])
    monkeypatch.setattr(SqlCatalog, "commit_table", send_twice)
    assert "continuing from there" in lake.notes(topic, *options)
    assert lake.column("_offset") == ([1] if options else [0, 1])
