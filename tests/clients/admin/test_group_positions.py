"""The lag of a group, shifts of its offsets, saved offsets, and watches through an outage."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import Producer
from raftlog_cli.commands.groups import command
from raftlog_cli.terminal import watching

from raftlog import Admin, ClientError, InvalidArgument, NotFound, Record, Unreachable
from raftlog.clients.admin.moves import balance, watch
from raftlog.clients.admin.offset_files import read_offsets
from raftlog.clients.connection import outages
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import WAIT_S, eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started, Admin(started.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.create_topic("t", partitions=3)
        admin.produce("t", [Record("x", partition=number % 3) for number in range(30)])
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


def groups(cluster: Cluster, *words: str, status: int = 0) -> tuple[str, str]:
    return run_here("-b", cluster.bootstrap_servers, "groups", *words, status=status)


def test_markers_alone_are_no_lag(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("paid", partitions=1)
    servers = {"bootstrap.servers": cluster.bootstrap_servers}
    producers = [Producer(servers | {"transactional.id": name}) for name in "ab"]
    for producer in producers:
        producer.init_transactions(WAIT_S)
        producer.begin_transaction()
        producer.produce("paid", "x")
        producer.flush(WAIT_S)
    for producer in producers:
        producer.commit_transaction(WAIT_S)
    eventually(lambda: admin.describe_offsets("paid")["paid", 0].end_offset == 4)
    names = [f"at-{offset}" for offset in range(5)]
    for offset, name in enumerate(names):
        admin.reset_offsets(name, to=offset, partitions="paid")

    def lags() -> list[int | None]:
        listed = [group.lag for group in admin.list_groups() if group.name in names]
        assert listed == [admin.describe_group(name).lag for name in names]
        return listed

    assert lags() == [4, 3, 0, 0, 0]
    admin.produce("paid", ["x"])
    assert lags() == [5, 4, 3, 2, 1]


@pytest.mark.parametrize(("count", "size_bytes"), [(50, 1), (3, 20_000), (3000, 1000)])
def test_aborted_records_alone_are_no_lag(
    cluster: Cluster, admin: Admin, count: int, size_bytes: int
) -> None:
    topic = f"aborted-{count}"
    admin.create_topic(topic, partitions=1)
    admin.produce(topic, ["x"])
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": topic})
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    for _ in range(count):
        producer.produce(topic, bytes(size_bytes))
    producer.flush(WAIT_S)
    producer.abort_transaction(WAIT_S)
    eventually(lambda: admin.describe_offsets(topic)[topic, 0].end_offset == count + 2)
    names = [f"{topic}-at-{offset}" for offset in range(3)]
    for offset, name in enumerate(names):
        admin.reset_offsets(name, to=offset, partitions=topic)

    assert [group.lag for group in admin.list_groups() if group.name in names] == [count + 2, 0, 0]
    admin.produce(topic, ["x"])
    assert admin.describe_group(names[1]).lag == count + 2


def test_a_shift_leaves_a_partition_without_an_offset_alone(cluster: Cluster, admin: Admin) -> None:
    with pytest.raises(NotFound, match="no offset to shift in t:0,1,2"):
        admin.reset_offsets("shifted", shift_by=-2, partitions="t")
    admin.alter_offsets("shifted", offsets={("t", 0): 5})
    reset = "reset-offsets", "shifted", "--topic", "t", "--execute"
    _, errors = groups(cluster, *reset, "--shift-by", "-2")
    assert errors == "left alone, with no offset to shift: t:1,2\n"
    assert cluster.committed("shifted") == {("t", 0): 3}
    groups(cluster, *reset, "--to-current")
    assert cluster.committed("shifted") == {("t", 0): 3, ("t", 1): 10, ("t", 2): 10}


def test_offsets_are_saved_and_put_back(cluster: Cluster, admin: Admin, tmp_path: Path) -> None:
    saved = {("t", 0): 5, ("t", 1): 7}
    admin.alter_offsets("saved", offsets=saved)
    file = tmp_path / "saved.json"
    file.write_text(groups(cluster, "describe", "saved", "--json")[0])
    admin.reset_offsets("saved", to="latest")

    reset = "reset-offsets", "saved", "--from-file", str(file)
    shown, errors = groups(cluster, *reset)
    assert shown.splitlines()[1].split() == ["t", "0", "10", "5"]
    assert errors == "left alone, with no offset in the file: t:2\n"
    groups(cluster, *reset, "--topic", "t:1", "--execute")
    assert cluster.committed("saved") == {("t", 0): 10, ("t", 1): 7}
    groups(cluster, *reset, "--execute")
    _, errors = groups(cluster, "reset-offsets", "copy", "--from-file", str(file))
    assert "has the offsets of group saved, not those of copy" in errors
    admin.reset_offsets("copy", from_file=file)
    assert cluster.committed("saved") == cluster.committed("copy") == saved

    file.write_text("t,0,99\ngone,0,1\n")
    _, errors = groups(cluster, *reset, "--execute", status=1)
    assert "gone-0" in errors
    assert "its start or end is used: t:0" in errors
    assert cluster.committed("saved") == saved | {("t", 0): 10}


def described(group: str, offset: object, field: str = "committed") -> dict[str, Any]:
    return {"group": group, "partitions": [{"topic": "t", "partition": 0, field: offset}]}


@pytest.mark.parametrize(
    "text",
    [
        "\nt,0,5\n\n",
        '\ufeffTopic,Partition,Offset\r\n"t", 0, 5\r\n',
        "other,t,0,9\ng,t,0,5\n",
        "t 0\t5\n",
        f"{json.dumps(described('other', 9))}\n{json.dumps(described('g', 5))}\n",
        json.dumps([described("renamed", 5, "start")], indent=2),
    ],
)
def test_the_forms_of_a_file(text: str, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(text.encode())
    assert read_offsets(tmp_path / "f", "g") == {("t", 0): 5}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "it has no offsets"),
        ("t,0,5\nt,1,-1\n", "line 2: '-1' is not an offset"),
        ("t,0,5\ng,t,1,5\n", "line 2: wrong number of cells"),
        ("t,0,5\nt,0,6\n", "two offsets for t-0"),
        ("a,t,0,5\nb,t,0,5\n", "no offsets of group g, but those of a, b"),
        ('{"group": ', "not valid JSON"),
        ('[1, {"offsets": []}]', "does not describe a group"),
        (json.dumps(described("g", True)), "True is not an offset"),
    ],
)
def test_a_wrong_file(text: str, problem: str, tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="no such file"):
        read_offsets(tmp_path / "f", "g")
    (tmp_path / "f").write_text(text)
    with pytest.raises(InvalidArgument, match=problem):
        read_offsets(tmp_path / "f", "g")


def failing_once(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, *, call: int = 1) -> None:
    real = getattr(owner, name)
    calls = iter(range(1, 10**6))

    def ask(*arguments: Any, **options: Any) -> Any:
        if next(calls) == call:
            raise Unreachable("no answer")
        return real(*arguments, **options)

    monkeypatch.setattr(owner, name, ask)


def test_the_watch_of_a_group_outlasts_an_outage(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.alter_offsets("watched", offsets={("t", 0): 5})
    failing_once(monkeypatch, command, "describe_all", call=2)
    sleep = mock.Mock(side_effect=[None, None, KeyboardInterrupt])
    monkeypatch.setattr(watching, "time", mock.Mock(sleep=sleep, strftime=lambda _: "noon"))
    words = "-b", cluster.bootstrap_servers, "groups", "describe", "watched", "--watch"
    _, printed, errors = outcome_of(*words, "--json")
    assert len(printed.splitlines()) == 2
    assert errors.startswith("noon no answer; still trying\n")


def test_moves_outlast_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "PAUSE_S", 0)
    with Cluster(2) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.create_topic("t", assignment=[[1], [1]])
        said: list[object] = []
        failing_once(monkeypatch, balance, "alter_reassignments")
        admin.rebalance(throttle=None, progress=said.append)
        eventually(lambda: {each.leader for each in admin.describe_topic("t").partitions} == {1, 2})
        failing_once(monkeypatch, watch, "list_ongoing")
        admin.reassign({("t", 0): [1], ("t", 1): [1]}, progress=said.append)
    assert list(map(str, said)).count("no answer; still trying") == 2
