"""A sink flushes a local table, and repairs what a power cut has left of unflushed commits."""

from __future__ import annotations

import errno
import io
import json
import os
import random
import shlex
import shutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from deltalake.transaction import AddAction
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table import StaticTable

from raftlog import Admin, ClientError, Record
from raftlog.base.system import files
from raftlog.base.text.pasting import is_to_paste
from raftlog.pipelines.job_state.links import Destination
from raftlog.pipelines.jobs.sink.refilling import set_aside
from raftlog.pipelines.jobs.sink.stores import delta, iceberg
from raftlog.pipelines.jobs.sink.stores import store as stores
from raftlog.pipelines.jobs.sink.stores.flushing import flush_files
from raftlog.pipelines.jobs.sink.stores.iceberg_recovery import Damage, find_damage, set_back
from tests.pipelines.jobs.sink.sink_runs import numbered
from tests.pipelines.tables.lakes import Lake

TopicWith = Callable[..., str]


def files_of(lake: Lake) -> set[Path]:
    tables = (lake.path, lake.errors.path)
    return {path for table in tables for path in table.rglob("*") if path.is_file()}


def empty(paths: Iterable[Path]) -> None:
    """Do what ext4 does to new files that nobody has flushed."""
    for path in paths:
        os.truncate(path, 0)


def remove(paths: Iterable[Path]) -> None:
    """Do what a power cut does to new files whose directory nobody has flushed."""
    for path in list(paths):
        path.unlink()


