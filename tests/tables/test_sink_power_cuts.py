"""A sink flushes a local table, and repairs what a power cut has left of unflushed commits."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from pyiceberg.catalog.sql import SqlCatalog

from raftlog import Admin, ClientError, Record
from raftlog.system import files
from raftlog.tables.sinks import delta, iceberg
from raftlog.tables.sinks import store as stores
from tests.tables.lakes import Lake
from tests.tables.sink_runs import numbered

TopicWith = Callable[..., str]


def files_of(lake: Lake) -> set[Path]:
    tables = (lake.path, lake.errors.path)
    return {path for table in tables for path in table.rglob("*") if path.is_file()}


def empty(paths: Iterable[Path]) -> None:
    """Do what ext4 does to new files that nobody has flushed."""
    for path in paths:
        os.truncate(path, 0)


def produce(admin: Admin, topic: str, *values: str) -> None:
    admin.produce(topic, [Record(key=value, value=value) for value in values])


class Flushes:
    """Notes the size at which each file was flushed, and the names in each flushed directory."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._sizes: dict[int, int] = {}
        self._names: set[Path] = set()
        patch.setattr(files, "sync_file", self._note_file)
        patch.setattr(
            files, "sync_directory", lambda path: self._names.update(Path(path).iterdir())
        )

    def _note_file(self, fd: int) -> None:
        status = os.fstat(fd)
        self._sizes[status.st_ino] = status.st_size

    def at_risk(self, lake: Lake) -> set[Path]:
        def is_safe(path: Path) -> bool:
            names = {each for each in (path, *path.parents) if lake.path.parent in each.parents}
            is_flushed = self._sizes.get(path.stat().st_ino) == path.stat().st_size
            return is_flushed and names <= self._names

        return {path for path in files_of(lake) if not is_safe(path)}


@pytest.mark.parametrize("options", [(), ("--upsert",), ("--partition-by", "day")], ids=" ".join)
def test_every_kind_of_commit_is_flushed(
    lake: Lake,
    topic_with: TopicWith,
    admin: Admin,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
) -> None:
    flushes = Flushes(monkeypatch)
    for module in (stores, delta, iceberg):
        monkeypatch.setattr(module, "SMALL_FILES_MIN", 2)
    monkeypatch.setitem(delta.PROPERTIES, "delta.checkpointInterval", "2")
    topic = topic_with()

    # The creation, an append and a merge, a rewrite for a wider type, and a bad record.
    for values in (numbered(1, 2), numbered(3), numbered(4.5), ["{"]):
        produce(admin, topic, *values)
        lake.sink(topic, *options)
        assert flushes.at_risk(lake) == set()
    assert 4.5 in lake.column()
    assert len(lake.errors.read()) == 1


def test_iceberg_flushes_before_the_catalog_commits(
    tmp_path: Path, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    lake = Lake("iceberg", tmp_path.resolve() / "t")
    flushes = Flushes(monkeypatch)
    write_metadata = SqlCatalog._write_metadata
    at_risk = []

    def last_step_before_commit(*arguments: Any, **named: Any) -> None:
        write_metadata(*arguments, **named)
        at_risk.append(flushes.at_risk(lake))

    monkeypatch.setattr(SqlCatalog, "_write_metadata", staticmethod(last_step_before_commit))
    lake.sink(topic_with(*numbered(1, 2)))
    assert at_risk
    assert not any(at_risk)


@pytest.mark.parametrize("lost_count", [1, 2])
def test_a_sink_copies_the_records_of_unflushed_commits_again(
    lake: Lake, topic_with: TopicWith, admin: Admin, lost_count: int
) -> None:
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    written_back = files_of(lake)
    for n in range(1, lost_count + 1):
        produce(admin, topic, *numbered(n))
        lake.sink(topic)
    empty(files_of(lake) - written_back)

    notes = lake.notes(topic)
    assert ("was set back to 0000" in notes) == (lake.form == "iceberg")
    assert sorted(lake.column()) == list(range(lost_count + 1))
    assert "power cut" not in lake.notes(topic)


def test_iceberg_skips_a_commit_with_an_incomplete_data_file(
    tmp_path: Path, topic_with: TopicWith, admin: Admin
) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    first = files_of(lake)
    produce(admin, topic, *numbered(1))
    lake.sink(topic)
    second = files_of(lake)
    produce(admin, topic, *numbered(2))
    lake.sink(topic)
    empty(files_of(lake) - second)
    empty(path for path in second - first if path.suffix == ".parquet")

    with pytest.raises(ClientError, match="run the sink, which sets it back"):
        lake.store().load("any")  # As `jobs check` does, which changes nothing.
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1, 2]


def test_iceberg_without_an_intact_commit_is_refused(tmp_path: Path, topic_with: TopicWith) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    empty(files_of(lake))
    assert "no earlier commit is intact; choose a new table" in lake.refusal(topic)


def test_delta_continues_after_an_empty_checkpoint(tmp_path: Path, topic_with: TopicWith) -> None:
    lake = Lake("delta", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    lake.open().create_checkpoint()
    empty(lake.path.glob("_delta_log/*.parquet"))
    assert "checkpoint.parquet, which was empty" in lake.notes(topic)
    assert lake.column() == [0]


def test_delta_begins_again_after_an_empty_first_commit(
    tmp_path: Path, topic_with: TopicWith
) -> None:
    lake = Lake("delta", tmp_path / "t")
    (lake.path / "_delta_log").mkdir(parents=True)
    (lake.path / "_delta_log" / f"{0:020}.json").touch()
    assert "0.json, which was empty" in lake.notes(topic_with(*numbered(0)))
    assert lake.column() == [0]


def test_delta_names_the_version_before_an_incomplete_data_file(
    tmp_path: Path, topic_with: TopicWith, admin: Admin
) -> None:
    lake = Lake("delta", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    written_back = files_of(lake)
    produce(admin, topic, *numbered(1))
    lake.sink(topic)
    empty(path for path in files_of(lake) - written_back if path.suffix == ".parquet")

    version = lake.open().version() - 1
    assert f"restore the table to version {version}," in lake.refusal(topic)
    lake.open().restore(version)
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1]
