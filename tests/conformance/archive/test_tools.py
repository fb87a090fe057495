"""The commands and the test kit with a topic whose oldest records are only in the archive."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from command_line import from_json, output
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.slices import at_once
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher import fetcher
from raftlog.clients.records.record_reader.reader import Reader
from raftlog.node.core.archive.segments import RemoteSegment, SegmentState
from raftlog.node.server.metrics.families import families
from raftlog.ops.datadir.dump import Choice, dump
from raftlog.ops.doctor.archive import damages_of_archive
from raftlog.ops.doctor.checks.power import POWER_NOTE
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.testing import Cluster
from tests.conformance.archive.test_archive_coordinator import files
from tests.in_process import run_here
from tests.waiting import WAIT_S, eventually

COUNT = 12
VALUES = [b"%04d" % number * 250 for number in range(COUNT)]
ORDERS = TopicPartition("orders", 0)
TIERED = {
    "remote.storage.enable": "true",
    "segment.bytes": 4000,
    "local.retention.bytes": 1,
    "retention.ms": -1,
}


def write(cluster: Cluster) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        client = PartitionClient(brokers, ORDERS)
        for value in VALUES:
            client.write([Record(0, 1_700_000_000_000, None, value)], Compression.NONE)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    (tmp_path / "archive").mkdir()
    settings = {
        "archive.url": str(tmp_path / "archive"),
        "archive.interval.ms": 500,
        "archive.history.ms": 0,
        "log.retention.check.interval.ms": 100,
    }
    with Cluster(
        nodes=1,
        settings=settings | {"remote.fetch.max.wait.ms": 1},
        directory=str(tmp_path / "nodes"),
    ) as running:
        running.create_topic("orders", config=TIERED)
        write(running)
        running.wait_until(lambda: running.node(1).logs.get(ORDERS).local_start_offset >= COUNT - 3)
        yield running


def slow_down_reads(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the first fetch of each segment return without records."""
    archive_manager = cluster.node(1).broker.archive_manager
    get = archive_manager.archive.store.get

    async def slowly(*arguments, **options):
        await archive_manager.archive.clock.sleep_ms(10)
        return await get(*arguments, **options)

    monkeypatch.setattr(archive_manager.archive.store, "get", slowly)


