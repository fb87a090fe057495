"""A cluster is restored from its archive, and real clients continue."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import functools
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from msgspec.structs import replace

from raftlog import Admin
from raftlog.base.errors import ConfigError, StoreError
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.slices import at_once
from raftlog.base.system import files
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.progress import Progress
from raftlog.node.core.archive import owners, state
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, Catalog
from raftlog.node.core.archive.envelope import pack, unpack
from raftlog.node.core.archive.restore_points import RESTORE_POINTS
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.disk.snapshots import read_bootstrap_checkpoint
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.files.node_files import read_properties
from raftlog.ops.local.ports import free_ports
from raftlog.ops.restore.expiry import ExpiredTopic
from raftlog.ops.restore.groups import MovedGroup
from raftlog.ops.restore.procedure import RestoreOptions, restore_cluster
from raftlog.ops.restore.report import LeftOutRecords, RestorableTopic
from raftlog.ops.restore.transactions import TornTransactions
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.json_fields import check_fields
from tests.restored import in_kit
from tests.waiting import PATIENT, WAIT_S, catch_up, eventually

COUNT = 300
QUICK = {
    **PATIENT,
    "archive.interval.ms": 500,
    "archive.history.ms": 0,
    "log.retention.check.interval.ms": 200,
}
TIERED = {
    "remote.storage.enable": "true",
    "segment.bytes": 20_000,
    "local.retention.bytes": 1,
    "min.insync.replicas": 2,
}
VALUES = [b"%04d" % number * 50 for number in range(COUNT)]
SETS = [f"--set={name}={value}" for name, value in PATIENT.items()]

pytestmark = [pytest.mark.failover, pytest.mark.long]


@functools.cache
def base_port() -> int:
    return free_ports(9)[0]


def restore(archive: Path, *arguments: object, status: int = 0) -> Any:
    """Return the report, or the error."""
    out, err = run_here(
        "--json",
        "restore",
        str(archive),
        "--base-port",
        str(base_port()),
        "--yes",
        *map(str, arguments),
        status=status,
    )
    return json.loads(out) if out else err


def ends_of(report: Any) -> dict[str, tuple[int, int]]:
    return {
        f"{each['topic']}-{each['partition']}": (each["start"], each["end"])
        for each in report["partitions"]
    }


def wait_for_archive(
    archive: Path | str,
    ends: dict[str, tuple[int, int]],
    *,
    settings: dict[str, str] | None = None,
    is_complete: bool = True,
    **counts: int,
) -> None:
    now_ms = time.time() * 1000
    options = RestoreOptions(
        archive=str(archive),
        directory=Path("unused"),
        settings=settings or {},
        keep_later=True,
        dry_run=True,
    )

    def is_there() -> bool:
        findings = restore_cluster(options).findings
        found = {
            f"{each.topic}-{each.partition}": (each.start, each.end) for each in findings.partitions
        }
        is_whole = not findings.losses and not any(
            "is newer than the archived metadata" in notice for notice in findings.notices
        )
        is_whole &= not is_complete or not any(
            "after the restore point" in notice for notice in findings.notices
        )
        is_whole &= not is_complete or all(
            each.reason != "moment" for each in findings.moved_groups
        )
        return (
            found == ends
            and counts.items() <= findings.counts.items()
            and is_whole
            and (findings.complete_ms or 0) > now_ms * is_complete
        )

    eventually(is_there, "the archive", ignoring=ClientError)


def send(servers: str, topic: str, values: list[bytes], **config: Any) -> Producer:
    producer = Producer(
        {
            "bootstrap.servers": servers,
            "batch.size": 4000,
            "enable.idempotence": True,
            "log_level": 0,
            **config,
        }
    )
    if "transactional.id" in config:
        producer.init_transactions(WAIT_S)
        producer.begin_transaction()
    for value in values:
        producer.produce(topic, value, key=value[:4], partition=0)
    assert producer.flush(WAIT_S) == 0
    return producer


def read(servers: str, topic: str, count: int) -> list[Any]:
    with contextlib.closing(
        Consumer(
            {
                "bootstrap.servers": servers,
                "group.id": "reader",
                "enable.auto.commit": False,
                "log_level": 0,
            }
        )
    ) as consumer:
        consumer.assign([TopicPartition(topic, 0, -2)])
        return list(consumer.consume(count, WAIT_S))


def values_of(servers: str, topic: str, count: int) -> list[bytes]:
    return [message.value() for message in read(servers, topic, count)]


ENDS = {"orders-0": (10, COUNT + 3), "orders-1": (0, 0), "prices-0": (0, 20), "tmp-0": (20, 20)}
# With --keep-later, the excluded topic begins at the offset of its group.
UNCUT_ENDS = ENDS | {"tmp-0": (7, 7)}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The archive of a cluster that is gone."""
    archive = tmp_path_factory.mktemp("archive")
    settings = {
        "archive.url": str(archive),
        "log.retention.ms": -1,
        "archive.exclude.topics": "tmp",
        **QUICK,
    }
    with (
        Cluster(2, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        servers = cluster.bootstrap_servers
        cluster.create_topic(
            "orders", partitions=2, config=TIERED | {"leader.replication.throttled.replicas": "0:1"}
        )
        for topic in ("prices", "tmp", "gone"):
            cluster.create_topic(topic, config={"cleanup.policy": "compact"})
            send(servers, topic, VALUES[:20])
        send(servers, "orders", VALUES)
        first = send(servers, "orders", [b"committed"], **{"transactional.id": "first"})
        first.commit_transaction(WAIT_S)
        eventually(lambda: admin.describe_offsets("orders")["orders", 0].end_offset == COUNT + 2)
        send(servers, "orders", [b"last"])
        admin.delete_records("orders:0", before_offset=10)
        admin.alter_offsets("billing", offsets={("orders", 0): 100, ("tmp", 0): 7})
        admin.alter_quotas(client_id="greedy", quotas={"producer_byte_rate": 1000})
        admin.alter_configs("broker", 1, configs={"log.cleaner.backoff.ms": "777"})
        wait_for_archive(archive, UNCUT_ENDS | {"gone-0": (0, 20)}, groups=1, quotas=1)
        admin.delete_topic("gone")
        wait_for_archive(archive, UNCUT_ENDS)
        eventually(
            lambda: (
                len(
                    {
                        path.stem
                        for path in archive.glob("orders-*/0/*")
                        if int(path.name[:20]) <= 10
                    }
                )
                == 1
            ),
            "the deletion of segments",
        )
    # The store's threads outlive the cluster, and must change nothing any more.
    return archive.rename(archive.with_name("lost"))


@pytest.fixture
def archive(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "archive"))


def content_of(archive: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in archive.rglob("*")}


def rewrite_state(archive: Path, *records: r.MetadataRecord, **head: Any) -> None:
    """Add records to the newest state, and replace fields of its head.

    The restore points go, so that this state counts.
    """
    shutil.rmtree(archive / RESTORE_POINTS, ignore_errors=True)
    head |= {"has_moments": False}
    path = max(archive.glob("raftlog/state/*"))
    old = at_once(state.decode_state(path.name, path.read_bytes()))
    path.write_bytes(
        at_once(state._encode(replace(old.head, **head), [*old.image.snapshot_records(), *records]))
    )


def first_records_in(directory: Path) -> list[r.MetadataRecord]:
    return [
        r.decode(value)
        for value in read_bootstrap_checkpoint(OsFiles(), str(directory / "node-1" / "data"))
    ]


@pytest.mark.parametrize(
    ("options", "topics"), [(["--read-only"], {"gone"}), ([], {"gone", "tmp"})]
)
def test_the_report_of_a_deleted_topic_names_only_what_matters(
    archive: Path, tmp_path: Path, options: list[str], topics: set[str]
) -> None:
    """A cluster that replaces the old one must also show that it loses the records of `tmp`."""
    place = ("--dir", str(tmp_path / "new"), "--dry-run")
    output, _ = run_here("restore", str(archive), *place, "--deleted", "gone", *options)
    rows = output.partition("Partitions:\n")[2].partition("\n\n")[0].splitlines()[1:]
    assert {row.split()[0] for row in rows} == topics
    assert ("tmp" in output.replace(str(tmp_path), "").split()) == ("tmp" in topics)
    assert "other topic" in output


def test_a_larger_cluster_has_all_and_can_be_restored_again(
    archive: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    report = restore(archive, "--dir", tmp_path / "new", "--nodes", 3, "--deleted", "gone")
    assert ends_of(report) == ENDS | {"gone-0": (0, 20)}
    assert [each["source"] for each in report["partitions"]] == [
        "tiered",
        "empty",
        "copy",
        "excluded",
        "copy",
    ]
    assert (report["losses"], report["left_out"], report["counts"]["groups"]) == ([], [], 1)
    assert [(each["topic"], each["offset"]) for each in report["moved_groups"]] == [("tmp", 20)]
    assert "configs of single brokers are dropped: log.cleaner.backoff.ms" in report["notices"]
    assert not any(
        path.stat().st_size for path in (tmp_path / "new").glob("node-*/data/orders-0/*.log")
    )
    catalogs = [
        at_once(Catalog.from_snapshot(path.read_bytes()))
        for path in (tmp_path / "new").glob(f"node-*/data/{SNAPSHOT_FILE}")
    ]
    (segment, *_) = (tmp_path / "new").glob(f"node-*/data/{REMOTE_METADATA_TOPIC}-0/*.log")
    *_, (_, last) = iterate_headers(segment.read_bytes())
    assert [catalog.positions for catalog in catalogs] == [
        {0: (last.end_offset, last.leader_epoch, last.crc)}
    ] * 3
    with (
        in_kit(tmp_path / "new") as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        servers = cluster.bootstrap_servers
        send(servers, "orders", [b"new"], **{"transactional.id": "first"}).commit_transaction(
            WAIT_S
        )
        messages = read(servers, "orders", COUNT - 7)
        assert [message.value() for message in messages] == [
            *VALUES[10:],
            b"committed",
            b"last",
            b"new",
        ]
        assert (messages[-1].offset(), messages[-2].leader_epoch()) == (COUNT + 3, 0)
        assert messages[-1].leader_epoch() > 2_000_000
        assert values_of(servers, "prices", 20) == values_of(servers, "gone", 20) == VALUES[:20]
        assert cluster.committed("billing") == {("orders", 0): 100, ("tmp", 0): 20}
        assert len(admin.list_quotas()) == 1
        image = cluster.newest_image()
        assert image.next_producer_id > 2_000_000_000
        assert set(image.topic_configs("orders")) == set(TIERED)
        assert {
            node
            for topic in image.topics.values()
            for each in topic.partitions.values()
            for node in each.replicas
        } == {1, 2, 3}
        assert cluster.node(1).settings.log_retention_ms == -1
        admin.delete_records("orders:0", before_offset=200)
        eventually(
            lambda: not list(archive.glob(f"orders-*/0/{0:020d}-*")),
            "the deletion of a segment of the former cluster",
        )
        again = ENDS | {"orders-0": (200, COUNT + 5), "gone-0": (0, 20)}
        wait_for_archive(archive, again, groups=1)
        assert "no in-sync or eligible replica" not in caplog.text
    bootstrap = read_bootstrap_checkpoint(OsFiles(), str(tmp_path / "new" / "kit" / "node-1"))
    assert {type(r.decode(value)) for value in bootstrap} == {r.FeatureLevelRecord}
    assert ends_of(restore(archive, "--dir", tmp_path / "third", "--nodes", 1)) == again
    with in_kit(tmp_path / "third") as cluster:
        send(cluster.bootstrap_servers, "orders", [b"newer"])
        messages = read(cluster.bootstrap_servers, "orders", 104)
        assert [message.value() for message in messages] == [
            *VALUES[200:],
            b"committed",
            b"last",
            b"new",
            b"newer",
        ]
        assert messages[-1].leader_epoch() > 4_000_000


def test_a_rehearsal_writes_nothing_and_a_client_beyond_its_end_notices(
    archive: Path, tmp_path: Path
) -> None:
    before = content_of(archive)
    assert restore(archive, "--dir", tmp_path / "new", "--dry-run")["cluster_id"] is None
    assert not (tmp_path / "new").exists()
    report = restore(
        archive, "--dir", tmp_path / "new", "--nodes", 1, "--read-only", "--topic", "ord*"
    )
    assert set(ends_of(report)) == {"orders-0", "orders-1"}
    assert [each["topic"] for each in report["deleted_topics"]] == ["gone"]
    assert "min.insync.replicas is lowered to 1 where it was higher" in report["notices"]
    with in_kit(tmp_path / "new") as cluster:
        servers = cluster.bootstrap_servers
        send(servers, "orders", VALUES)
        assert values_of(servers, "orders", 2 * COUNT - 8) == [
            *VALUES[10:],
            b"committed",
            b"last",
            *VALUES,
        ]
        config = {
            "bootstrap.servers": servers,
            "group.id": "old",
            "auto.offset.reset": "error",
            "log_level": 0,
        }
        with contextlib.closing(Consumer(config)) as consumer:
            consumer.assign([TopicPartition("orders", 0, 10)])
            assert consumer.poll(WAIT_S).offset() == 10
            # Unlike `assign`, this always checks the epoch.
            consumer.seek(TopicPartition("orders", 0, COUNT + 50, leader_epoch=0))
            assert "truncation" in consumer.poll(WAIT_S).error().str()
    assert content_of(archive) == before


def test_the_report_has_the_fields_that_were_released(archive: Path) -> None:
    result = restore_cluster(
        RestoreOptions(archive=str(archive), directory=archive.with_name("new"), dry_run=True)
    )
    kinds = {
        "deleted_topics": RestorableTopic,
        "expired_topics": ExpiredTopic,
        "left_out": LeftOutRecords,
        "moved_groups": MovedGroup,
        "torn_transactions": TornTransactions,
    }
    rows = {
        name: [kind(**{field.name: () for field in dataclasses.fields(kind)})]
        for name, kind in kinds.items()
    }
    with mock.patch("raftlog.ops.restore.procedure.restore_cluster") as restoring:
        restoring.return_value = dataclasses.replace(
            result, findings=dataclasses.replace(result.findings, **rows)
        )
        check_fields("restore", restore(archive, "--dry-run"))


def test_a_gap_is_refused_before_the_takeover_and_both_sides_of_it_are_kept(
    archive: Path, tmp_path: Path
) -> None:
    _, second, third = sorted(archive.glob("orders-*/0/*.log"))[:3]
    second.unlink()
    before = content_of(archive)
    new = tmp_path / "new"
    hole = range(int(second.name[:20]), int(third.name[:20]))
    error = restore(archive, "--dir", new, status=1)
    assert f"orders-0: the archive lacks the offsets {hole[0]} to {hole[-1]}" in error
    assert second.name in error
    assert len(restore(archive, "--dry-run", status=1)["losses"]) == 2
    assert content_of(archive) == before
    assert ends_of(restore(archive, "--dir", new, "--nodes", 1, "--accept-loss"))["orders-0"] == (
        10,
        COUNT + 3,
    )
    values = [*VALUES[10 : hole.start], *VALUES[hole.stop :], b"committed", b"last", b"new"]
    with in_kit(new) as cluster:
        send(cluster.bootstrap_servers, "orders", [b"new"])
        assert values_of(cluster.bootstrap_servers, "orders", len(values)) == values
        wait_for_archive(archive, ENDS | {"orders-0": (10, COUNT + 4)})
    report = restore(archive, "--dir", tmp_path / "later", "--nodes", 1)
    assert second.relative_to(archive).with_suffix("").as_posix() in report["unused_segments"]
    with in_kit(tmp_path / "later") as cluster:
        assert values_of(cluster.bootstrap_servers, "orders", len(values)) == values


def test_a_download_needs_no_archive(archive: Path, tmp_path: Path) -> None:
    before = content_of(archive)
    report = restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--download")
    assert ends_of(report) == ENDS
    assert report["moment_ms"]
    assert content_of(archive) == before
    assert not [
        name
        for name in read_properties(tmp_path / "new" / "node-1" / "server.properties")
        if name.startswith("archive.")
    ]
    shutil.rmtree(archive)
    with in_kit(tmp_path / "new") as cluster:
        assert values_of(cluster.bootstrap_servers, "orders", COUNT - 8) == [
            *VALUES[10:],
            b"committed",
            b"last",
        ]
        assert "remote.storage.enable" not in cluster.newest_image().topic_configs("orders")


def test_a_missing_first_link_is_a_loss_and_a_damaged_last_one_is_none(
    archive: Path, tmp_path: Path
) -> None:
    max(archive.glob("raftlog/owners/*")).write_bytes(b"junk")
    assert "its checksum is wrong" in str(restore(archive, "--dry-run")["notices"])
    min(archive.glob("raftlog/owners/*")).unlink()
    assert "00000000000000000000 is missing" in restore(
        archive, "--dir", tmp_path / "new", status=1
    )
    assert (
        ends_of(restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--accept-loss")) == ENDS
    )
    with in_kit(tmp_path / "new") as cluster:
        send(cluster.bootstrap_servers, "prices", [b"new"])
        wait_for_archive(archive, ENDS | {"prices-0": (0, 21)})


def test_a_late_restore_deletes_no_records_unless_it_is_told_to(
    archive: Path, tmp_path: Path
) -> None:
    rewrite_state(
        archive,
        r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC,
            resource_name="orders",
            name="retention.ms",
            value="604800000",
        ),
    )
    before = content_of(archive)
    new = tmp_path / "new"
    assert not restore(archive, "--dry-run")["expired_topics"]
    with mock.patch(
        "raftlog.base.environment.SystemClock.wall_ms",
        return_value=int(time.time() + 8 * 86400) * 1000,
    ):
        error = restore(archive, "--dir", new, status=1)
        assert f"orders ({COUNT - 7} of {COUNT - 7} offsets)" in error
        assert "--keep-expired" in error
        assert "--drop-expired" in error
        assert (
            "would need --keep-expired or --drop-expired"
            in run_here("restore", str(archive), "--dry-run", status=1)[0]
        )
        assert "also from the archive" in str(
            restore(archive, "--dry-run", "--drop-expired")["notices"]
        )
        assert "but not from the archive" in str(
            restore(archive, "--dry-run", "--read-only")["notices"]
        )
        assert content_of(archive) == before
        assert [
            each["topic"]
            for each in restore(archive, "--dir", new, "--nodes", 1, "--keep-expired")[
                "expired_topics"
            ]
        ] == ["orders"]
    own = {
        each.name: each.value
        for each in first_records_in(new)
        if isinstance(each, r.ConfigRecord) and each.resource_name == "orders"
    }
    assert (own["retention.ms"], own["local.retention.ms"]) == ("-1", "604800000")


def test_an_archive_that_cannot_be_written_needs_a_rehearsal(archive: Path, tmp_path: Path) -> None:
    with mock.patch(
        "raftlog.node.storage.stores.drafts.Draft.write",
        side_effect=PermissionError(13, "Permission denied"),
    ):
        error = restore(archive, "--dir", tmp_path / "new", "--nodes", 1, status=1)
    assert "Permission denied" in error
    assert "the user of the brokers" in error
    assert "--read-only" in error
    assert "repeat" not in error


def test_without_cryptography_a_closed_cluster_needs_insecure(archive: Path) -> None:
    rewrite_state(
        archive,
        settings={
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
        },
    )
    with mock.patch(
        "raftlog.ops.local.security.authority.Authority.create",
        side_effect=ConfigError("needs the package cryptography"),
    ):
        error = restore(archive, "--dry-run", status=1)
        assert "--insecure" in error
        assert "cryptography" in error
        assert not restore(archive, "--dry-run", "--insecure")["secure"]


def test_a_disk_that_ignores_case_is_refused_for_names_that_differ_only_in_it(
    archive: Path, tmp_path: Path
) -> None:
    state_of_one = {
        "replicas": (1,),
        "isr": (1,),
        "leader": 1,
        "leader_epoch": 0,
        "partition_epoch": 0,
    }
    rewrite_state(
        archive,
        r.TopicRecord(name="Prices", topic_id=UUID(int=77)),
        r.PartitionRecord(partition_id=0, topic_id=UUID(int=77), **state_of_one),
    )
    before = content_of(archive)
    new = tmp_path / "new"
    assert "Prices and prices need disks" in str(restore(archive, "--dry-run")["notices"])
    with mock.patch("raftlog.ops.restore.procedure.ignores_case", return_value=True):
        error = restore(archive, "--dir", new, "--nodes", 1, status=1)
        assert "Prices and prices" in error
        assert "--topic" in error
        assert content_of(archive) == before
        assert ends_of(restore(archive, "--dir", new, "--nodes", 1, "--topic", "prices")) == {
            "prices-0": (0, 20)
        }


def test_a_damaged_newest_state_is_a_loss_unless_a_restore_point_has_it(
    archive: Path, tmp_path: Path
) -> None:
    max(archive.glob("raftlog/state/*")).write_bytes(b"junk")
    assert not restore(archive, "--dry-run")["losses"]
    shutil.rmtree(archive / RESTORE_POINTS)
    before = content_of(archive)
    assert "An older state is used" in restore(archive, "--dir", tmp_path / "new", status=1)
    assert content_of(archive) == before
    assert "An older state is used" in restore(archive, "--dry-run", "--accept-loss")["losses"][0]


def test_segments_that_kafka_has_added_after_the_state_are_a_loss(archive: Path) -> None:
    path = max(archive.glob("orders-*/0/*.rsm-manifest"))
    manifest = json.loads(path.read_text())
    for field in ("raftlogChecksums", "raftlogGeneration", "raftlogCrc"):
        del manifest["remoteLogSegmentMetadata"][field]
    path.write_text(json.dumps(manifest))
    uploaded_ms = manifest["remoteLogSegmentMetadata"]["eventTimestampMs"]
    rewrite_state(archive, written_ms=uploaded_ms + 1)
    assert not restore(archive, "--dry-run")["losses"]
    rewrite_state(archive, written_ms=uploaded_ms - 1)
    assert "Apache Kafka ran this cluster" in restore(archive, "--dry-run", status=1)["losses"][0]


def test_strings_of_a_state_become_no_paths_and_no_other_settings(
    archive: Path, tmp_path: Path
) -> None:
    settings = {
        "log.dirs": str(tmp_path / "elsewhere"),
        "log.listener.name.x\relsewhere=1\r#.cleaner.io.buffer.size": "1",
        "remote.log.storage.manager.class.path": "elsewhere",
        "archive.exclude.topics": "tmp,x\nbroker.rack=north",
    }
    claim = r.ConfigRecord(
        resource_type=r.RESOURCE_BROKER, resource_name="", name="archive.claim", value="new"
    )
    rewrite_state(archive, claim, settings=settings)
    restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--read-only")
    config = tmp_path / "new" / "node-1" / "server.properties"
    assert "elsewhere" not in config.read_text()
    assert "broker.rack" not in read_properties(config)
    assert claim not in first_records_in(tmp_path / "new")
    topic_id = UUID(int=1000)
    replicas = {"replicas": (1,), "isr": (1,), "leader": 1, "leader_epoch": 0, "partition_epoch": 0}
    rewrite_state(
        archive,
        r.TopicRecord(name="../../../x", topic_id=topic_id),
        r.PartitionRecord(partition_id=0, topic_id=topic_id, **replicas),
    )
    assert "'../../../x' is not the name of a topic" in restore(
        archive, "--dir", tmp_path / "other", status=1
    )
    assert not list(tmp_path.glob("x*"))


def test_a_damaged_backup_and_a_missing_last_segment_are_losses(archive: Path) -> None:
    for piece in archive.glob("raftlog/copies/prices-*/0/*.log"):
        piece.write_bytes(bytes(piece.stat().st_size))
    max(archive.glob("orders-*/0/*.log")).unlink()
    losses = restore(archive, "--dry-run", status=1)["losses"]
    assert losses[0].startswith("orders-0: the archive lacks the offsets")
    assert losses[0].endswith(f" to {COUNT + 2}")
    assert "prices-0: the archive lacks the offsets 0 to 19" in losses


def test_an_unreadable_object_costs_only_what_it_held(archive: Path, tmp_path: Path) -> None:
    def unreadable(bad: Path) -> Any:
        def open_file(path: str, flags: int) -> int:
            if Path(path).parts[-3:] == bad.parts[-3:]:
                raise OSError(errno.EIO, "Input/output error")
            return files.open_file(path, flags)

        return mock.patch("raftlog.node.storage.stores.directory.open_file", open_file)

    newest_of_kinds = {
        (path.parent, path.suffix): path for path in sorted(archive.rglob("*")) if path.is_file()
    }
    for path in newest_of_kinds.values():
        with unreadable(path):
            assert restore_cluster(
                RestoreOptions(
                    archive=str(archive), directory=tmp_path / "new", dry_run=True, verify=True
                )
            ).findings

    with unreadable(max(archive.glob("raftlog/copies/prices-*/0/*.log"))):
        assert "--accept-loss" in restore(archive, "--dir", tmp_path / "new", status=1)
        report = restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--accept-loss")
    assert "Input/output error" in str(report["losses"])
    assert ends_of(report)["orders-0"] == ENDS["orders-0"]


def test_a_backup_ends_before_its_damaged_last_piece(tmp_path: Path) -> None:
    (archive := tmp_path / "archive").mkdir()
    with (
        mock.patch("raftlog.node.broker.archive.partition_backup.GRACE_INTERVALS", 10**6),
        Cluster(1, {"archive.url": str(archive), **QUICK}) as cluster,
    ):
        cluster.create_topic("prices")
        for count in (1, 2):
            send(cluster.bootstrap_servers, "prices", [VALUES[count - 1]])
            wait_for_archive(archive, {"prices-0": (0, count)})
    piece = max(archive.glob("raftlog/copies/prices-*/0/*.log"))
    piece.write_bytes(bytes(piece.stat().st_size))
    assert "lacks the offsets 1 to 1" in restore(archive, "--dir", tmp_path / "new", status=1)
    assert ends_of(restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--accept-loss")) == {
        "prices-0": (0, 1)
    }
    with in_kit(tmp_path / "new") as cluster:
        send(cluster.bootstrap_servers, "prices", [b"new"])
        assert values_of(cluster.bootstrap_servers, "prices", 2) == [VALUES[0], b"new"]


def test_a_topic_that_is_newer_than_the_metadata_comes_back(archive: Path, tmp_path: Path) -> None:
    shutil.rmtree(archive / "raftlog" / "deleted")
    report = restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--keep-later")
    own = {
        each.name: each.value
        for each in first_records_in(tmp_path / "new")
        if isinstance(each, r.ConfigRecord) and each.resource_name == "gone"
    }
    assert own == {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    assert ends_of(report)["gone-0"] == (0, 20)
    assert any(line.startswith("gone is newer than") for line in report["notices"])


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        pytest.param(["--topic", "order"], 2, "no topic 'order'", id="unknown-topic"),
        pytest.param(["--topic", "gone"], 2, "add --deleted gone", id="deleted-topic-as-live"),
        pytest.param(
            ["--deleted", "orders"], 2, "no deleted topic 'orders'", id="live-topic-as-deleted"
        ),
        pytest.param(["--set", "no.such=1"], 1, "unknown setting 'no.such'", id="unknown-setting"),
        pytest.param(
            ["--set", "log.dirs=x"], 2, "the same for all nodes", id="setting-of-one-node"
        ),
        pytest.param(["--host", "0.0.0.0"], 2, "add --secure", id="public-host-without-security"),
        pytest.param(
            ["--at", "-2h"],
            2,
            "needs --read-only or --download",
            id="restore-point-without-read-only",
        ),
        pytest.param(["--at", "soon", "--read-only"], 2, "--at: ", id="malformed-restore-point"),
        pytest.param(
            ["--at", "2999-01-01", "--read-only"],
            2,
            "is in the future",
            id="restore-point-in-the-future",
        ),
        pytest.param(
            ["--at", "2001-01-01", "--read-only"],
            2,
            "no restore point before 200",
            id="restore-point-before-the-archive",
        ),
        pytest.param(["--at", "latest", "--keep-later"], 2, "excludes --at", id="cut-and-no-cut"),
        pytest.param(["--voters", "north"], 2, "is not ID@HOST:PORT", id="malformed-voters"),
        pytest.param(["--security", "nowhere"], 1, "ca.pem", id="missing-security-folder"),
    ],
)
def test_wrong_options_change_nothing(
    archive: Path, tmp_path: Path, arguments: list[str], status: int, text: str
) -> None:
    before = content_of(archive)
    error = restore(archive, "--dir", tmp_path / "new", *arguments, status=status)
    assert text in error
    assert error.count("\n") == 1
    assert content_of(archive) == before
    assert not list((tmp_path / "new").glob("[!.]*"))


def test_only_an_archive_is_restored_and_only_into_an_empty_directory(
    archive: Path, tmp_path: Path
) -> None:
    assert "does not exist" in restore(tmp_path / "unmounted", "--dir", tmp_path / "new", status=1)
    assert "is no archive" in restore(tmp_path / "new", "--dir", tmp_path / "other", status=1)
    assert "is inside the archive" in restore(archive, "--dir", archive / "new", status=2)
    (tmp_path / "new" / "node-1").mkdir()
    assert "is not empty: it has node-1" in restore(archive, "--dir", tmp_path / "new", status=1)


def test_a_killed_restore_does_not_start_and_can_be_repeated(archive: Path, tmp_path: Path) -> None:
    new = tmp_path / "new"
    full = mock.patch(
        "raftlog.ops.restore.procedure.write_bootstrap_checkpoint",
        side_effect=OSError(28, "No space left on device"),
    )
    # A killed process can't clean up either.
    with (
        full,
        mock.patch("raftlog.ops.restore.target_directory.shutil.rmtree", side_effect=OSError),
    ):
        assert "repeat the restore" in restore(archive, "--dir", new, status=1)
    assert (
        "was interrupted"
        in run_here(
            "up", "--dir", str(new), "--base-port", str(base_port()), "--no-console", status=1
        )[1]
    )
    assert list(new.glob("node-3/data/prices-0")) + list(new.glob("node-1/data/prices-0"))
    assert not list(new.glob("*/server.properties"))
    out, _ = run_here(
        "restore",
        str(archive),
        "--dir",
        str(new),
        "--nodes",
        "1",
        "--base-port",
        str(base_port()),
        "--yes",
    )
    assert "start with: raftlog up --dir" in out
    assert "3 topics" in out
    assert [path.name for path in new.glob("node-*")] == ["node-1"]
    with in_kit(new) as cluster:
        send(cluster.bootstrap_servers, "prices", [b"new"])
        # The first attempt has used a gap.
        assert read(cluster.bootstrap_servers, "prices", 21)[-1].leader_epoch() > 4_000_000


def test_ctrl_c_says_whether_the_archive_is_taken(archive: Path, tmp_path: Path) -> None:
    for step, is_taken in (("make_plan", False), ("write_bootstrap_checkpoint", True)):
        with mock.patch(f"raftlog.ops.restore.procedure.{step}", side_effect=KeyboardInterrupt):
            assert (
                "archive.claim=take"
                in restore(archive, "--dir", tmp_path / "new", "--nodes", 1, status=130)
            ) == is_taken


def test_a_running_cluster_loses_its_archive_only_on_request(tmp_path: Path) -> None:
    (archive := tmp_path / "archive").mkdir()
    with Cluster(
        1, {"archive.url": str(archive), "archive.interval.ms": 300_000, **PATIENT}
    ) as cluster:
        eventually(
            lambda: (
                list(archive.glob("raftlog/state/*[0-9]"))
                and len(list(archive.glob("raftlog/owners/*"))) > 1
            ),
            "a state and a renewal",
        )
        options = RestoreOptions(
            archive=str(archive), directory=tmp_path / "new", base_port=base_port()
        )

        def renew(progress: Progress) -> None:
            if "Waiting" in progress.text:
                # Another period makes a renewal due.
                with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
                    admin.alter_configs(
                        "broker", "default", configs={"archive.interval.ms": "299000"}
                    )

        with pytest.raises(ClientError, match=r"is using this archive.*--yes$"):
            restore_cluster(options, on_progress=renew)
        cluster.call(cluster.node(1).broker.archive_manager.archive.claim.confirm())
        out, err = run_here(
            "restore",
            str(archive),
            "--dir",
            str(tmp_path / "new"),
            "--base-port",
            str(base_port()),
            "--yes",
        )
        assert "has taken over" in out
        assert "may still be running" in err
        with pytest.raises(StoreError, match="taken over by a restore"):
            cluster.call(cluster.node(1).broker.archive_manager.archive.claim.confirm())


def test_a_cluster_that_was_just_lost_is_waited_for(archive: Path, tmp_path: Path) -> None:
    path = max(archive.glob("raftlog/owners/*"))
    link = unpack(path.name, path.read_bytes(), owners.Link, version=owners.VERSION)
    # However slow the test is, this looks recent.
    path.write_bytes(pack(replace(link, written_ms=2**50), version=owners.VERSION))
    with mock.patch("raftlog.ops.restore.procedure.SILENCE_MS_MIN", 0):
        out, err = run_here(
            "restore",
            str(archive),
            "--dir",
            str(tmp_path / "new"),
            "--nodes",
            "1",
            "--base-port",
            str(base_port()),
        )
    assert "Waiting" in err
    assert "has taken over" in out


def test_open_transactions_are_aborted_and_a_group_is_moved_back(tmp_path: Path) -> None:
    """The segments end before the marker of `whole`, because `stuck` is open.

    The copy of `prices` has that marker.
    """
    (archive := tmp_path / "archive").mkdir()
    with (
        Cluster(1, {"archive.url": str(archive), **QUICK}) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        servers = cluster.bootstrap_servers
        cluster.create_topic("orders", config={"remote.storage.enable": "true"})
        cluster.create_topic("prices")
        send(servers, "orders", [b"first"])
        whole = send(servers, "orders", [b"torn"], **{"transactional.id": "whole"})
        stuck = send(
            servers,
            "orders",
            [b"open"],
            **{"transactional.id": "stuck", "transaction.timeout.ms": 900_000},
        )
        for producer, value in ((whole, b"torn"), (stuck, b"open")):
            producer.produce("prices", value)
            producer.flush(WAIT_S)
        whole.commit_transaction(WAIT_S)
        admin.alter_offsets("billing", offsets={("orders", 0): 3})
        wait_for_archive(
            archive, {"orders-0": (0, 2), "prices-0": (0, 3)}, is_complete=False, groups=1
        )
        eventually(
            lambda: [
                each
                for each in restore(archive, "--dry-run", "--keep-later")["torn_transactions"]
                if each["count"]
            ],
            "the coordinator's copy",
            # The cluster may delete an object that a slow dry run has listed.
            ignoring=AssertionError,
        )
        del whole, stuck, producer
    without_points = shutil.copytree(
        archive, tmp_path / "copy", ignore=shutil.ignore_patterns(".*")
    )
    rewrite_state(without_points)
    assert "Add --keep-later" in restore(without_points, "--dir", tmp_path / "other", status=1)
    assert restore(without_points, "--dir", tmp_path / "other", "--keep-later")["torn_transactions"]

    report = restore(archive, "--dir", tmp_path / "new", "--nodes", 1, "--keep-later")
    (torn,) = (each for each in report["torn_transactions"] if each["count"])
    assert torn["transactional_id"] == "whole"
    assert "orders-0" in torn["missing"] + torn["unknown"]
    assert [
        (each["former_offset"], each["offset"], each["reason"]) for each in report["moved_groups"]
    ] == [(3, 0, "moment")]
    with in_kit(tmp_path / "new") as cluster:
        for topic, kept in (("orders", b"first"), ("prices", b"torn")):
            send(cluster.bootstrap_servers, topic, [b"new"])
            assert values_of(cluster.bootstrap_servers, topic, 2) == [kept, b"new"]


def test_segments_are_followed_by_the_backup_if_uploads_were_switched_off(tmp_path: Path) -> None:
    """The cluster has no eligible leader replicas, so its partitions get their first leaders in
    another way.
    """
    (archive := tmp_path / "archive").mkdir()
    with (
        Cluster(2, {"archive.url": str(archive), **QUICK}) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        run_here(
            "-b",
            cluster.bootstrap_servers,
            "--timeout",
            "60",
            "cluster",
            "features",
            "downgrade",
            "-f",
            "eligible.leader.replicas.version=0",
        )
        cluster.create_topic("orders", config=TIERED | {"min.insync.replicas": 1})
        send(cluster.bootstrap_servers, "orders", VALUES[:250])
        wait_for_archive(archive, {"orders-0": (0, 250)})
        cluster.wait_until(
            lambda: all(
                cluster.node(node).logs.get(("orders", 0)).local_start_offset > 0 for node in (1, 2)
            )
        )
        admin.alter_configs(
            "topic",
            "orders",
            configs={"remote.log.copy.disable": "true", "local.retention.bytes": "-2"},
        )
        catch_up(cluster)
        send(cluster.bootstrap_servers, "orders", VALUES[250:])
        wait_for_archive(archive, {"orders-0": (0, COUNT)})
    assert (
        restore(archive, "--dir", tmp_path / "new", "--nodes", 2)["partitions"][0]["source"]
        == "tiered and copy"
    )
    with in_kit(tmp_path / "new") as cluster:
        assert values_of(cluster.bootstrap_servers, "orders", COUNT) == VALUES


def run(*arguments: object) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "raftlog_cli", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    return done.stdout


@contextlib.contextmanager
def up(directory: Path, *arguments: object) -> Iterator[None]:
    run("up", "--detach", "--no-console", "--dir", directory, *arguments)
    try:
        yield
    finally:
        run_here("down", "--dir", str(directory))


def log_in(folder: Path, user: str, password: str | None = None) -> Admin:
    """Without a password, use the user's own file."""
    path = folder / f"{user}.properties"
    if password is not None:
        passwords = read_properties(folder / "passwords.properties")
        text = (folder / "admin.properties").read_text()
        (path := folder / "other.properties").write_text(
            text.replace(passwords["admin"], password).replace('"admin"', f'"{user}"')
        )
    return Admin(read_properties(path)["bootstrap.servers"], client_config=path, timeout_s=WAIT_S)


def test_a_secure_cluster_comes_back_closed_with_its_users(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    old = tmp_path / "old"
    new = tmp_path / "new"
    port = free_ports(3)[0]
    with up(
        old,
        "--secure",
        "--nodes=1",
        f"--base-port={port}",
        "--archive",
        archive,
        "--set=archive.interval.ms=500",
    ):
        with log_in(old / "security", "admin") as admin:
            admin.set_password("alice", password="wonderland")
            admin.create_acls("alice", operations=["read"], topics="orders")
            for topic in ("orders", "secrets"):
                admin.create_topic(topic)
                admin.produce(topic, [b"one"])
        wait_for_archive(archive, {"orders-0": (0, 1), "secrets-0": (0, 1)}, users=4)
    former = read_properties(old / "security" / "passwords.properties")
    assert restore(shutil.copytree(archive, tmp_path / "copy"), "--dir", new, "--nodes", 1)[
        "secure"
    ]
    with (
        up(new),
        log_in(new / "security", "alice", "wonderland") as alice,
        log_in(new / "security", "admin") as admin,
    ):
        assert [topic.name for topic in alice.list_topics()] == ["orders"]
        assert len(admin.list_users()) == 4
        with log_in(new / "security", "app") as program:
            program.produce("orders", [b"two"])
        with (
            log_in(new / "security", "admin", former["admin"]) as stranger,
            pytest.raises(ClientError, match="admin"),
        ):
            stranger.list_topics()
    restore(
        archive,
        "--dir",
        tmp_path / "same",
        "--nodes",
        1,
        "--base-port",
        port,
        "--security",
        old / "security",
    )
    with up(tmp_path / "same"), log_in(old / "security", "app") as program:
        assert len(program.list_topics()) == 2
    report = restore(archive, "--dry-run", "--insecure")
    assert not report["secure"]
    assert "asks for no login" in report["notices"][0]


def test_nodes_for_several_machines_run_in_other_places(archive: Path, tmp_path: Path) -> None:
    ports = free_ports(6)
    voters = f"4@127.0.0.1:{ports[2]},7@127.0.0.1:{ports[3]}"
    assert (
        len(
            restore(
                archive,
                "--dir",
                tmp_path / "new",
                "--voters",
                voters,
                "--base-port",
                ports[0],
                "--secure",
                *SETS,
            )["start"]
        )
        == 2
    )
    homes = [
        (tmp_path / "new" / f"node-{number}").rename(tmp_path / f"machine-{number}")
        for number in (4, 7)
    ]
    nodes = [
        start_process(
            raftlog_command("start", "-c", str(home / "server.properties")), home / "out.log"
        )
        for home in homes
    ]
    try:
        eventually(
            lambda: str(homes[0]) in (homes[0] / "security" / "app.conf").read_text(),
            "the new paths",
        )
        config = read_properties(homes[0] / "security" / "app.conf") | {
            "group.id": "billing",
            "log_level": 0,
        }
        with contextlib.closing(Consumer(config)) as consumer:
            consumer.subscribe(["orders"])
            assert [message.value() for message in consumer.consume(COUNT - 100, WAIT_S)] == VALUES[
                100:
            ]
    finally:
        stop_processes(nodes, timeout_s=WAIT_S)
        print(*((home / "out.log").read_text()[-3000:] for home in homes))
