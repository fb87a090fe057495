"""The sink and `consume` notice that a log was truncated and its offsets were reused."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from raftlog import Admin, ClientError, Record
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record_reader.reader import Events, Reader, Selection
from raftlog.node.core.metadata.entities import Partition
from raftlog.pipelines.jobs.sink import sink as sinks
from raftlog.pipelines.jobs.sink.stores import delta
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Scanner
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.sink.sink_runs import follow
from tests.pipelines.tables.lakes import Lake
from tests.restored import in_kit
from tests.waiting import WAIT_S

TOPIC = "orders"
ORDERS = TopicPartition(TOPIC, 0)


def produce(cluster: Cluster, *values: int | str) -> None:
    """A string is a bad record."""
    records = [
        Record(each if isinstance(each, str) else json.dumps({"n": each})) for each in values
    ]
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.produce(TOPIC, records)


class Election:
    """Two brokers, of which the second lacks the last records when it is elected."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def isolate(self) -> None:
        self.cluster.stop(5)
        self.cluster.wait_until(lambda: self._partition().isr == (4,))

    def elect(self) -> None:
        self.cluster.stop(4)
        self.cluster.restart(5)
        self.cluster.wait_until(lambda: self._partition().leader == 5)

    def _partition(self) -> Partition:
        return self.cluster.newest_image().topics[TOPIC].partitions[0]


@pytest.fixture
def election() -> Iterator[Election]:
    settings = {
        "unclean.leader.election.enable": "true",
        "unclean.recovery.timeout.ms": 100,
        "min.insync.replicas": 1,
    }
    with Cluster(nodes=5, settings=settings) as cluster:
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.create_topic(TOPIC, assignment=[[4, 5]])
        produce(cluster, 1, 2)
        yield Election(cluster)


def sink(lake: Lake, cluster: Cluster, *options: str, status: int = 0) -> str:
    return lake.refusal(TOPIC, "-b", cluster.bootstrap_servers, *options, status=status)


def test_a_sink_stops_after_a_restore_and_then_writes_all_new_records(
    lake: Lake, tmp_path: Path
) -> None:
    (archive := tmp_path / "archive").mkdir()
    with Cluster(nodes=1, settings={"archive.url": str(archive)}) as old:
        old.create_topic(TOPIC)
        produce(old, *range(20))
        run_here("cluster", "archive", "-b", old.bootstrap_servers)
        shutil.copytree(archive, tmp_path / "left", ignore=shutil.ignore_patterns(".*"))
        sink(lake, old)
        produce(old, 20, "lost", 22)
        sink(lake, old)
    run_here(
        "restore", str(tmp_path / "left"), "--dir", str(tmp_path / "new"), "--nodes", "1", "--yes"
    )
    with in_kit(tmp_path / "new") as new:
        produce(new, 30, 31, "new", 33)
        assert "orders-0 has lost the offsets 20 to 22" in sink(lake, new, status=1)
        assert "continuing with the records that exist" in sink(lake, new, "--accept-loss")
        produce(new, 34)
        assert "restore" not in sink(lake, new)
    assert sorted(lake.column()) == [*range(20), 30, 31, 33, 34]
    bad = lake.errors.read().to_pylist()
    (new_bad,) = (row for row in bad if row["_raw_value"] == b"new")
    lost = {
        row["_offset"]: row["_raw_value"]
        for row in bad
        if row["_topic_id"] == f"replaced:{new_bad['_topic_id']}"
    }
    assert (len(bad), new_bad["_offset"], lost.pop(21)) == (4, 22, b"lost")
    assert {offset: json.loads(row)["n"] for offset, row in lost.items()} == {20: 20, 22: 22}


@pytest.mark.soak_except(lake="iceberg")
def test_a_running_sink_notices_a_quick_unclean_election(lake: Lake, election: Election) -> None:
    def replace_records(_sink: sinks.Sink) -> None:
        election.elect()
        produce(cluster, 5, 6, 7)

    cluster = election.cluster
    election.isolate()
    produce(cluster, 3, 4)
    with mock.patch.object(sinks.Sink, "_pause", replace_records):
        _, error = run_here(
            "sink",
            TOPIC,
            *lake.option,
            "-b",
            cluster.bootstrap_servers,
            "--timeout",
            "60",
            status=1,
        )
    assert "has lost the offsets 2 to 3" in error
    assert lake.column() == [1, 2, 3, 4]


@pytest.mark.soak_except(lake="delta")
def test_after_an_outage_a_running_sink_notices_other_records_with_the_same_end(
    lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    with Cluster(nodes=1, directory=str(data)) as cluster:
        cluster.create_topic(TOPIC)
        produce(cluster, 1, 2)
        cluster.stop(1)
        earlier = shutil.copytree(data, tmp_path / "earlier")
        cluster.restart(1)
        produce(cluster, 3, 4)

        def go_down() -> None:
            cluster.stop(1)
            # The client would report this only after its timeout.
            monkeypatch.setattr(TableClient, "find", mock.Mock(side_effect=Unreachable("down")))

        def return_with_other_records() -> None:
            monkeypatch.undo()
            shutil.rmtree(data)
            earlier.rename(data)
            cluster.restart(1)
            produce(cluster, 5, 6)

        with pytest.raises(ClientError, match="before offset 4, was replaced"):
            follow(cluster, TOPIC, lake, go_down, return_with_other_records)
    assert lake.column() == [1, 2, 3, 4]


@pytest.mark.soak_except(lake="delta")
def test_a_table_without_epochs_continues_and_a_clean_election_is_no_loss(
    lake: Lake, election: Election
) -> None:
    cluster = election.cluster
    with mock.patch.object(Scanner, "epoch_before", return_value=None):
        sink(lake, cluster)
    produce(cluster, 3)
    sink(lake, cluster)
    cluster.stop(4)
    produce(cluster, 4)
    assert "orders-0" not in sink(lake, cluster)
    assert lake.column() == [1, 2, 3, 4]


@pytest.mark.parametrize("goes_back", [False, True], ids="goes_back={}".format)
def test_a_reader_stops_or_goes_back_to_the_cut(election: Election, goes_back: bool) -> None:
    cluster = election.cluster
    events = Events()
    if goes_back:
        events.cut_off = mock.Mock()
    election.isolate()
    produce(cluster, 3, 4)
    reader = Reader(Session(cluster.bootstrap_servers, timeout_s=WAIT_S), [TOPIC], events=events)
    try:
        reader.assign({ORDERS: 0}, {})
        assert len(list(reader.records(Selection(count=4, follow=True)))) == 4
        election.elect()
        produce(cluster, 5, 6, 7)
        rest = reader.records(Selection(count=7, follow=True))
        if goes_back:
            assert [json.loads(each.value)["n"] for each in rest] == [5, 6, 7]
            events.cut_off.assert_called_once()
        else:
            with pytest.raises(ClientError, match="has cut off the log at offset 2"):
                list(rest)
    finally:
        reader.close()


def test_an_epoch_in_delta_counts_only_with_its_offset() -> None:
    """The first number is as this release stores it.

    An earlier release has moved the second offset.
    """
    numbers = {"raftlog:epoch:0": 4_294_969_443_483_848, "raftlog:epoch:1": 2**31 + 7}
    table = mock.Mock(transaction_version=numbers.get)
    assert delta._unpacked(table, "epoch", {0: 200, 1: 9, 2: 5}) == {0: 2_000_000}