@pytest.mark.parametrize("reader", ["records", "snapshot", "batches", "consume"])
def test_readers_wait_for_a_slow_archive(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    slow_down_reads(cluster, monkeypatch)
    if reader == "records":
        assert [record.value for record in cluster.records("orders")] == VALUES
    elif reader == "snapshot":
        with Cluster.restore(cluster.snapshot(), nodes=1) as plain:
            assert list(plain.newest_image().topics) == ["orders"]
            assert [record.value for record in plain.records("orders")] == VALUES
    elif reader == "batches":
        with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
            assert len(list(PartitionClient(brokers, ORDERS).batches(range(COUNT)))) == COUNT
    else:
        assert output(cluster, "consume", "orders", "--count", str(COUNT)).split() == [
            value.decode() for value in VALUES
        ]


def test_the_tools_know_the_archive_and_its_topic(cluster: Cluster, tmp_path: Path) -> None:
    def offset(at: str) -> int:
        return int(output(cluster, "offsets", "orders", "--at", at).splitlines()[1].split()[2])

    cluster.wait_until(
        lambda: cluster.node(1).broker.archive_manager.archive.copies.size_bytes > 1000 * COUNT
    )
    assert (offset("earliest"), offset("earliest-local") >= COUNT - 3) == (0, True)
    assert offset("earliest-local") <= offset("earliest-pending-upload") <= COUNT
    assert REMOTE_METADATA_TOPIC not in output(cluster, "topics", "list") + cluster.describe()
    assert "'internal': True" in str(
        from_json(cluster, "topics", "describe", REMOTE_METADATA_TOPIC)
    )
    cluster.reset()
    assert list(cluster.newest_image().topics) == [REMOTE_METADATA_TOPIC]
    cluster.create_topic("orders", config=TIERED)
    assert cluster.records("orders") == []
    cluster.stop(1)
    (segment,) = tmp_path.glob(f"nodes/node-1/{REMOTE_METADATA_TOPIC}-0/*.log")
    values = [entry["value"] for entry in dump(str(segment), Choice()) if entry["type"] == "record"]
    assert [(value["record"], value["state"]) for value in values[:2]] == [
        ("SegmentAdded", "COPY_STARTED"),
        ("SegmentUpdated", "COPY_FINISHED"),
    ]
    assert values[0]["segment_id"]["partition"]["name"] == "orders"
    assert (segment.parent.parent / "raftlog-remote-segments").exists()
    assert list(diagnose_directory(segment.parent.parent, ignore=["disk-space"])) == []


def test_tiered_storage_is_switched_off_as_the_manual_says(
    cluster: Cluster, tmp_path: Path
) -> None:
    def alter(*configs: str) -> None:
        output(
            cluster,
            "topics",
            "alter",
            "--yes",
            "orders",
            *(word for config in configs for word in ("--config", config)),
        )

    alter("remote.log.copy.disable=true", "local.retention.ms=-2", "local.retention.bytes=-2")
    assert [record.value for record in cluster.records("orders")] == VALUES
    alter("remote.storage.enable=false", "remote.log.delete.on.disable=true")
    cluster.wait_until(lambda: not files(tmp_path / "archive", "orders-*/0/*.log"))
    assert len(cluster.records("orders")) <= 3


def findings_until(cluster: Cluster, *parts: str) -> str:
    """Return the doctor's notes and findings about the archive as soon as they have all these
    parts.
    """

    def texts() -> str:
        found = admin.diagnose()
        notes = (note for note in found.notes if not note.startswith(POWER_NOTE))
        text = "\n".join([*notes, *(each.text for each in found if each.check == "archive"), "end"])
        return text if all(part in text for part in parts) else ""

    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        return eventually(texts, f"the doctor to say {parts}")


def figures(cluster: Cluster) -> dict[str, float]:
    node = cluster.node(1)
    return {
        sample.name.removeprefix("kafka_server_"): sample.value
        for each in cluster.run(lambda: at_once(families(node)))
        for sample in each.samples
    }


def test_the_doctor_and_the_metrics_follow_an_outage(cluster: Cluster, tmp_path: Path) -> None:
    findings_until(
        cluster,
        f"the archive {tmp_path / 'archive'} is up to date (archive.interval.ms is 500ms)\nend",
    )
    found = figures(cluster)
    assert found["remote_log_size_bytes"] > 1000 * COUNT
    assert found["remote_copy_bytes_total"] >= found["remote_log_size_bytes"]
    assert (found["remote_log_metadata_count"] >= 4, found["remote_copy_lag_segments"]) == (True, 0)
    store = cluster.node(1).broker.archive_manager.archive.store
    with (
        mock.patch.object(store, "_root", tmp_path / "unmounted"),
        mock.patch("raftlog.ops.doctor.checks.archive.FORESEEN_S_MAX", math.inf),
    ):
        write(cluster)
        findings_until(
            cluster,
            "can't use the archive",
            "of partition orders-0\n",
            "while uploads are behind, the disk of broker 1 lasts for",
        )
        found = figures(cluster)
        assert found["archive_unarchived_age_seconds"] > found["archive_interval_seconds"]
        assert found["archive_problems"]
        assert found["remote_copy_lag_segments"] >= 3
        assert found["remote_copy_lag_bytes"] > 9000
    findings_until(cluster, "is up to date (archive.interval.ms is 500ms)\nend")


def test_the_doctor_names_an_open_transaction_and_a_damaged_object(
    cluster: Cluster, tmp_path: Path
) -> None:
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": "shop"}
    )
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce("orders", b"open")
    producer.flush(60)
    first = min(tmp_path.glob("archive/orders-*/0/*.log"))
    first.write_bytes(first.read_bytes()[:-5] + b"wrong")
    with pytest.raises(CorruptMessage):
        cluster.records("orders")
    findings_until(
        cluster,
        "of partition orders-0, because of open transactions",
        "found a damaged object",
        first.name,
    )
    producer.abort_transaction(60)


def test_the_doctor_names_a_segment_that_is_not_part_of_the_log(cluster: Cluster) -> None:
    archive_manager = cluster.node(1).broker.archive_manager
    (remote,) = archive_manager.archive.topic.catalog.partitions.values()
    cluster.run(
        lambda: remote.add(
            RemoteSegment(bytes(16), 2, 5, 100, 0, 0, ((7, 2),)), SegmentState.COPY_FINISHED
        )
    )
    findings_until(cluster, "1 remote segment of partition orders-0 is not part of the log")


def test_the_doctor_finds_an_empty_mount_point_in_the_files(
    cluster: Cluster, tmp_path: Path
) -> None:
    def texts(url: Path) -> list[str]:
        return [
            damage.text
            for damage in damages_of_archive(
                [replace(node.settings, archive_url=str(url))], node.image
            )
        ]

    node = cluster.node(1)
    (empty := tmp_path / "unmounted").mkdir()
    assert (texts(tmp_path / "archive"), texts(empty)) == (
        [],
        [f"{empty} has no archive, although the cluster has claimed one there"],
    )


def test_consume_names_the_records_that_the_archive_has_lost(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    min(tmp_path.glob("archive/orders-*/0/*.log")).unlink()
    monkeypatch.setattr(fetcher, "UNREADABLE_S", 0)
    check = Reader._check_silence
    monkeypatch.setattr(
        Reader,
        "_check_silence",
        lambda self, time_s, time_s_max: check(self, time_s, 0 if self._unreadable else time_s_max),
    )
    warning, error = run_here(
        "consume", "orders", "-b", cluster.bootstrap_servers, "--timeout", "60", status=3
    )[1].splitlines()
    problem = (
        f"orders-0: broker 1 ({cluster.bootstrap_servers}) can't read offset 0 from its disk or "
        "the archive (see `raftlog doctor`)"
    )
    assert warning.endswith(f"{problem}; still trying")
    assert f"{problem}; no record arrived" in error