def halve(paths: Iterable[Path]) -> None:
    for path in paths:
        os.truncate(path, path.stat().st_size // 2)


def cut_end(paths: Iterable[Path]) -> None:
    """Cut into the last block of an Avro file, and leave its header."""
    for path in paths:
        os.truncate(path, path.stat().st_size - 40)


def leave_header(paths: Iterable[Path]) -> None:
    """Cut all blocks off an Avro file. Its header ends with the same 16 bytes as each block."""
    for path in paths:
        content = path.read_bytes()
        os.truncate(path, content.index(content[-16:]) + 16)


def zero(paths: Iterable[Path]) -> None:
    for path in paths:
        path.write_bytes(bytes(path.stat().st_size))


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
@pytest.mark.soak_except("delta-", "delta---partition-by day", "iceberg---upsert")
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


def test_a_delta_table_at_a_file_url_is_flushed(
    tmp_path: Path, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    lake = Lake("delta", tmp_path.resolve() / "t")
    lake.option = ("--delta", lake.path.as_uri())
    flushes = Flushes(monkeypatch)
    lake.sink(topic_with(*numbered(1, 2)))
    assert lake.column() == [1, 2]
    assert flushes.at_risk(lake) == set()


def test_a_delta_table_at_a_file_url_is_checked(tmp_path: Path, topic_with: TopicWith) -> None:
    lake = Lake("delta", tmp_path.resolve() / "t")
    lake.option = ("--delta", lake.path.as_uri())
    topic = topic_with(*numbered(1, 2))
    lake.sink(topic)
    empty(lake.path.glob("*.parquet"))
    assert "is incomplete" in lake.refusal(topic)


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
@pytest.mark.soak_except("delta-1", "iceberg-2")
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


@pytest.mark.parametrize(
    ("damage", "pattern"), [(empty, "*.parquet"), (zero, "*.parquet"), (leave_header, "snap*")]
)
def test_iceberg_skips_a_commit_with_an_incomplete_file(
    tmp_path: Path,
    topic_with: TopicWith,
    admin: Admin,
    damage: Callable[[Iterable[Path]], None],
    pattern: str,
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
    damage(path for path in second - first if path.match(pattern))

    with pytest.raises(ClientError, match="run the sink, which sets it back"):
        lake.store().load("any")  # As `jobs check` does, which changes nothing.
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1, 2]


def test_iceberg_does_not_guess_which_commit_has_won_a_conflict(
    tmp_path: Path, topic_with: TopicWith, admin: Admin
) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    winner = max(lake.path.glob("metadata/*.metadata.json"))
    loser = winner.with_name(f"{winner.name[:5]}-loser.metadata.json")
    shutil.copy(winner, loser)
    written_back = files_of(lake)
    for n in (1, 2):
        produce(admin, topic, *numbered(n))
        lake.sink(topic)
    empty(files_of(lake) - written_back)

    assert f"{winner.name}, {loser.name} was committed" in lake.refusal(topic)
    loser.unlink()
    assert f"was set back to {winner.name}" in lake.notes(topic)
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


@pytest.mark.parametrize("damage", [halve, remove])
@pytest.mark.parametrize(
    ("pattern", "advice", "moved"),
    [
        ("*.parquet", "_last_checkpoint out of", "*checkpoint*"),
        ("*02.json", "move the files of version 2 and later out of", "*0[2-9].json"),
    ],
)
@pytest.mark.soak_except(
    "*.parquet-_last_checkpoint out of-*checkpoint*-halve",
    "*02.json-move the files of version 2 and later out of-*0[2-9].json-remove",
)
def test_delta_says_how_to_repair_a_damaged_log(
    tmp_path: Path,
    topic_with: TopicWith,
    admin: Admin,
    damage: Callable[[Iterable[Path]], None],
    pattern: str,
    advice: str,
    moved: str,
) -> None:
    lake = Lake("delta", tmp_path / "t")
    log = lake.path / "_delta_log"
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    lake.open().create_checkpoint()
    for n in (1, 2):
        produce(admin, topic, *numbered(n))
        lake.sink(topic)
    damage(log.glob(pattern))

    assert advice in lake.refusal(topic)
    remove(log.glob(moved))
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1, 2]


@pytest.mark.parametrize("line_count", [2, -1], ids=["no offsets", "some offsets"])
def test_delta_notices_a_commit_that_was_cut_after_a_line(
    tmp_path: Path, topic_with: TopicWith, admin: Admin, line_count: int
) -> None:
    """The library reads the remaining lines, which have the rows without their offsets."""
    lake = Lake("delta", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    produce(admin, topic, *numbered(1))
    lake.sink(topic)
    commit = max(lake.path.glob("_delta_log/*.json"))
    commit.write_bytes(b"\n".join(commit.read_bytes().splitlines()[:line_count]))

    assert f"move the files of version {int(commit.stem)} and later out" in lake.refusal(topic)
    commit.unlink()
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1]


def test_delta_notices_a_merge_of_files_that_was_cut_after_a_line(
    tmp_path: Path, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delta, "SMALL_FILES_MIN", 2)
    lake = Lake("delta", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    produce(admin, topic, *numbered(1))
    lake.sink(topic)
    commit = max(lake.path.glob("_delta_log/*.json"))
    lines = commit.read_bytes().splitlines()
    assert b"OPTIMIZE" in lines[0]
    commit.write_bytes(b"\n".join(lines[:-1]))

    assert f"move the files of version {int(commit.stem)} and later out" in lake.refusal(topic)
    commit.unlink()
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1]


def test_delta_without_its_first_commit_is_refused(tmp_path: Path, topic_with: TopicWith) -> None:
    lake = Lake("delta", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    empty(lake.path.glob("_delta_log/*00.json"))
    assert "no earlier version exists; choose a new table" in lake.refusal(topic)


def roll_back_as_advised(refusal: str) -> None:
    (command,) = filter(is_to_paste, refusal.splitlines())
    _python, _, program, *arguments = shlex.split(command.removesuffix(";"))
    with mock.patch.object(sys, "argv", ["-c", *arguments]):
        exec(program)


@pytest.mark.parametrize(
    ("form", "pattern"),
    [
        ("delta", "*.parquet"),
        ("iceberg", "*.parquet"),
        ("iceberg", "*-m0.avro"),
        ("iceberg", "snap-*.avro"),
    ],
)
@pytest.mark.parametrize("fault", ["incomplete", "missing"])
@pytest.mark.soak_except(
    "incomplete-delta-*.parquet", "incomplete-iceberg-snap-*.avro", "missing-iceberg-*-m0.avro"
)
def test_a_sink_names_the_version_before_an_incomplete_file(
    tmp_path: Path, topic_with: TopicWith, admin: Admin, form: str, pattern: str, fault: str
) -> None:
    """The file may be one of another program, on whose commit the sink has built its own."""
    lake = Lake(form, tmp_path / "t")
    values = [json.dumps({"n": n, "shop": "a b%20c"}) for n in range(3)]
    topic = topic_with(values[0])
    lake.sink(topic, "--partition-by", "shop")
    written_back = files_of(lake)
    produce(admin, topic, values[1])
    lake.sink(topic)
    unflushed = [path for path in files_of(lake) - written_back if path.match(pattern)]
    produce(admin, topic, values[2])
    if not pattern.startswith("snap"):  # A later snapshot does not need that file.
        lake.sink(topic)
    (remove if fault == "missing" else empty)(unflushed)

    with pytest.raises(ClientError, match=f"is {fault}, as after a power cut"):
        lake.store().load("any")
    roll_back_as_advised(lake.refusal(topic))
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1, 2]


@pytest.mark.parametrize("damage", [leave_header, cut_end, halve])
def test_iceberg_builds_on_no_manifest_list_that_was_cut(
    tmp_path: Path, topic_with: TopicWith, admin: Admin, damage: Callable[[Iterable[Path]], None]
) -> None:
    """The library may read it as an empty list, so that the next commit would drop all rows."""
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    written_back = files_of(lake)
    produce(admin, topic, *numbered(1))
    lake.sink(topic)
    damage(path for path in files_of(lake) - written_back if path.match("snap-*.avro"))

    produce(admin, topic, *numbered(2))
    roll_back_as_advised(lake.refusal(topic))
    lake.sink(topic)
    assert sorted(lake.column()) == [0, 1, 2]


def test_no_file_of_a_healthy_table_counts_as_missing(lake: Lake, topic_with: TopicWith) -> None:
    """The formats escape the names of directories in different ways."""
    lake = Lake(lake.form, lake.path.with_name("é t"))
    shops = ["a b", "a%20b", "a+b", "é", "a/b", "a:/b", "a=b?#", None]
    topic = topic_with(*(json.dumps({"shop": shop}) for shop in shops))
    lake.sink(topic, "--partition-by", "shop")
    assert "power cut" not in lake.notes(topic)


@pytest.mark.parametrize("prefix", ["file://", "file:"])
@pytest.mark.soak_except("delta-file://", "iceberg-file:")
def test_a_file_that_is_named_by_a_url_does_not_count_as_missing(
    lake: Lake, topic_with: TopicWith, prefix: str
) -> None:
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    added = lake.path.with_name("added.parquet")
    if lake.form == "delta":
        shutil.copy(next(lake.path.glob("*.parquet")), added)
        action = AddAction(prefix + added.as_posix(), added.stat().st_size, {}, 0, True, "{}")
        lake.open().create_write_transaction([action], "append", lake.open().schema())
    else:
        shutil.copy(next(lake.path.rglob("*.parquet")), added)
        lake.open().add_files([prefix + added.as_posix()])
    assert "power cut" not in lake.notes(topic)


def test_a_file_of_zeros_is_incomplete(lake: Lake, topic_with: TopicWith) -> None:
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    zero(lake.path.rglob("*.parquet"))
    assert "is incomplete" in lake.refusal(topic)


def test_a_flush_writes_again_what_a_failed_flush_has_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "rows.parquet"
    content = random.Random(1).randbytes(2_500_000)
    path.write_bytes(content)
    os.utime(path, (1_000, 1_000))
    written: list[bytes] = []

    class Watched(io.BufferedRandom):
        def write(self, data: Any) -> int:
            written.append(data)
            return super().write(data)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda path, mode: Watched(io.FileIO(path, mode)))
        flush_files([path], top=tmp_path)
    assert b"".join(written) == path.read_bytes() == content
    assert path.stat().st_mtime == 1_000


