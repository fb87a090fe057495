"""What `raftlog doctor DIR` reads from the files of a node."""

from __future__ import annotations

import os
import subprocess
import time
import uuid
from pathlib import Path

import pytest

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.admin.queries.offsets import OffsetAt
from raftlog.clients.connection.errors import ClientError
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.membership.identity import StoredIdentity
from raftlog.node.storage.side_files.checkpoints import MetaProperties, format_partition_metadata
from raftlog.ops.datadir.stored import PartitionFiles, Segment
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.doctor.directory import growth_of, read_directory
from raftlog.ops.doctor.facts import Facts, Growth, Setting
from raftlog.ops.doctor.growth import growth_of as growth_of_offsets
from raftlog.ops.doctor.growth import kept_on_disk

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
TOPIC = uuid.UUID(int=7)


def settings(**values: str) -> dict[str, Setting]:
    usual = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    return {
        name: Setting(value)
        for name, value in (
            usual | {name.replace("_", "."): value for name, value in values.items()}
        ).items()
    }


def write_log(path: Path, values: list[bytes], *, timestamp_ms: int = 1000) -> Path:
    path.mkdir(parents=True, exist_ok=True)
    segment = path / "00000000000000000000.log"
    segment.write_bytes(
        encode_batch(
            [Record(offset, timestamp_ms, None, value) for offset, value in enumerate(values)]
        )
    )
    return segment


def broker(node_id: int) -> r.RegisterBrokerRecord:
    endpoint = r.RecordEndpoint(
        name="PLAINTEXT", host="127.0.0.1", port=node_id, security_protocol=0
    )
    return r.RegisterBrokerRecord(
        broker_id=node_id,
        incarnation_id=TOPIC,
        broker_epoch=1,
        end_points=(endpoint,),
        features=(),
        rack=None,
    )


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """The directory of node 1 in a cluster whose topic `orders` has min.insync.replicas=2 and two
    replicas.
    """
    data = tmp_path / "data"
    data.mkdir()
    (tmp_path / "server.properties").write_text(
        "node.id=1\ncontroller.quorum.voters=1@127.0.0.1:1\nlog.flush.interval.messages=1000\n"
        f"listeners=PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1\nlog.dirs={data}\n"
    )
    (data / "meta.properties").write_bytes(MetaProperties("c" * 22, 1, TOPIC).format())
    metadata = [
        *(broker(node) for node in (1, 2)),
        r.TopicRecord(name="orders", topic_id=TOPIC),
        r.PartitionRecord(
            partition_id=0,
            topic_id=TOPIC,
            replicas=(1, 2),
            isr=(1, 2),
            leader=1,
            leader_epoch=0,
            partition_epoch=0,
        ),
        r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC,
            resource_name="orders",
            name="min.insync.replicas",
            value="2",
        ),
    ]
    write_log(data / "__cluster_metadata-0", [r.encode(record) for record in metadata])
    (data / "__cluster_metadata-0" / "raftlog-voters.json").write_bytes(
        StoredIdentity(TOPIC).encode()
    )
    (data / "__cluster_metadata-0" / "quorum-state").write_text(
        '{"leaderId": 1, "leaderEpoch": 1, "votedId": -1}'
    )
    write_log(data / "orders-0", [b"one", b"two"])
    return tmp_path


def texts(path: Path) -> list[str]:
    return [
        finding.text.replace(str(path), "DIR")
        for finding in diagnose_directory(str(path), ignore="disk-space")
    ]


CONTRADICTION = "topic orders has 2 replicas, and min.insync.replicas is 2"


def test_defaults_are_not_taken_for_the_settings_of_a_node(node: Path) -> None:
    assert "a power cut can lose" in str(diagnose_directory(node).notes)
    assert "a power cut can lose" not in str(diagnose_directory(node / "data").notes)


def test_settings_that_were_changed_at_run_time_count(node: Path) -> None:
    flushing = r.ConfigRecord(
        resource_type=r.RESOURCE_BROKER,
        resource_name="",
        name="log.flush.interval.messages",
        value="1",
    )
    metadata = [broker(1), r.TopicRecord(name="orders", topic_id=TOPIC), flushing]
    write_log(node / "data" / "__cluster_metadata-0", [r.encode(record) for record in metadata])
    assert "a power cut can lose" not in str(diagnose_directory(node).notes)


def test_the_metadata_log_is_examined(node: Path) -> None:
    assert texts(node) == texts(node / "data") == [CONTRADICTION]


def test_nothing_is_changed(node: Path) -> None:
    def state() -> dict[str, tuple[int, int]]:
        return {
            str(path): (path.stat().st_mtime_ns, path.stat().st_size) for path in node.rglob("*")
        }

    before = state()
    read_directory(node)
    assert state() == before


@pytest.mark.parametrize("name", ["old-0-stray", f"old-0.{'a' * 32}-stray"])
def test_a_stray_log_with_records_is_named(node: Path, name: str) -> None:
    before = texts(node)
    (node / "data" / name).mkdir()
    assert texts(node) == before
    (node / "data" / name / f"{0:020}.log").write_bytes(bytes(70))
    assert f"broker 1 keeps 70 B that the cluster does not use: log {name}" in texts(node)


