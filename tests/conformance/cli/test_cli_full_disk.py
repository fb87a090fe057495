"""A node with a full disk starts again after `raftlog disk free`, which `doctor DIR` suggests."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.ops.datadir import full_disk, uploads
from raftlog.ops.doctor import diagnosis
from raftlog.ops.doctor import directory as doctor_directory
from raftlog.ops.local.files.node_files import write_properties
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.json_fields import check_fields

pytestmark = pytest.mark.failover

MIB = 1 << 20
RECORDS = 5  # Each fills a segment.
CONFIG = {"segment.bytes": MIB, "retention.ms": -1}


def write(cluster: Cluster, count: int) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        for _ in range(count):
            PartitionClient(brokers, TopicPartition("orders", 0)).write(
                [Record(0, 1, b"key", bytes(600_000), ())], Compression.NONE
            )


def offsets(cluster: Cluster) -> list[int]:
    return [record.offset for record in cluster.records("orders")]


def log_directory(cluster: Cluster, node_id: int) -> Path:
    return Path(cluster.node(node_id).settings.log_dirs[0])


def sizes(directory: Path) -> dict[Path, int]:
    return {path: path.stat().st_size for path in directory.rglob("*") if path.is_file()}


def missing_files(directory: Path) -> list[str]:
    texts = (finding.text for finding in diagnosis.diagnose_directory(directory))
    return [text for text in texts if "the file is missing" in text]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(1, directory=str(tmp_path)) as cluster:
        cluster.create_topic("orders", config=CONFIG)
        write(cluster, RECORDS)
        yield cluster


@pytest.mark.parametrize(
    ("size", "kept", "is_clean"),
    [
        pytest.param("1MiB", [2, 3, 4], True, id="after-a-clean-stop"),
        pytest.param("1MiB", [2, 3, 4], False, id="after-a-crash"),
        pytest.param("1GiB", [], False, id="all-segments"),
    ],
)
def test_the_advice_shows_what_it_deletes_and_the_node_starts(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, size: str, kept: list[int], is_clean: bool
) -> None:
    directory = log_directory(cluster, 1)
    if is_clean:
        cluster.stop(1)
    else:
        cluster.kill(1)
    # The failed write was undone.
    monkeypatch.setattr(doctor_directory, "space_of", lambda _path: (100 * MIB, 3 * MIB))
    (finding,) = [
        each for each in diagnosis.diagnose_directory(directory) if each.check == "disk-space"
    ]
    command = [*shlex.split(finding.fixes[0].command)[1:], "--size", size]

    before = sizes(directory)
    shown, _ = run_here(*command)
    assert "orders-0" in shown
    assert "nothing was changed" in shown
    assert sizes(directory) == before
    deleted = json.loads(run_here(*command, "--execute", "--json")[0])
    check_fields("disk free", deleted)
    assert (deleted["start_offset"], deleted["end_offset"]) == (0, RECORDS - len(kept))
    assert sum(before.values()) - sum(sizes(directory).values()) >= deleted["size_bytes"]

    cluster.restart(1)
    assert offsets(cluster) == kept
    write(cluster, 1)
    assert offsets(cluster) == [*kept, RECORDS]


def test_an_interrupted_run_leaves_a_log_that_opens(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = log_directory(cluster, 1)
    cluster.stop(1)
    remove = full_disk.OsFiles.remove

    def interrupted(self: full_disk.OsFiles, path: str) -> None:
        if path.endswith("02.log"):
            raise OSError("interrupted")
        remove(self, path)

    with monkeypatch.context() as patch:
        patch.setattr(full_disk.OsFiles, "remove", interrupted)
        run_here("disk", "free", str(directory), "orders", "--size", "1GiB", "--execute", status=1)
    cluster.restart(1)
    assert offsets(cluster) == [2, 3, 4]


def test_a_segment_that_is_lost_after_the_deleted_ones_is_repaired(tmp_path: Path) -> None:
    with Cluster(3, directory=str(tmp_path)) as cluster:
        cluster.create_topic("orders", config=CONFIG)
        write(cluster, RECORDS)
        directory = log_directory(cluster, 1)
        cluster.stop(1)
        run_here("disk", "free", str(directory), "orders", "--size", "1MiB", "--execute")
        lost = directory / f"orders-0/{2:020}.log"
        content = lost.read_bytes()
        assert missing_files(directory) == []
        lost.unlink()
        assert missing_files(directory) == [
            f"offsets 2 to 2 in {lost} are damaged: the file is missing"
        ]
        cluster.restart(1)
        run_here("cluster", "scrub", "-b", cluster.bootstrap_servers)
        assert min(directory.glob("orders-0/*.log")) == lost
        assert lost.read_bytes() == content


def test_a_disk_that_stays_full_needs_no_marker(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    directory = log_directory(cluster, 1)
    cluster.stop(1)

    create = full_disk._create_empty

    def refuse(path: Path) -> None:
        if path.name.endswith(".last.deleted"):
            raise StorageError("No space left on device")
        create(path)

    monkeypatch.setattr(full_disk, "_create_empty", refuse)
    run_here("disk", "free", str(directory), "orders", "--size", "1MiB", "--execute")
    assert missing_files(directory) == []
    cluster.restart(1)
    assert offsets(cluster) == [2, 3, 4]
    assert "are lost" not in caplog.text


def test_a_stray_segment_is_not_taken_for_the_end_of_another_one(cluster: Cluster) -> None:
    cluster.create_topic("small", config=CONFIG)
    with Admin(cluster.bootstrap_servers) as admin:
        admin.produce("small", [b"a", b"b", b"c"])
    directory = log_directory(cluster, 1)
    cluster.stop(1)
    (directory / f"small-0/{1:020}.log").touch()
    before = sizes(directory)
    run_here("disk", "free", str(directory), "small", "--size", "1", "--execute", status=1)
    assert sizes(directory) == before


def test_a_tiered_topic_loses_only_what_the_archive_has(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    settings = {"archive.url": str(archive), "archive.interval.ms": 2000}
    with Cluster(1, directory=str(tmp_path / "nodes"), settings=settings) as cluster:
        cluster.create_topic("orders", config=CONFIG | {"remote.storage.enable": "true"})
        directory = log_directory(cluster, 1)
        write(cluster, 2)
        run_here("cluster", "archive", "-b", cluster.bootstrap_servers)
        archive.rename(tmp_path / "unmounted")
        write(cluster, 2)
        cluster.kill(1)
        (tmp_path / "unmounted").rename(archive)

        command = ("disk", "free", str(directory), "orders", "--size", "1GiB", "--execute")
        with monkeypatch.context() as patch:
            patch.setenv("RAFTLOG_ARCHIVE_URL", str(archive))
            assert json.loads(run_here(*command, "--json")[0])["end_offset"] == 2
            assert "uploaded" in run_here(*command, status=1)[1]
        cluster.restart(1)
        arguments = ("consume", "orders", "--json", "-b", cluster.bootstrap_servers)
        records = map(json.loads, run_here(*arguments)[0].splitlines())
        assert [record["offset"] for record in records] == [0, 1, 2, 3]


def test_a_tiered_topic_keeps_what_the_store_does_not_show(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    settings = {"archive.url": str(archive), "archive.interval.ms": 2000}
    with Cluster(1, directory=str(tmp_path / "nodes"), settings=settings) as cluster:
        cluster.create_topic("orders", config=CONFIG | {"remote.storage.enable": "true"})
        directory = log_directory(cluster, 1)
        for _ in range(3):
            write(cluster, 1)
            run_here("cluster", "archive", "-b", cluster.bootstrap_servers)
        cluster.stop(1)
        before = sizes(directory)
        command = ("disk", "free", str(directory), "orders", "--size", "1GiB", "--execute")

        def refusal() -> str:
            error = run_here(*command, status=1)[1]
            assert "orders-0 from offset 0 are kept" in error
            assert sizes(directory) == before
            return error

        config = directory.parent / "server.properties"
        config.unlink(missing_ok=True)
        assert "set RAFTLOG_ARCHIVE_URL" in refusal()
        write_properties(
            config, {"log.dirs": str(directory), "archive.url": str(archive)}, heading=""
        )

        unmounted = archive.rename(tmp_path / "unmounted")
        assert "does not exist" in refusal()
        archive.mkdir()
        assert "is missing" in refusal()
        archive.rmdir()
        unmounted.rename(archive)

        with monkeypatch.context() as patch:
            patch.setattr(uploads, "ANSWER_TIMEOUT_S", 0.01)
            patch.setattr(DirectoryStore, "get", lambda *_, **__: asyncio.Event().wait())
            assert "has not answered" in refusal()

        for path in archive.glob(f"orders-*/0/{0:020}-*"):
            content = path.read_bytes()
            path.write_bytes(content[:-1])
            assert path.name in refusal()
            path.write_bytes(content)

        (second,) = archive.glob(f"orders-*/0/{1:020}-*.log")
        second.unlink()
        output, error = run_here(*command, "--json")
        assert json.loads(output)["end_offset"] == 1
        assert "orders-0 from offset 1 are kept" in error
        cluster.restart(1)
        arguments = ("consume", "orders", "--json", "-b", cluster.bootstrap_servers)
        records = map(json.loads, run_here(*arguments)[0].splitlines())
        assert [record["offset"] for record in records] == [0, 1, 2]


@pytest.mark.parametrize("lost", ["nothing", "settings", "entries"])
def test_configs_that_may_be_others_get_a_warning(cluster: Cluster, lost: str) -> None:
    directory = log_directory(cluster, 1)
    segment = directory / f"__cluster_metadata-0/{0:020}.log"
    before = segment.read_bytes()
    if lost == "entries":
        change = ("topics", "alter", "orders", "--config", "cleanup.policy=compact", "--yes")
        run_here(*change, "-b", cluster.bootstrap_servers)
    cluster.stop(1)
    if lost == "entries":
        segment.write_bytes(before)
    config = directory.parent / "server.properties"
    config.unlink(missing_ok=True)
    if lost != "settings":
        write_properties(config, {"log.dirs": str(directory)}, heading="")
    shown = "".join(run_here("disk", "free", str(directory), "orders"))
    assert ("none of them is compacted" in shown) == (lost != "nothing")


def test_what_is_refused(cluster: Cluster) -> None:
    cluster.create_topic("table", config={"cleanup.policy": "compact"})
    directory = log_directory(cluster, 1)

    def refusal(*arguments: object) -> str:
        return run_here("disk", "free", *map(str, arguments), "--execute", status=2)[1]

    assert "a node is using" in refusal(directory, "orders")
    cluster.stop(1)
    before = sizes(directory)
    assert "is compacted" in refusal(directory, "orders", "table")
    assert "internal topic" in refusal(directory, "__consumer_offsets")
    assert "no partition of the topic" in refusal(directory, "order")
    assert "not a log directory" in refusal(directory / "orders-0", "orders")
    assert "--size" in refusal(directory, "orders", "--size", "much")
    assert sizes(directory) == before


def test_a_replica_keeps_what_it_does_not_know_to_be_committed(tmp_path: Path) -> None:
    with Cluster(
        3,
        directory=str(tmp_path),
        settings={"replica.high.watermark.checkpoint.interval.ms": 3_600_000},
    ) as cluster:
        cluster.create_topic("orders", replicas=3, config=CONFIG)
        write(cluster, 2)
        leader = cluster.leader_of("orders")
        directory = log_directory(cluster, leader)
        cluster.call(cluster.node(leader).broker.replicas.periodic.checkpoint_high_watermarks())
        write(cluster, 2)
        cluster.kill(leader)
        deleted = json.loads(
            run_here(
                "disk", "free", str(directory), "orders", "--size", "1GiB", "--execute", "--json"
            )[0]
        )
        assert deleted["end_offset"] == 2
        cluster.restart(leader)
        cluster.wait_until(lambda: len(cluster.in_sync_replicas("orders")) == 3)
        assert offsets(cluster)[-2:] == [2, 3]


@pytest.mark.parametrize("broker", ["default", "1"])
def test_a_topic_that_a_dynamic_default_compacts_is_refused(cluster: Cluster, broker: str) -> None:
    directory = log_directory(cluster, 1)
    setting = ("configs", "set", "broker", broker, "log.cleanup.policy=compact", "--yes")
    run_here(*setting, "--bootstrap-server", cluster.bootstrap_servers)
    cluster.stop(1)
    (directory / "cleaner-offset-checkpoint").unlink(missing_ok=True)
    assert (
        "is compacted"
        in run_here("disk", "free", str(directory), "orders", "--execute", status=2)[1]
    )


@pytest.mark.parametrize("way", ["dots", "link", "variable"])
def test_a_topic_that_the_settings_of_the_node_compact_is_refused(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    directory = log_directory(cluster, 1)
    cluster.stop(1)
    settings = {"log.dirs": str(directory)}
    if way == "variable":
        monkeypatch.setenv("RAFTLOG_LOG_CLEANUP_POLICY", "compact")
    else:
        settings["log.cleanup.policy"] = "compact"
    config = directory.parent / "server.properties"
    config.unlink(missing_ok=True)
    write_properties(config, settings, heading="")
    link = tmp_path / "link"
    link.symlink_to(directory)
    path = {"dots": directory / ".." / directory.name, "link": link, "variable": directory}[way]
    assert "is compacted" in run_here("disk", "free", str(path), "orders", "--execute", status=2)[1]


def test_the_variables_of_another_node_do_not_hide_that_a_topic_is_compacted(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = log_directory(cluster, 1)
    cluster.stop(1)
    config = directory.parent / "server.properties"
    config.unlink(missing_ok=True)
    settings = {"log.dirs": str(directory), "log.cleanup.policy": "compact"}
    write_properties(config, settings, heading="")
    monkeypatch.setenv("RAFTLOG_LOG_DIRS", str(tmp_path))
    monkeypatch.setenv("RAFTLOG_LOG_CLEANUP_POLICY", "delete")
    _, error = run_here("disk", "free", str(directory), "orders", "--execute", status=2)
    assert "is compacted" in error


def test_variables_that_compact_count_although_they_name_the_directory_differently(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's volume may be mounted elsewhere, or its path may be relative."""
    directory = log_directory(cluster, 1)
    cluster.stop(1)
    (directory.parent / "server.properties").unlink(missing_ok=True)
    monkeypatch.setenv("RAFTLOG_LOG_DIRS", directory.name)
    monkeypatch.setenv("RAFTLOG_LOG_CLEANUP_POLICY", "compact")
    _, error = run_here("disk", "free", str(directory), "orders", "--execute", status=2)
    assert "is compacted" in error