@pytest.mark.parametrize("options", [("--partition-by", "shop"), ("--upsert",)])
def test_an_accepted_loss_of_files_leaves_the_table_readable(
    lake: Lake, topic_with: TopicWith, admin: Admin, options: tuple[str, ...]
) -> None:
    topic = topic_with()

    def add(n: int, *more: str) -> None:
        value = json.dumps({"n": n, "shop": "a b%20c"})
        admin.produce(topic, [Record(key=str(n), value=value)])
        lake.notes(topic, *options, *more)

    add(0)
    add(1)
    first, second = lake.path.rglob("*.parquet")
    add(2)
    empty([first])
    remove([second])
    refusal = lake.refusal(topic, *options)
    assert "2 files in all" in refusal
    assert "--accept-loss" in refusal
    add(3, "--accept-loss")
    add(4)
    assert lake.column() == [2, 3, 4]


def test_a_lost_manifest_can_not_be_accepted(tmp_path: Path, topic_with: TopicWith) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    remove(lake.path.rglob("*-m0.avro"))
    assert "--accept-loss" not in lake.refusal(topic, "--accept-loss")


@pytest.mark.parametrize("pattern", ["*.parquet", "*.json", "*.*"])
def test_a_table_that_is_set_aside_is_filled_again(
    lake: Lake, topic_with: TopicWith, pattern: str
) -> None:
    topic = topic_with(*numbered(0), "not JSON", *numbered(1))
    lake.sink(topic)
    remove([path for path in lake.path.rglob(pattern) if path.is_file()])
    destination = Destination(topics=topic, format=lake.form, place=str(lake.path))
    assert len(set_aside(destination, topic)) == 2
    lake.sink(topic)
    assert lake.column() == [0, 1]
    assert len(lake.errors.read()) == 1