def test_damaged_files_are_found(node: Path) -> None:
    with (node / "data" / "orders-0" / "00000000000000000000.log").open("ab") as segment:
        segment.write(b"\0" * 70)
    assert texts(node) == [
        "the end of partition orders-0 in DIR/data is damaged",
        CONTRADICTION,
    ]
    metadata = node / "data" / "__cluster_metadata-0" / "00000000000000000000.log"
    content = bytearray(metadata.read_bytes())
    content[-1] ^= 1
    metadata.write_bytes(content)
    assert (
        texts(node)[0]
        == "DIR/data/__cluster_metadata-0/00000000000000000000.log is damaged: a bit has flipped"
    )


@pytest.mark.parametrize(
    ("content", "state"),
    [(b"", "empty"), (b"\0" * 43, "damaged"), (b"version: 0\ntopic_id: \xff", "damaged")],
)
def test_a_lost_topic_id_is_named_and_the_fix_writes_it(
    node: Path, content: bytes, state: str
) -> None:
    path = node / "data" / "orders-0" / "partition.metadata"
    path.write_bytes(content)
    assert texts(node) == [f"DIR/data/orders-0/partition.metadata is {state}", CONTRADICTION]
    (fix,) = next(finding for finding in diagnose_directory(node) if finding.check == "files").fixes
    subprocess.run(["sh", "-c", fix.command], check=True, timeout=60)
    assert path.read_bytes() == format_partition_metadata(TOPIC)
    assert texts(node) == [CONTRADICTION]


def test_an_unfinished_write_is_no_damage(node: Path) -> None:
    for segment in node.rglob("*.log"):
        segment.write_bytes(segment.read_bytes() + segment.read_bytes()[:-5])
    assert texts(node) == [CONTRADICTION]


def test_a_node_that_can_not_start_is_found(node: Path) -> None:
    with (node / "server.properties").open("a") as file:
        file.write("node.id=2\nlog.segment.bites=1\n")
    found = texts(node)
    assert found[0].startswith("the node can't start: unknown setting 'log.segment.bites'")
    assert found[1] == "DIR/data belongs to node 1, and the settings are those of node 2"


def test_the_clock_of_the_metadata_log(node: Path) -> None:
    ahead_ms = int(time.time() * 1000) + 600_000
    write_log(
        node / "data" / "__cluster_metadata-0", [r.encode(r.NoOpRecord())], timestamp_ms=ahead_ms
    )
    assert texts(node) == [
        (
            "clocks differ from the one of this machine: "
            "the controller that wrote the metadata log is 10m 0s ahead"
        )
    ]


def test_other_directories_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="is not the directory of a node"):
        read_directory(tmp_path)
    with pytest.raises(ClientError, match="no such directory"):
        read_directory(tmp_path / "missing")


def test_growth_by_the_times_of_segments() -> None:
    now_s = 100 * DAY_S
    files = PartitionFiles(
        "p",
        "p",
        os.getuid(),
        (Segment("0", 2400, now_s - HOUR_S), Segment("1", 3600, now_s)),
        began_s=now_s - 49 * HOUR_S,
    )
    assert growth_of(files, settings(), now_s=now_s) == [
        Growth(HOUR_S, 1.0),
        Growth(DAY_S, (3600 + 2400 * 23 / 48) / DAY_S),
        Growth(7 * DAY_S, 6000 / (7 * DAY_S)),
    ]
    assert growth_of(files, settings(cleanup_policy="compact"), now_s=now_s) == []
    assert [
        growth.ends_s
        for growth in growth_of(files, settings(retention_ms=str(2 * 3600_000)), now_s=now_s)
    ] == [HOUR_S] * 3
    assert growth_of(files, settings(retention_bytes="7000"), now_s=now_s)[0].ends_s == 1000


def test_growth_by_the_times_of_records() -> None:
    now_ms = 100 * 86400_000
    offsets = [
        OffsetAt(0, -1),
        OffsetAt(1000, -1),
        OffsetAt(0, now_ms - 7200_000),
        OffsetAt(640, now_ms),
        OffsetAt(0, now_ms),
        OffsetAt(0, now_ms),
    ]
    facts = Facts(topic_settings={"orders": settings(retention_ms=str(3 * 3600_000))})
    assert growth_of_offsets(offsets, 10_000, facts, "orders", now_ms=now_ms) == (
        Growth(HOUR_S, 1.0, HOUR_S),
        Growth(DAY_S, 10_000 / DAY_S, HOUR_S),
        Growth(7 * DAY_S, 10_000 / (7 * DAY_S), HOUR_S),
    )
    silent = [*offsets[:3], *[OffsetAt(-1, -1)] * 3]
    assert {
        growth.bytes_per_s
        for growth in growth_of_offsets(silent, 10_000, facts, "orders", now_ms=now_ms)
    } == {0.0}


def test_no_disk_is_blamed_for_lost_backslashes(node: Path) -> None:
    config = node / "server.properties"
    config.write_text(config.read_text().rstrip() + r",C:\raftlog\new")
    texts = [damage.text for damage in read_directory(node).damages]
    assert "lost its backslashes" in texts[0]
    assert not any("missing" in text or "\n" in text for text in texts)


def test_a_tiered_partition_grows_until_its_local_retention() -> None:
    tiered = {
        "remote_storage_enable": "true",
        "retention_ms": "9000",
        "retention_bytes": "7000",
        "local_retention_ms": "5",
    }
    assert kept_on_disk(settings(**tiered, local_retention_bytes="-2")) == (5, 7000)
    assert kept_on_disk(settings(**tiered | {"remote_storage_enable": "false"})) == (9000, 7000)
