"""Unless a partitioner is named, each writer sends a key to the partition that it already has."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pyarrow as pa
import pytest

import raftlog
from raftlog import Admin, ClientError, Record, RecordFile
from raftlog.base.protocol import batches
from raftlog.clients.records.librdkafka_producer.partitioners import java_partition, partition_of
from raftlog.clients.records.librdkafka_producer.topic_partitioner import (
    USUAL,
    TopicPartitioner,
    partitioner_of,
)
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.split_keys import repair_split_keys
from tests.pipelines.tables.fixtures import admin, cluster, topic_with
from tests.waiting import catch_up

__all__ = ["admin", "cluster", "topic_with"]

JAVA = "murmur2_random"
KEYS = [f"k{number}" for number in range(60)]
LINES = "".join(f"{key}:2\n" for key in KEYS)


def placed(*parts: tuple[Iterable[str], str, int]) -> dict[int, list[batches.Record]]:
    """Return the records of keys that were written with a partitioner and a partition count."""
    recent: dict[int, list[batches.Record]] = {}
    for keys, partitioner, count in parts:
        for key in map(str.encode, keys):
            partition = partition_of(key, count, partitioner)
            recent.setdefault(partition, []).append(batches.Record(0, 0, key, b"", ()))
    return recent


@pytest.mark.parametrize(
    ("parts", "name", "refusal"),
    [
        ([], USUAL, ""),
        ([(KEYS, USUAL, 6)], USUAL, ""),
        ([(KEYS, JAVA, 6)], JAVA, ""),
        ([(KEYS[:3], JAVA, 6)], JAVA, ""),
        ([(KEYS, "fnv1a", 6)], "fnv1a_random", ""),
        ([(KEYS, JAVA, 6), (KEYS[:2], USUAL, 6)], JAVA, ""),
        ([(KEYS, JAVA, 6), (KEYS[:20], USUAL, 6)], JAVA, "no single partitioner"),
        ([(KEYS, JAVA, 4)], JAVA, "before partitions were added"),
        ([(KEYS, JAVA, 3), (KEYS[:30], JAVA, 6)], JAVA, "before partitions were added"),
        ([(KEYS, JAVA, 1)], USUAL, "before partitions were added"),
    ],
)
def test_the_keys_show_the_partitioner(parts: list, name: str, refusal: str) -> None:
    found = partitioner_of("orders", placed(*parts), 6, is_compacted=True)
    assert found.name == name
    assert refusal in found.refusal
    assert bool(found.refusal) == bool(refusal)
    # Without compaction, keys are meant to move when partitions are added.
    plain = partitioner_of("orders", placed(*parts), 6)
    assert (plain.name, plain.refusal) == (name, "")


def test_only_a_key_with_one_partition_has_an_order_to_lose() -> None:
    found = partitioner_of("orders", placed((KEYS[10:], JAVA, 6), (KEYS[:20], USUAL, 6)), 6)
    assert found.refused_keys
    assert found.refused_keys <= set(map(str.encode, KEYS[:10]))


def test_repaired_keys_count_where_they_are_now() -> None:
    recent = placed((KEYS, USUAL, 6))
    for old in recent.values():
        old += [each._replace(offset=1, value=None) for each in old]
    for partition, moved in placed((KEYS, JAVA, 6)).items():
        recent[partition] += [each._replace(offset=2) for each in moved]
    assert partitioner_of("orders", recent, 6) == TopicPartitioner(JAVA, has_keys=True)


def records() -> list[Record]:
    return [Record("2", key=key) for key in KEYS]


def with_file(admin: Admin, topic: str, folder: Path) -> None:
    (folder / "lines.txt").write_text(LINES)
    admin.produce(topic, RecordFile(folder / "lines.txt", key_separator=":"))


WRITERS: dict[str, Callable[[Admin, str, Path], object]] = {
    "command": lambda _, topic, __: run_here("produce", topic, "-K:", stdin=LINES),
    "list": lambda admin, topic, _: admin.produce(topic, records()),
    "generator": lambda admin, topic, _: admin.produce(topic, iter(records())),
    "asyncio": lambda admin, topic, _: asyncio.run(admin.aproduce(topic, records())),
    "table": lambda _, topic, __: raftlog.write(topic, pa.table({"id": KEYS}), key="id"),
    "file": with_file,
}


def places_in(cluster: Cluster, topic: str) -> set[tuple[bytes, int]]:
    return {(record.key, record.partition) for record in cluster.records(topic)}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_writer_keeps_the_keys_of_java_together(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str], tmp_path: Path, writer: str
) -> None:
    topic = topic_with("no key", partitions=6)
    admin.produce(topic, records(), partitioner="java", compression="zstd")
    WRITERS[writer](admin, topic, tmp_path)
    assert len(cluster.records(topic)) == 1 + 2 * len(KEYS)
    assert {place for place in places_in(cluster, topic) if place[0]} == {
        (key, java_partition(key, 6)) for key in map(str.encode, KEYS)
    }


def test_a_query_follows_the_keys_of_its_target(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str], tmp_path: Path
) -> None:
    rows = [json.dumps({"id": key}) for key in KEYS]
    source = topic_with(*rows)
    target = topic_with(partitions=6)
    query = ("sql", f"select id from {source}", "--into", target, "--key", "id", "--until-end")
    (tmp_path / "java.conf").write_text("partitioner=java\n")
    run_here(*query, "--client-config", str(tmp_path / "java.conf"))
    admin.produce(source, rows)
    run_here(*query)
    assert len(cluster.records(target)) == 2 * len(KEYS)
    assert places_in(cluster, target) == {
        (key, java_partition(key, 6)) for key in map(str.encode, KEYS)
    }


def test_a_named_partitioner_wins(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str]
) -> None:
    topic = topic_with(partitions=6)
    admin.produce(topic, records(), partitioner="java")
    _, errors = run_here("produce", topic, "-K:", "--partitioner", "librdkafka", stdin=LINES)
    assert len(places_in(cluster, topic)) > len(KEYS)
    assert "partitioner" not in errors


def by_hand() -> list[Record]:
    """Return records that no partitioner explains. The first key is where librdkafka puts it."""
    partitions = [partition_of(KEYS[0].encode(), 6, USUAL), *range(len(KEYS) - 1)]
    return [
        Record("1", key=key, partition=at % 6) for key, at in zip(KEYS, partitions, strict=True)
    ]


@pytest.mark.parametrize("writer", ["list", "asyncio", "table", "file"])
def test_a_writer_that_would_split_a_key_writes_nothing(
    cluster: Cluster, topic_with: Callable[..., str], tmp_path: Path, writer: str
) -> None:
    topic = topic_with(*by_hand(), partitions=6)
    with Admin(cluster.bootstrap_servers) as admin:
        admin.produce(topic, ["no key", Record("1", key="new"), Record("1", key="k1", partition=0)])
        with pytest.raises(ClientError, match="no single partitioner"):
            WRITERS[writer](admin, topic, tmp_path)
        assert len(cluster.records(topic)) == len(KEYS) + 3
        assert admin.produce(topic, records(), partitioner="librdkafka").count == len(KEYS)


@pytest.mark.parametrize("before", [3, 1003])
@pytest.mark.parametrize("writer", ["command", "generator", "asyncio"])
def test_a_stream_stops_at_the_key_and_can_continue(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str], writer: str, before: int
) -> None:
    topic = topic_with(*by_hand(), partitions=6)
    # The second key is in partition 0, where librdkafka would not put it.
    assert partition_of(KEYS[1].encode(), 6, USUAL) != 0
    keys = [KEYS[0]] * before + KEYS[1:]
    lines = "".join(f"{key}:new {number}\n" for number, key in enumerate(keys))
    given = [Record(f"new {number}", key=key) for number, key in enumerate(keys)]

    def write(rest: list[Record], **options: str) -> object:
        if writer == "asyncio":
            return asyncio.run(admin.aproduce(topic, iter(rest), **options))
        return admin.produce(topic, iter(rest), **options)

    def written() -> list[int]:
        values = (record.value.split() for record in cluster.records(topic))
        return sorted(int(words[1]) for words in values if words[0] == b"new")

    if writer == "command":
        command = [sys.executable, "-m", "raftlog_cli", "produce", topic, "-K:"]
        command += ["-b", cluster.bootstrap_servers]
        piped = subprocess.run(command, input=lines, capture_output=True, text=True, check=False)
        assert piped.returncode == 1
        assert f"{before:,} acknowledged" in piped.stdout + piped.stderr
        refusal = piped.stderr
    else:
        with pytest.raises(ClientError) as caught:
            write(given)
        refusal = str(caught.value)
    assert written() == list(range(before))
    assert f"record {before + 1}: " in refusal
    (name,) = re.findall(r"--partitioner\s+(\w+)", refusal)
    (skip,) = re.findall(r"skip\s+(?:the )?([\d,]+)", refusal)
    if writer == "command":
        run_here("produce", topic, "-K:", "--partitioner", name, "--skip", skip, stdin=lines)
    else:
        write(given[int(skip.replace(",", "")) :], partitioner=name)
    assert written() == list(range(len(keys)))


def test_an_input_that_is_too_long_to_check_is_refused_before_its_first_record(
    cluster: Cluster,
    admin: Admin,
    topic_with: Callable[..., str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "raftlog.clients.records.librdkafka_producer.placement.AHEAD_RECORDS_MAX", 2
    )
    topic = topic_with(*by_hand(), partitions=6)
    (tmp_path / "lines.txt").write_text("a:1\nb:1\nc:1\n" + LINES)
    with pytest.raises(ClientError, match=r"no single partitioner.*nothing was sent"):
        admin.produce(topic, RecordFile(tmp_path / "lines.txt", key_separator=":"))
    assert len(cluster.records(topic)) == len(KEYS)


def test_all_rows_of_a_table_can_go_to_the_first_partition(
    cluster: Cluster, topic_with: Callable[..., str]
) -> None:
    topic = topic_with(partitions=6)
    rows = pa.table({"_key": KEYS, "id": KEYS, "_partition": [0] * len(KEYS)})
    with pytest.raises(ClientError, match="name a partitioner"):
        raftlog.write(topic, rows)
    with pytest.warns(RuntimeWarning, match="has no effect"):
        raftlog.write(topic, rows, partitioner="librdkafka")
    assert places_in(cluster, topic) == {(key.encode(), 0) for key in KEYS}


def test_a_new_query_splits_no_key_but_a_running_one_restarts(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str], tmp_path: Path
) -> None:
    rows = [json.dumps({"id": key}) for key in KEYS]
    source = topic_with(*rows)
    target = topic_with(*by_hand(), partitions=6)
    query = ("sql", f"select id from {source}", "--into", target, "--key", "id", "--until-end")
    _, refusal = run_here(*query, "--accept-loss", status=2)
    assert len(cluster.records(target)) == len(KEYS)
    (tmp_path / "named.conf").write_text(re.findall(r"partitioner=\w+", refusal)[0])
    named = "--client-config", str(tmp_path / "named.conf")
    run_here(*query, "--accept-loss", *named)
    admin.produce(
        target, [Record("1", key=f"other {n}", partition=n % 6) for n in range(len(KEYS))]
    )
    admin.produce(source, rows)
    run_here(*query)
    assert len(cluster.records(target)) == 4 * len(KEYS)


def test_the_command_names_the_option_that_splits_keys(
    cluster: Cluster, topic_with: Callable[..., str], tmp_path: Path
) -> None:
    topic = topic_with(*by_hand(), partitions=6)
    (tmp_path / "lines.txt").write_text(LINES)
    command = "produce", topic, "-K:", "--file", str(tmp_path / "lines.txt")
    _, refusal = run_here(*command, status=1)
    assert len(cluster.records(topic)) == len(KEYS)
    run_here(*command, *re.search(r"(--partitioner)\s+(\w+)", refusal).groups())
    assert len(cluster.records(topic)) == 2 * len(KEYS)


def test_a_compacted_topic_gets_more_partitions_only_with_a_repair(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str]
) -> None:
    topic = topic_with(partitions=2)
    admin.alter_configs("topic", topic, configs={"cleanup.policy": "compact"})
    admin.add_partitions(topic, total=3, validate_only=True)  # It is empty.
    admin.produce(topic, records())
    with pytest.raises(ClientError, match=r"is compacted.*Repair split keys.*force=True"):
        admin.add_partitions(topic, total=3)
    assert admin.describe_topic(topic).partition_count == 2

    admin.add_partitions(topic, total=3, force=True)
    with Admin(cluster.bootstrap_servers) as writer:
        for given in (records(), iter(records())):
            with pytest.raises(ClientError, match=r"partitions were added.*Repair split keys"):
                writer.produce(topic, given)
        repair_split_keys(topic)
        writer.produce(topic, [Record("3", key=key) for key in KEYS])
    values = {(each.key, each.partition): each.value for each in cluster.records(topic)}
    assert [value for value in values.values() if value] == [b"3"] * len(KEYS)


def test_a_user_who_may_not_read_still_writes() -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with Cluster(1, settings) as guarded, Admin(guarded.bootstrap_servers) as writer:
        guarded.create_topic("blind", partitions=6)
        writer.produce("blind", records(), partitioner="java")
        writer.create_acls("*", operations="write", topics=["blind", "_schemas"])
        catch_up(guarded)
        run_here("-b", guarded.bootstrap_servers, "produce", "blind", "-K:", stdin=LINES)
        ends = writer.produce("blind", records()).end_offsets
    assert sum(ends.values()) == 3 * len(KEYS)