def test_a_directory_with_other_files_is_not_set_aside(lake: Lake) -> None:
    lake.path.mkdir(parents=True)
    (lake.path / "thesis.txt").touch()
    with pytest.raises(ClientError, match="is not the table of a sink"):
        set_aside(Destination(topics="t", format=lake.form, place=str(lake.path)), "t")


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), MemoryError()])
def test_iceberg_skips_no_intact_commit_that_it_fails_to_read(
    tmp_path: Path, topic_with: TopicWith, admin: Admin, error: Exception
) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0, 1))
    lake.sink(topic)
    lake.open().delete("n = 0")  # The sink could not repeat this commit of another program.
    written_back = files_of(lake)
    produce(admin, topic, *numbered(2))
    lake.sink(topic)
    empty(files_of(lake) - written_back)

    read = StaticTable.from_metadata
    errors = [error]

    def fail_once(location: str) -> Any:
        if errors:
            raise errors.pop()
        return read(location)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StaticTable, "from_metadata", fail_once)
        lake.refusal(topic)
    assert "repeat their changes" in lake.notes(topic)
    assert sorted(lake.column()) == [1, 2]


def test_iceberg_continues_if_another_sink_has_set_it_back(
    tmp_path: Path, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    lake = Lake("iceberg", tmp_path / "t")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    empty([max(lake.path.glob("metadata/*.metadata.json"))])

    def find_too_late(catalog: Any, identifier: tuple[str, ...], directory: Path) -> Damage | None:
        damage = find_damage(catalog, identifier, directory)
        assert damage is not None
        set_back(catalog, identifier, damage)
        return find_damage(catalog, identifier, directory)

    monkeypatch.setattr(iceberg, "find_damage", find_too_late)
    lake.sink(topic)
    assert lake.column() == [0]


def test_iceberg_flushes_the_deletion_of_the_catalogs_journal(
    tmp_path: Path, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That deletion is SQLite's commit."""
    lake = Lake("iceberg", tmp_path.resolve() / "t")
    catalog = lake.path.with_name(iceberg.CATALOG_FILE)
    committed: list[bytes] = []

    def note_catalog(directory: Path) -> None:
        if directory == catalog.parent and catalog.exists():
            committed.append(catalog.read_bytes())

    monkeypatch.setattr(files, "sync_directory", note_catalog)
    lake.sink(topic_with(*numbered(0)))
    assert committed[-1] == catalog.read_bytes()


def test_a_sink_stops_if_the_flush_of_a_directory_fails(
    lake: Lake, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_directory: Path) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    topic = topic_with(*numbered(0))
    lake.sink(topic)
    monkeypatch.setattr(files, "sync_directory", fail)
    produce(admin, topic, *numbered(1))
    assert os.strerror(errno.EIO) in lake.refusal(topic)