def test_a_variable_may_name_the_metadata_directory_of_a_node_with_a_file(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = log_directory(cluster, 1)
    setting = ("configs", "set", "topic", "orders", "cleanup.policy=compact", "--yes")
    run_here(*setting, "--bootstrap-server", cluster.bootstrap_servers)
    cluster.stop(1)
    (directory / "cleaner-offset-checkpoint").unlink(missing_ok=True)
    metadata = tmp_path / "metadata"
    metadata.mkdir()
    for log in directory.glob("__*metadata*"):
        log.rename(metadata / log.name)
    config = directory.parent / "server.properties"
    config.unlink(missing_ok=True)
    write_properties(config, {"log.dirs": str(directory)}, heading="")
    monkeypatch.setenv("RAFTLOG_METADATA_LOG_DIR", str(metadata))
    _, error = run_here("disk", "free", str(directory), "orders", "--execute", status=2)
    assert "is compacted" in error


def test_the_metadata_log_of_another_cluster_does_not_hide_that_a_topic_is_compacted(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = log_directory(cluster, 1)
    setting = ("configs", "set", "topic", "orders", "cleanup.policy=compact", "--yes")
    run_here(*setting, "--bootstrap-server", cluster.bootstrap_servers)
    cluster.stop(1)
    config = directory.parent / "server.properties"
    config.unlink(missing_ok=True)
    write_properties(config, {"log.dirs": str(directory)}, heading="")
    with Cluster(1, directory=str(tmp_path / "other")) as other:
        other.create_topic("orders", partitions=30, config={"cleanup.policy": "delete"})
        monkeypatch.setenv("RAFTLOG_METADATA_LOG_DIR", str(log_directory(other, 1)))
    _, error = run_here("disk", "free", str(directory), "orders", "--execute", status=2)
    assert "is compacted" in error
