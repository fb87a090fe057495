"""`raftlog migrate` on the directories of real nodes.

It changes nothing except the file that it writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import random
import struct
import sys
import zlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.base.environment import Environment, SystemClock
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.slices import at_once
from raftlog.node.core.archive import records as remote
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, Catalog
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.network.listener import OsNetwork
from raftlog.node.quorum.disk.journal import KIND_NO_OP, Journal
from raftlog.node.quorum.disk.snapshots import encode_snapshot
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.server.node import Node
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.datadir import plugin_settings
from raftlog.ops.datadir.migration import from_kafka
from raftlog.ops.local.files.node_files import read_properties
from raftlog.ops.local.ports import free_ports
from raftlog.testing.resetting import change_metadata
from tests.in_process import run_here

CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qg"


def prepare(directory: Path, **more: str) -> Mapping[str, str]:
    directory.mkdir()
    port, controller = free_ports(2)
    pairs = {
        "node.id": "1",
        "process.roles": "broker,controller",
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
        "log.dirs": str(directory / "data"),
        **{name.replace("_", "."): value for name, value in more.items()},
    }
    (directory / "server.properties").write_text(
        "".join(f"{name}={value}\n" for name, value in pairs.items())
    )
    return pairs


@contextlib.asynccontextmanager
async def running(pairs: Mapping[str, str]) -> AsyncIterator[Node]:
    environment = Environment(
        clock=SystemClock(), random=random.Random(), files=OsFiles(), network=OsNetwork()
    )
    node = Node(load(overrides=pairs), environment, cluster_id=CLUSTER_ID)
    await node.start()
    await node.wait_until_ready()
    yield node
    await node.stop()


def content(directory: Path) -> dict[str, str]:
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in directory.rglob("*")
        if path.is_file()
    }


@pytest.mark.parametrize("voters", [[1, 2], [2]], ids=["voter", "removed voter"])
def test_a_vote_of_an_earlier_release_is_an_obstacle(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], voters: list[int]
) -> None:
    directory = tmp_path / "node"
    pairs = prepare(directory)

    async def start_and_stop() -> None:
        async with running(pairs):
            pass

    asyncio.run(start_and_stop())
    path = directory / "data" / "__cluster_metadata-0" / "quorum-state"
    state = json.loads(path.read_text())
    assert (state["leaderId"], state["votedId"]) == (1, -1)
    journal = Journal(
        OsFiles(), str(path.parent), node_id=1, voters=VoterSet.of([1]), wall_ms=lambda: 1000
    )
    at_once(journal.open(None))
    journal.set_term(journal.term + 1, 1)
    journal.add(KIND_NO_OP, journal.last_index + 1, journal.term)  # A term without records.
    journal.sync()
    journal.close()
    old = {
        "leaderId": -1,
        "leaderEpoch": journal.term,
        "votedId": 1,
        "currentVoters": [{"voterId": voter} for voter in voters],
    }
    path.write_text(json.dumps(state | old))
    assert run(["migrate", "to-kafka", str(directory)]) == 1
    assert "start the cluster once with this release" in "".join(capsys.readouterr())
    asyncio.run(start_and_stop())
    assert run(["migrate", "to-kafka", str(directory)]) == 0


def test_there_and_back(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "node"
    pairs = prepare(directory, log_retention_ms="7d", metrics_listener="127.0.0.1:0")

    async def main() -> None:
        async with running(pairs):
            assert run(["migrate", "to-kafka", str(directory)]) == 1
            assert (
                capsys.readouterr().err
                == f"raftlog: {directory}/data is in use: stop the node first\n"
            )

    asyncio.run(main())
    before = content(directory)
    assert run(["migrate", "to-kafka", str(directory)]) == 0
    written = (directory / "kafka.properties").read_text()
    assert "log.retention.ms=604800000\n" in written
    assert "controller.listener.names=CONTROLLER\n" in written
    assert "metrics" not in written
    assert (
        run(
            [
                "migrate",
                "from-kafka",
                str(directory),
                "--config-file",
                str(directory / "kafka.properties"),
            ]
        )
        == 0
    )
    back = load((directory / "raftlog.properties").read_text())
    assert back.log_retention_ms == 7 * 24 * 3600 * 1000
    assert back.endpoints == load(overrides=pairs).endpoints
    after = content(directory)
    assert {name: after[name] for name in before} == before
    assert after.keys() - before.keys() == {
        "kafka.properties",
        "raftlog.properties",
    }


@pytest.mark.parametrize(
    ("chosen", "retention", "flush"),
    [({}, "-1", "1"), ({"log_retention_ms": "1000", "log_flush_interval_ms": "5"}, None, None)],
    ids=["nothing set", "chosen"],
)
def test_kafka_gets_the_built_in_values(
    tmp_path: Path, chosen: dict[str, str], retention: str | None, flush: str | None
) -> None:
    directory = tmp_path / "node"
    pairs = prepare(directory, **chosen)

    async def start_and_stop() -> None:
        async with running(pairs):
            pass

    asyncio.run(start_and_stop())
    assert run(["migrate", "to-kafka", str(directory)]) == 0
    written = read_properties(directory / "kafka.properties")
    assert written.get("log.retention.hours") == retention
    assert written.get("log.flush.interval.messages") == flush
    assert written["offsets.retention.minutes"] == "576000"
    # With Kafka's 3, no group could start on this single node.
    assert written["offsets.topic.replication.factor"] == "1"


def test_the_end_of_the_default_retention_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "node"
    prepare(directory)
    with_metadata(directory)
    advice = "log.retention.hours=168"
    assert run(["migrate", "from-kafka", str(directory)]) == 0
    assert advice in capsys.readouterr().out

    source = directory / "server.properties"
    source.write_text(f"{source.read_text()}{advice}\n")
    assert run(["migrate", "from-kafka", str(directory)]) == 0
    assert advice not in capsys.readouterr().out
    assert load((directory / "raftlog.properties").read_text()).log_retention_hours == 168


def refusal(directory: Path, command: str, capsys: pytest.CaptureFixture[str]) -> str:
    before = content(directory)
    assert run(["migrate", command, str(directory)]) == 1
    assert content(directory) == before
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    return error


def with_metadata(directory: Path, *records: r.MetadataRecord) -> None:
    """Give a node a snapshot with these records."""
    log = directory / "data" / "__cluster_metadata-0"
    log.mkdir(parents=True, exist_ok=True)
    (directory / "data" / "meta.properties").write_text(
        f"version=1\ncluster.id={CLUSTER_ID}\nnode.id=1\n"
    )
    (log / "quorum-state").write_text("{}")
    snapshot = encode_snapshot(
        map(r.encode, records), epoch=1, index=None, last_contained_ms=0, now_ms=0
    )
    (log / f"{9:020d}-{1:010d}.checkpoint").write_bytes(b"".join(snapshot))


def test_what_stands_in_the_way(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "node"
    prepare(directory)
    assert "has no meta.properties" in refusal(directory, "to-kafka", capsys)
    small = r.ConfigRecord(resource_type=2, resource_name="t", name="segment.bytes", value="2048")
    with_metadata(directory, small)
    assert "run `raftlog configs set topic t segment.bytes=1048576`" in refusal(
        directory, "to-kafka", capsys
    )
    with_metadata(directory, r.BeginTransactionRecord(), small)
    error = refusal(directory, "to-kafka", capsys)
    assert "has a part of a metadata transaction" in error
    assert "`--set metadata.log.max.record.bytes.between.snapshots=100`" in error
    with_metadata(directory, r.FeatureLevelRecord(name="metadata.version", feature_level=34))
    assert "the log needs metadata.version 34, but this release supports 19 to 33" in refusal(
        directory, "from-kafka", capsys
    )
    with_metadata(directory, r.FeatureLevelRecord(name="tomorrow.version", feature_level=1))
    assert "tomorrow.version 1, but this release does not know this feature" in refusal(
        directory, "from-kafka", capsys
    )
    (directory / "data" / "__cluster_metadata-0" / "quorum-state").unlink()
    assert "quorum-state is missing" in refusal(directory, "from-kafka", capsys)
    (directory / "data" / "meta.properties").write_text(
        f"version=1\ncluster.id={CLUSTER_ID}\nnode.id=2\n"
    )
    assert "the directories of other nodes" in refusal(directory, "from-kafka", capsys)


def test_settings_without_effect_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "node"
    plugins = {
        "principal.builder.class": "a.B",
        "create.topic.policy.class.name": "a.C",
        "num.io.threads": "4",
    }
    prepare(
        directory,
        config_providers="env",
        config_providers_env_class="a.D",
        broker_rack="${env:ZONE}",
        **plugins,
    )
    with_metadata(
        directory,
        r.ConfigRecord(resource_type=4, resource_name="", name="metric.reporters", value="a.E"),
    )
    assert run(["migrate", "from-kafka", str(directory)]) == 1
    notes, error = capsys.readouterr()
    assert all(name in notes for name in (*plugins, "metric.reporters"))
    assert "their ACLs" in notes
    assert "broker.rack has ${env:ZONE}" in error
    assert "RAFTLOG_BROKER_RACK" in error
    assert not (directory / "raftlog.properties").exists()
    monkeypatch.setenv("RAFTLOG_BROKER_RACK", "a")
    assert run(["migrate", "from-kafka", str(directory)]) == 0
    assert "broker.rack" not in (directory / "raftlog.properties").read_text()


@pytest.mark.parametrize("magic", [0, 1], ids="magic={}".format)
def test_old_message_formats_are_named(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    magic: int,
) -> None:
    directory = tmp_path / "node"
    prepare(directory)
    with_metadata(directory)
    timestamp = bytes(8) if magic else b""
    body = bytes([magic, 0]) + timestamp + struct.pack(">ii", -1, 3) + b"old"
    old = struct.pack(">qiI", 0, len(body) + 4, zlib.crc32(body)) + body
    new = encode_batch([Record(0, 1, None, b"new")])
    damaged = new[:16] + bytes([magic]) + new[17:]
    for name, first in (("ancient-0", old), ("damaged-0", damaged), ("modern-0", new)):
        (directory / "data" / name).mkdir()
        (directory / "data" / name / f"{0:020}.log").write_bytes(first)

    error = refusal(directory, "from-kafka", capsys)
    assert "the newest segment of ancient-0 has the message format v0 or v1" in error

    (directory / "data" / "ancient-0" / f"{1:020}.log").touch()
    assert run(["migrate", "from-kafka", str(directory)]) == 0
    assert "note: old segments of ancient-0 have the message format" in capsys.readouterr().out


def test_comments_and_changes_by_hand_stay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "node"
    prepare(directory)
    with_metadata(directory)
    source = directory / "server.properties"
    target = directory / "raftlog.properties"
    for count in (5, 6):
        source.write_text(f"{source.read_text()}# For the shop.\nnum.partitions={count}\n")
        assert run(["migrate", "from-kafka", str(directory)]) == 0
        assert target.read_text().partition("\n")[2] == source.read_text()
    target.write_text(f"{target.read_text()}broker.rack=a\n")
    assert "move it away" in refusal(directory, "from-kafka", capsys)


AIVEN = {
    "remote.log.storage.system.enable": "true",
    "remote.log.storage.manager.class.name": plugin_settings.PLUGIN,
    "rsm.config.storage.backend.class": plugin_settings.S3_BACKEND,
    "rsm.config.storage.s3.bucket.name": "bucket",
    "rsm.config.storage.aws.access.key.id": "id",
    "rsm.config.storage.aws.secret.access.key": "secret",
}
TIERED_TOPIC = (
    r.TopicRecord(name="t", topic_id=UUID(int=7)),
    r.ConfigRecord(resource_type=2, resource_name="t", name="remote.storage.enable", value="true"),
)


@pytest.mark.parametrize(
    "store",
    [
        {"archive.url": "/mnt/archive"},
        {
            "archive.url": "s3://bucket",
            "archive.s3.region": "eu-west-1",
            "archive.s3.credentials": "environment",
        },
        {
            "archive.url": "s3://bucket/a/b",
            "archive.s3.endpoint": "http://127.0.0.1:1",
            "archive.s3.region": "us-east-1",
            "archive.s3.access.key.id": "id",
            "archive.s3.secret.access.key": "top-secret",
        },
    ],
    ids=["directory", "Amazon", "other server"],
)
def test_the_archive_goes_there_and_back(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], store: dict[str, str]
) -> None:
    if sys.platform == "win32" and store["archive.url"].startswith("/"):
        store = {"archive.url": "C:/archive"}
    directory = tmp_path / "node"
    prepare(directory, archive_interval_ms="1000", log_remote_storage_enable="true", **store)
    with_metadata(directory, *TIERED_TOPIC)
    assert run(["migrate", "to-kafka", str(directory)]) == 0
    of_kafka = read_properties(directory / "kafka.properties")
    assert not [name for name in of_kafka if name.startswith(("archive.", "log.remote.storage"))]
    assert of_kafka[plugin_settings.PARTITION_COUNT] == "1"
    assert of_kafka.get("rsm.config.key.prefix") == (
        "a/b/" if "archive.s3.endpoint" in store else None
    )
    assert (
        run(
            [
                "migrate",
                "from-kafka",
                str(directory),
                "--config-file",
                str(directory / "kafka.properties"),
            ]
        )
        == 0
    )
    back = {
        name: value
        for name, value in read_properties(directory / "raftlog.properties").items()
        if name.startswith(("archive.", "rsm."))
    }
    assert back == store | {
        "archive.url": store["archive.url"]
        if "://" in store["archive.url"]
        else os.path.normpath(store["archive.url"])
    }
    said = capsys.readouterr().out
    assert "left out: archive.interval.ms, log.remote.storage.enable\n" in said
    assert "makes no backup" in said
    assert "top-secret" not in said


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"rsm.config.compression.enabled": "true"}, "the plugin compresses segments"),
        ({"rsm.config.encryption.enabled": "TRUE"}, "the plugin encrypts segments"),
        ({"rsm.config.segment.format": "iceberg"}, "the plugin converts segments"),
        (
            {"remote.log.storage.manager.class.name": "a.B"},
            "is a.B, but raftlog reads only the objects of",
        ),
        (
            {"remote.log.metadata.manager.class.name": "a.C"},
            "is a.C, but raftlog finds remote segments only in",
        ),
        (
            {"rsm.config.storage.backend.class": "a.GcsStorage"},
            "is a.GcsStorage, but an archive is a directory or in S3",
        ),
        ({"rsm.config.key.prefix": "shop-"}, "does not end with /"),
        (
            {
                "rsm.config.storage.aws.access.key.id": "",
                "rsm.config.storage.aws.secret.access.key": "",
            },
            "add archive.s3.credentials",
        ),
        ({"rsm.config.storage.aws.session.token": "t"}, "add archive.s3.credentials"),
        (
            {"remote.log.storage.manager.impl.prefix": "p.", "p.storage.backend.class": "a.D"},
            "p.storage.backend.class is a.D",
        ),
        (
            {"remote.log.storage.system.enable": "false"},
            "topic t has records in remote storage, but the node's file lacks",
        ),
    ],
)
def test_tiered_storage_that_raftlog_cannot_continue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], changes: dict[str, str], problem: str
) -> None:
    prepare(tmp_path / "node", **AIVEN | changes)
    with_metadata(tmp_path / "node", *TIERED_TOPIC)
    assert problem in refusal(tmp_path / "node", "from-kafka", capsys)


def test_the_topic_of_remote_segments_counts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "node"
    topic_id = UUID(int=8)
    prepare(directory, **AIVEN)
    placed = {
        "replicas": (1,),
        "isr": (1,),
        "removing_replicas": (),
        "adding_replicas": (),
        "leader": 1,
        "leader_epoch": 0,
        "partition_epoch": 0,
    }
    topic = [r.TopicRecord(name=REMOTE_METADATA_TOPIC, topic_id=topic_id)]
    topic += [
        r.PartitionRecord(partition_id=index, topic_id=topic_id, **placed) for index in range(3)
    ]
    with_metadata(directory, *topic)
    assert "deletes old records" in refusal(directory, "from-kafka", capsys)
    with_metadata(
        directory,
        *topic,
        r.ConfigRecord(
            resource_type=2, resource_name=REMOTE_METADATA_TOPIC, name="retention.ms", value="-1"
        ),
    )
    assert run(["migrate", "from-kafka", str(directory)]) == 0
    assert read_properties(directory / "raftlog.properties")[plugin_settings.PARTITION_COUNT] == "3"


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (
            {"archive.url": "s3://bucket", "archive.read.only": "true"},
            "Kafka would write to the archive",
        ),
        ({}, "file lacks archive.url"),
    ],
)
def test_an_archive_that_kafka_cannot_continue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], settings: dict[str, str], problem: str
) -> None:
    prepare(tmp_path / "node", **settings)
    with_metadata(tmp_path / "node", *TIERED_TOPIC)
    assert problem in refusal(tmp_path / "node", "to-kafka", capsys)


@pytest.mark.parametrize(
    ("length", "is_directory", "is_refused"),
    [(233, True, True), (232, True, False), (249, False, False)],
    ids=["too-long", "longest", "in-a-bucket"],
)
def test_kafka_cannot_read_a_long_name_in_a_directory(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    length: int,
    is_directory: bool,
    is_refused: bool,
) -> None:
    name = "t" * length
    prepare(tmp_path / "node", archive_url=tmp_path.as_posix() if is_directory else "s3://bucket")
    config = r.ConfigRecord(
        resource_type=2, resource_name=name, name="remote.storage.enable", value="true"
    )
    with_metadata(tmp_path / "node", r.TopicRecord(name=name, topic_id=UUID(int=7)), config)
    if is_refused:
        assert "more than 232 characters" in refusal(tmp_path / "node", "to-kafka", capsys)
    else:
        assert run(["migrate", "to-kafka", str(tmp_path / "node")]) == 0


def with_deleted_segment(
    data: Path,
    *,
    again_end: int = 0,
    start_offset: int = 0,
    epochs: str = "1\n0 0",
    has_snapshot: bool = True,
    is_marked: bool = False,
) -> None:
    """Give a node the partition t-0, whose offsets below 10 were tiered and deleted, and whose
    offsets below `again_end` are tiered again.
    """
    name = ArchiveName("t", UUID(int=7), 0)
    news = []
    for end_offset, last in [
        (10, SegmentState.DELETE_FINISHED),
        *([(again_end, SegmentState.COPY_FINISHED)] if again_end else []),
    ]:
        segment = RemoteSegment(bytes([last]) * 16, 0, end_offset, 100, 0, 0, ((0, 0),))
        news.append(remote.added(name, segment, broker_id=1, has_aborted=False))
        news += [
            remote.updated(name, segment, SegmentState(state), broker_id=1, now_ms=0)
            for state in range(1, last + 1)
        ]
    if is_marked:
        news.append(remote.added(name, segment.mark(), broker_id=1, has_aborted=False))
    batch = bytes(
        encode_batch(
            [Record(number, 0, None, remote.encode(record)) for number, record in enumerate(news)]
        )
    )
    if has_snapshot:
        at_once((catalog := Catalog()).read(0, batch, ignored=print))
        (data / SNAPSHOT_FILE).write_bytes(at_once(catalog.to_snapshot()))
    else:
        (data / SNAPSHOT_FILE).write_bytes(b"damaged")
        (data / f"{REMOTE_METADATA_TOPIC}-0").mkdir()
        (data / f"{REMOTE_METADATA_TOPIC}-0" / f"{0:020d}.log").write_bytes(batch + bytes(100))
    (data / "t-0").mkdir()
    (data / "t-0" / f"{0:020d}.log").touch()
    (data / "t-0" / checkpoints.PARTITION_METADATA).write_bytes(
        checkpoints.format_partition_metadata(name.topic_id)
    )
    (data / "t-0" / checkpoints.LEADER_EPOCHS).write_bytes(f"0\n{epochs}\n".encode())
    (data / checkpoints.LOG_STARTS).write_bytes(f"0\n1\nt 0 {start_offset}\n".encode())


@pytest.mark.parametrize(
    ("state", "last_offset"),
    [
        pytest.param({}, 9, id="not-uploaded-again"),
        pytest.param({"has_snapshot": False}, 9, id="no-snapshot"),
        pytest.param({"again_end": 9}, 9, id="partly-uploaded-again"),
        pytest.param({"again_end": 10}, None, id="uploaded-again"),
        pytest.param({"again_end": 12, "is_marked": True}, 11, id="marked"),
        pytest.param({"start_offset": 10}, None, id="records-deleted"),
        # An unclean election has cut the epoch short.
        pytest.param({"epochs": "2\n0 0\n1 6"}, 5, id="epoch-cut-short"),
    ],
)
def test_kafka_would_not_upload_records_again(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    state: dict[str, Any],
    last_offset: int | None,
) -> None:
    prepare(tmp_path / "node", archive_url=tmp_path.as_posix())
    with_metadata(tmp_path / "node", *TIERED_TOPIC)
    with_deleted_segment(tmp_path / "node" / "data", **state)
    if last_offset is None:
        assert run(["migrate", "to-kafka", str(tmp_path / "node")]) == 0
        assert "topic t " not in capsys.readouterr().out
    else:
        assert f"shows at least {last_offset} in partition 0" in refusal(
            tmp_path / "node", "to-kafka", capsys
        )


@pytest.mark.parametrize("known", [TIERED_TOPIC[:1], ()], ids=["not tiered", "unknown"])
def test_a_note_names_a_topic_that_kafka_must_not_upload(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], known: tuple[r.MetadataRecord, ...]
) -> None:
    prepare(tmp_path / "node", archive_url=tmp_path.as_posix())
    with_metadata(tmp_path / "node", *known)
    with_deleted_segment(tmp_path / "node" / "data")
    assert run(["migrate", "to-kafka", str(tmp_path / "node")]) == 0
    assert (
        "note: topic t has local records whose remote segments were deleted"
        in capsys.readouterr().out
    )


def test_each_config_that_the_other_system_lacks_is_named(tmp_path: Path) -> None:
    pairs = prepare(tmp_path / "node")
    stored = [
        (r.RESOURCE_GROUP, "billing", "share.release.backoff.mode", "fixed"),
        (r.RESOURCE_GROUP, "billing", "share.of.a.later.kafka", "1"),
        (r.RESOURCE_TOPIC, "orders", "topic.of.a.later.kafka", "1"),
    ]
    records = [
        r.ConfigRecord(resource_type=kind, resource_name=owner, name=name, value=value)
        for kind, owner, name, value in stored
    ]

    async def store() -> None:
        async with running(pairs) as node:
            await change_metadata([node], lambda _: Decision(records, None))

    asyncio.run(store())
    output, _ = run_here("migrate", "to-kafka", str(tmp_path / "node"))
    assert "Kafka 4.4 deletes share.release.backoff.mode of group billing" in output
    notes = "\n".join(from_kafka(tmp_path / "node" / "server.properties").notes)
    assert "share.of.a.later.kafka has no effect in raftlog, but is set for group billing" in notes
    assert "topic.of.a.later.kafka has no effect in raftlog, but is set for topic orders" in notes
