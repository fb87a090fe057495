"""`Admin.produce` keeps its producers between calls."""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftlog import Admin, ClientError, Record, Unreachable
from raftlog.clients.records.kept_producers import PRODUCERS_MAX, KeptProducers
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

FORKING = """
import os, sys, raftlog
admin = raftlog.Admin(sys.argv[1], timeout_s=60)
admin.produce("forked", ["first"])
admin.produce("forked", iter(["alone"]))
child = os.fork()
admin.produce("forked", ["next"])
assert not child or os.waitpid(child, 0)[1] == 0
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=60) as opened:
        yield opened


def test_calls_share_a_producer_until_close(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("events")
    for number in range(20):
        with ThreadPoolExecutor(1) as thread:
            result = thread.submit(admin.produce, "events", ["event"]).result()
        assert (result.count, result.end_offsets) == (1, {0: number + 1})
    assert len(admin.list_producers(("events", 0))) == 1
    with pickle.loads(pickle.dumps(admin)) as copy:
        copy.produce("events", ["event"])
    admin.close()
    admin.produce("events", ["event"])
    assert len(admin.list_producers(("events", 0))) == 3


def test_each_thread_gets_its_own_results_and_errors(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.clients.records.kept_producers.TURN_S_MAX", WAIT_S)
    cluster.create_topic("keyed", config={"cleanup.policy": "compact"})

    def send(number: int) -> int | None:
        try:
            record = Record(str(number), key=str(number) if number % 20 else None)
            return admin.produce("keyed", iter([record])).end_offsets[0] - 1
        except ClientError:
            return None

    with ThreadPoolExecutor(20) as threads:
        offsets = list(threads.map(send, range(60)))
    stored = {int(each.value or b""): each.offset for each in cluster.records("keyed")}
    assert offsets == [stored[number] if number % 20 else None for number in range(60)]
    assert len(admin.list_producers(("keyed", 0))) <= 4 + 3


def test_a_long_call_holds_up_no_other(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.clients.records.kept_producers.PRODUCERS_MAX", 1)
    monkeypatch.setattr("raftlog.clients.records.kept_producers.TURN_S_MAX", 0.1)
    cluster.create_topic("nested")
    admin.produce("nested", (str(admin.produce("nested", iter([each])).count) for each in "a"))
    assert [each.value for each in cluster.records("nested")] == [b"a", b"1"]


def test_a_call_stops_waiting_for_its_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    producers = KeptProducers()

    def call() -> None:
        with producers.turn():
            pass

    with ThreadPoolExecutor(1) as thread, ExitStack() as others:
        monkeypatch.setattr("raftlog.clients.records.kept_producers.TURN_S_MAX", 2 * WAIT_S)
        for _ in range(PRODUCERS_MAX):
            others.enter_context(producers.turn())
        monkeypatch.setattr("raftlog.clients.records.kept_producers.TURN_S_MAX", 0.01)
        thread.submit(call).result(WAIT_S)


def test_a_changed_topic_is_noticed(cluster: Cluster, admin: Admin) -> None:
    for partitions in (1, 1, 2):
        cluster.create_topic("again", partitions=partitions)
        last = partitions - 1
        assert admin.produce("again", [Record("a", partition=last)]).end_offsets == {last: 1}
        admin.delete_topic("again")


@pytest.mark.long
def test_a_failed_call_leaves_nothing_for_the_next(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("failing")
    with cluster.disconnect("Produce"), pytest.raises(Unreachable):
        admin.produce("failing", ["lost"], delivery_timeout_s=3)
    assert admin.produce("failing", ["kept"], delivery_timeout_s=3).end_offsets == {0: 1}


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_produces_and_exits(cluster: Cluster) -> None:
    cluster.create_topic("forked")
    command = [sys.executable, "-c", FORKING, cluster.bootstrap_servers]
    subprocess.run(command, check=True, timeout=WAIT_S)
    assert len(cluster.records("forked")) == 4
