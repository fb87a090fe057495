"""All readers of tables give the same whole answer, or say why they can't."""

from __future__ import annotations

import json
import os
import warnings
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from confluent_kafka import Producer

import raftlog
from raftlog import Admin, Record
from raftlog.clients.records.record_reader import ranges
from raftlog.pipelines.tables import table
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.seeds import seeds
from tests.waiting import WAIT_S

type TopicWith = Callable[..., str]
type Answer = tuple[list[int], str]  # The sorted values of `n`, and the warnings.

FILE_NUMBERS = count()
NOON_MS = 1_769_860_800_000


def by_sql(topic: str, _folder: Path, *options: str, where: str = "true") -> Answer:
    words = [each.format(topic) for each in options]
    printed, notes = run_here("sql", f"select n from {topic} where {where}", *words, "--json")
    return sorted(json.loads(line)["n"] for line in printed.splitlines()), notes


def by_python(topic: str, _folder: Path, **options: object) -> Answer:
    with warnings.catch_warnings(record=True, action="always") as caught:
        rows = raftlog.read(topic, **options).read_all()
    return sorted(rows["n"].to_pylist()), "\n".join(str(each.message) for each in caught)


def by_file(topic: str, folder: Path, *, is_query: bool) -> Answer:
    path = folder / f"{next(FILE_NUMBERS)}.parquet"
    command = ("sql", f"from {topic}") if is_query else ("consume", topic)
    _, notes = run_here(*command, "--output", str(path))
    return sorted(pq.read_table(path)["n"].to_pylist()), notes


def by_sink(topic: str, folder: Path) -> Answer:
    lake = Lake("delta", folder / "lake")
    notes = lake.notes(topic)
    return sorted(lake.column()), notes


def sql_with(*options: str) -> Callable[..., Answer]:
    return lambda topic, folder, **more: by_sql(topic, folder, *options, **more)


ONCE = ("--follow", "--until-end")
LATEST_READERS = {
    "sql --latest": sql_with("--latest", "{}"),
    "sql --latest-rows": sql_with("--latest-rows", "{}"),
    "view --latest": sql_with("--latest", "{}", "--key", "n", *ONCE),
    "view --latest-rows": sql_with("--latest-rows", "{}", "--key", "n", *ONCE),
    "read latest": partial(by_python, latest=True),
    "read rows": partial(by_python, latest="rows"),
}
READERS = {
    "sql": by_sql,
    "stream": sql_with(*ONCE),
    "read": by_python,
    "sql --output": partial(by_file, is_query=True),
    "consume --output": partial(by_file, is_query=False),
    "sink": by_sink,
    **LATEST_READERS,
}


def version(key: str, n: int | None, *, partition: int = 0, time_ms: int = 1) -> Record:
    value = None if n is None else json.dumps({"n": n})
    return Record(value, key=key, partition=partition, timestamp_ms=time_ms)


def test_each_reader_names_an_open_transaction(
    cluster: Cluster,
    admin: Admin,
    topic_with: TopicWith,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", 0)
    topic = topic_with(version("a", 1))
    settings = {"transactional.id": topic, "transaction.timeout.ms": 600_000}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers} | settings)
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce(topic, '{"n": 2}', key="b")
    producer.flush(WAIT_S)
    admin.produce(topic, [version("c", 3)])

    note = f"an open transaction hides the records of {topic}-0 from offset 1 on"
    for name, reader in READERS.items():
        values, notes = reader(topic, tmp_path)
        assert (values, notes.count(note)) == ([1], 1), name

    # A reader waits for the markers of a transaction that has just ended.
    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", WAIT_S)
    producer.commit_transaction(WAIT_S)
    assert by_sql(topic, tmp_path) == ([1, 2, 3], "")


