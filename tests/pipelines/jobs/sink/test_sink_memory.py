"""A table with upserts is written in bounded memory, however large its rows are."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from datetime import datetime
from multiprocessing import get_context
from pathlib import Path

import pyarrow as pa
import pytest

from raftlog import Admin, Record
from raftlog.pipelines.jobs.sink.stores import delta
from raftlog.pipelines.jobs.sink.stores.layout import Layout
from raftlog.pipelines.jobs.sink.stores.store import (
    BUFFER_BYTES,
    LakeStore,
    Overtaken,
    Replacement,
    State,
)
from raftlog.pipelines.tables.changes.layout import ChangeLayout
from tests.pipelines.tables.lakes import Lake

SCHEMA = pa.schema({"_partition": pa.int32(), "_offset": pa.int64(), "text": pa.string()})
ROW_BYTES = 100_000
PART_ROWS = 40
only_delta = pytest.mark.parametrize("lake", ["delta"], indirect=True)
# The command in a process of its own, where a table goes to the next thread after each commit.
SHORT_TURNS = """
import sys
from pathlib import Path
from raftlog.pipelines.jobs.sink.turns import Turn
from raftlog_cli.main import run

assert "pyarrow" not in sys.modules  # The command chooses its allocator.
Turn.is_over = True
assert run(sys.argv[1:]) == 0
print(Path("/proc/self/status").read_text("ascii"))
"""


def created(lake: Lake) -> LakeStore:
    store = lake.store()
    store.commit(State("id", {0: 0}, Layout(changes=ChangeLayout(True))), SCHEMA.empty_table())
    return store


def rewritten(store: LakeStore) -> State:
    """Return the state for a commit that replaces all rows."""
    assert store.state is not None
    layout = store.state.layout
    return store.state._replace(layout=layout._replace(rewrite_count=layout.rewrite_count + 1))


def rows_at(offsets: range, size_bytes: int = ROW_BYTES) -> pa.Table:
    """Return rows that need almost no space in a file."""
    texts = [str(offset).ljust(size_bytes) for offset in offsets]
    return pa.table([[0] * len(offsets), offsets, texts], schema=SCHEMA)


def add_files(store: LakeStore, *parts: pa.Table) -> None:
    assert store.state is not None
    state = store.state._replace(offsets={0: store.state.offsets[0] + sum(map(len, parts))})
    store.replace_files(state, SCHEMA, lambda _: Replacement([], iter(parts)))


def peak_bytes_of(lake: Lake, row_count: int) -> int:
    """Build a table again, merge its files, and rename a column. Return the peak memory."""

    def parts() -> Iterator[pa.Table]:
        for start in range(0, row_count, PART_ROWS):
            yield rows_at(range(start, start + PART_ROWS))

    store = created(lake)
    store.overwrite(rewritten(store), SCHEMA, [], parts)
    store.tidy(pytest.fail)
    store.rewrite(rewritten(store), lambda rows: rows.rename_columns({"text": "body"}))
    assert sum(map(len, store.tables(["_offset"]))) == row_count
    return peak_bytes_in(Path("/proc/self/status").read_text("ascii"))


def peak_bytes_in(status: str) -> int:
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", status)
    return int(peak_kib) * 1024


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
@pytest.mark.soak_except(lake="delta")
def test_memory_does_not_grow_with_the_table(lake: Lake, tmp_path: Path) -> None:
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        small = process.submit(peak_bytes_of, lake, 2000).result()
        large = process.submit(peak_bytes_of, Lake(lake.form, tmp_path / "large"), 6000).result()
    assert large - small < 4000 * ROW_BYTES / 3


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
@pytest.mark.soak_except(lake="iceberg")
def test_memory_of_a_pattern_does_not_grow_with_the_topic(
    lake: Lake, admin: Admin, topic_with: Callable[..., str]
) -> None:
    def peak_bytes_of_fill(row_count: int) -> int:
        topic = topic_with(name=f"{lake.form}{row_count}.mails")
        texts = (str(n).ljust(ROW_BYTES) for n in range(row_count))
        admin.produce(topic, (Record({"text": text}, key=text.strip()) for text in texts))
        place = lake.path / str(row_count)
        sink = ["sink", topic.replace("mails", "*"), f"--{lake.form}={place}", "--upsert"]
        command = [sys.executable, "-c", SHORT_TURNS, *sink, "--until-end"]
        status = subprocess.check_output(command, encoding="utf-8")
        assert Lake(lake.form, place / "mails").column("_offset") == list(range(row_count))
        return peak_bytes_in(status)

    small = peak_bytes_of_fill(250)  # This fills the buffer once.
    large = peak_bytes_of_fill(3000)
    assert large - small < 2 * BUFFER_BYTES


@only_delta
def test_only_files_that_are_small_in_memory_are_merged(lake: Lake) -> None:
    store = created(lake)
    add_files(store, rows_at(range(PART_ROWS)))
    (large,) = lake.open().file_uris()
    small = range(PART_ROWS, PART_ROWS + delta.SMALL_FILES_MIN)
    add_files(store, *(rows_at(range(offset, offset + 1), 10) for offset in small))
    store.tidy(pytest.fail)

    assert lake.file_count() == 2
    assert large in lake.open().file_uris()
    assert lake.column("_offset") == list(range(small.stop))
    store.refresh("id")  # The state is the same.
    actions = map(json.loads, max(lake.path.glob("_delta_log/*.json")).read_bytes().splitlines())
    files = [each[kind] for each in actions for kind in ("add", "remove") if kind in each]
    assert {file["dataChange"] for file in files} == {False}


@only_delta
def test_a_merge_does_not_set_back_the_offsets_of_another_sink(lake: Lake) -> None:
    store = created(lake)
    add_files(store, *(rows_at(range(n, n + 1), 10) for n in range(delta.SMALL_FILES_MIN)))
    other = lake.store()
    other.load("id")
    add_files(other, rows_at(range(100, 101), 10))
    store.tidy(pytest.fail)
    other.refresh("id")
    with pytest.raises(Overtaken):
        store.refresh("id")


def test_readers_have_the_old_rows_until_all_new_ones_are_written(lake: Lake) -> None:
    store = created(lake)
    store.overwrite(rewritten(store), SCHEMA, [], lambda: iter([rows_at(range(2), 10)]))

    def parts() -> Iterator[pa.Table]:
        for start in (100, 500):
            yield rows_at(range(start, start + 400))
            assert lake.column("_offset") == [0, 1]

    store.overwrite(rewritten(store), SCHEMA, [], parts)
    assert lake.column("_offset") == list(range(100, 900))


@pytest.mark.parametrize("value", [datetime(2026, 1, 31), [datetime(2026, 1, 31)]], ids=str)
def test_the_new_rows_may_have_the_first_time_without_a_zone(lake: Lake, value: object) -> None:
    """A Delta table needs a feature for this type, and can't be read without it."""
    store = created(lake)
    rows = rows_at(range(1), 10).append_column("at", pa.array([value]))
    store.overwrite(rewritten(store), rows.schema, [], lambda: iter([rows]))
    assert lake.column("at") == [value]
    store.refresh("id")