@pytest.mark.parametrize("name", LATEST_READERS)
def test_a_split_key_has_one_row(name: str, topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with(
        version("moved", 1, time_ms=1),
        version("moved", 2, partition=1, time_ms=2),
        version("deleted", 3, time_ms=1),
        version("deleted", None, partition=1, time_ms=2),
        version("returned", None, time_ms=1),
        version("returned", 4, partition=1, time_ms=1),
        version("tied", 5, partition=9),
        version("tied", 6, partition=10),
        version("late", None, time_ms=9),
        version("late", 7, time_ms=1),  # Only the last record in its partition counts.
        version("late", 8, partition=1, time_ms=2),
        partitions=11,
    )
    reader = LATEST_READERS[name]
    values, notes = reader(topic, tmp_path)
    assert (values, "in more than one partition" in notes) == ([2, 4, 6, 8], True)
    if name.startswith("read"):
        assert reader(topic, tmp_path, partitions=0) == ([1, 3, 7], "")
    else:
        assert reader(topic, tmp_path, where="_partition >= 0")[0] == [1, 2, 3, 4, 5, 6, 7, 8]


@pytest.mark.parametrize("options", [(), ("--key", "n", *ONCE)])
def test_an_excluded_partition_splits_no_key(
    options: tuple[str, ...], topic_with: TopicWith
) -> None:
    topic = topic_with(version("a", 1), version("a", 2, partition=1, time_ms=2), partitions=2)
    text = f"select n from (select * exclude (_offset, _partition) from {topic})"
    printed, _ = run_here("sql", text, "--latest", topic, *options, "--json")
    assert [json.loads(line)["n"] for line in printed.splitlines()] == [2]


def test_sql_compares_times_in_strings_rightly_or_not_at_all(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    times = ("2027-01-09T10:00:00Z", "2027-01-09T11:00:00.123Z", "2027-01-10T01:00:00+03:00", "-")
    values = (json.dumps({"n": n, "t": time, "o": {"u": time}}) for n, time in enumerate(times))
    topic = topic_with(*(Record(each, key=each) for each in values))
    for where in (
        "t > '2027-01-09 10:30'",
        "'2027-01-09T11:00:00Z' <= o.u",
        "t between '2027-01-09T12:00Z' and '2027-01-09T23:00Z'",
        "t = '2027-01-09 10:00'",
    ):
        _, refusal = run_here("sql", f"select n from {topic} where {where}", status=2)
        assert "as timestamptz)" in refusal, where
    for where in (
        "try_cast(t as timestamptz) > '2027-01-09 10:30:00Z'",
        "t > '2027-01-09T10:30'",
        "t >= '2027-01-09 00:00:00' and n > 0",
    ):
        assert by_sql(topic, tmp_path, where=where)[0] == [1, 2], where

    for name, options in {"stream": (), "view": ("--latest", topic, "--key", "n")}.items():
        target = f"{topic}_{name}"
        query = f"select n from {topic} where {{}} > '2027-01-09 10:30:00Z'"
        into = (*options, "--into", target, "--until-end")
        _, refusal = run_here("sql", query.format("t"), *into, status=1)
        assert "as timestamptz) to compare times, and add --accept-change" in refusal
        run_here("sql", query.format("try_cast(t as timestamptz)"), *into, "--accept-change")
        assert by_sql(target, tmp_path)[0] == [1, 2]


@pytest.mark.usefixtures("topic_with")
def test_sql_reads_an_export_from_a_pipe() -> None:
    exported, _ = run_here("sql", "select '=1' as t", "--format", "csv")
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w", encoding="utf-8") as pipe:
            pipe.write(exported)
        printed, _ = run_here("sql", f"from read_csv('/dev/fd/{reading}')", "--json")
    assert json.loads(printed) == {"t": "=1"}


@pytest.mark.parametrize("option", ["--latest", "--latest-rows"])
def test_latest_rows_are_refused_after_a_deletion(
    option: str, admin: Admin, topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with(*(version(f"k{n}", n, time_ms=NOON_MS + n) for n in (1, 2, 3)))
    admin.delete_records(topic, before_offset=1)
    problem = "its oldest records were deleted"

    _, refusal = run_here("sql", f"from {topic}", option, topic, status=1)
    assert problem in refusal
    assert "--accept-loss" in refusal
    read = partial(by_python, topic, tmp_path, latest=option == "--latest" or "rows")
    with pytest.raises(raftlog.ClientError, match=f"{problem}.*`until`"):
        read()

    for values, notes in (
        by_sql(topic, tmp_path, option, topic, "--accept-loss"),
        LATEST_READERS[f"view {option}"](topic, tmp_path),
        read(until=NOON_MS + 9),
    ):
        assert (values, problem in notes) == ([2, 3], True)
    assert read(since=NOON_MS + 3) == ([3], "")  # It needs none of the deleted records.


def test_the_target_of_a_view_that_has_lost_records_is_named_as_outdated(
    admin: Admin, topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with(version("a", 1))
    target = f"{topic}_view"
    view = ("--latest", topic, "--key", "k", "--into", target, "--until-end")
    run_here("sql", f"select _key k, n from {topic}", *view)
    admin.produce(topic, [version("a", 2), version("b", 2)])
    assert by_sql(target, tmp_path) == ([1], "")

    admin.delete_records(topic, before_offset=2)
    for reader in (by_sql, by_python):
        values, notes = reader(target, tmp_path)
        assert (values, "its rows are outdated" in notes) == ([1], True)


@pytest.mark.parametrize("seed", seeds(50, short=3, long=3))
def test_the_latest_rows_follow_a_plain_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    records = [
        {
            "partition": random.randrange(12),
            "offset": offset,
            "timestamp_ms": random.randrange(4),
            "key": b"%d" % random.randrange(60),
            "value": random.choice([b"", b"", None]),
        }
        for offset in range(600)
    ]
    lasts = {(each["key"], each["partition"]): each for each in records}.values()
    ranked = sorted(lasts, key=lambda r: (r["timestamp_ms"], r["value"] == b"", r["partition"]))
    newest = {each["key"]: each for each in ranked}.values()
    expected = sorted(each["offset"] for each in newest if each["value"] is not None)

    monkeypatch.setattr(table, "VERSIONS_PENDING_MIN", 1)
    raw = pa.RecordBatch.from_pylist(records)
    chunks = [table.Chunk(raw[start : start + 50], {}) for start in range(0, len(raw), 50)]
    latest = table.LatestOffsets(table.Cut({}, is_latest=True), chunks)
    assert latest.select(raw)["offset"].to_pylist() == expected
