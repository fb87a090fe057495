"""The commands, the console and tools that declare topics, on a cluster with an archive."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewTopic,
)
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.base.errors import StoreFull
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.node.core.archive.restore_points import RESTORE_POINTS
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.ops.console.server import make_app
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.archive_watch import ArchiveWatch
from raftlog.testing import Cluster
from tests.conformance.archive.test_tools import COUNT, ORDERS, TIERED, write
from tests.in_process import run_here
from tests.json_fields import check_fields
from tests.simulation.cluster.planting import around
from tests.waiting import WAIT_S, eventually

ENABLE = "remote.storage.enable"
QUICK = {"log.retention.check.interval.ms": 100, "remote.log.manager.task.interval.ms": 100}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Its interval is the default, so only closed segments are archived by themselves."""
    (tmp_path / "archive").mkdir()
    settings = {"archive.url": str(tmp_path / "archive"), "log.remote.storage.enable": "true"}
    with Cluster(nodes=1, settings=settings | QUICK) as running:
        yield running


def command(cluster: Cluster, line: str, **options: object) -> tuple[str, str]:
    return run_here(*line.split(), "-b", cluster.bootstrap_servers, "--timeout", "60", **options)


def fill(cluster: Cluster) -> int:
    """Make the topic `orders`, and return its first local offset."""
    cluster.create_topic("orders", config={name: TIERED[name] for name in TIERED.keys() - {ENABLE}})
    write(cluster)
    log = cluster.node(1).logs.get(ORDERS)
    cluster.wait_until(lambda: log.local_start_offset == log.segments.bases[-1])
    return log.local_start_offset


def restored_ends(archive: Path) -> dict[str, int]:
    report = json.loads(run_here("--json", "restore", str(archive), "--dry-run")[0])
    return {each["topic"]: each["end"] for each in report["partitions"]}


def test_a_tool_that_declares_topics_sees_only_its_own_configs(cluster: Cluster) -> None:
    def own_configs() -> dict[str, str]:
        (answer,) = tool.describe_configs([ConfigResource("topic", "orders")]).values()
        entries = answer.result(WAIT_S)
        assert entries[ENABLE].value == "true"
        own_source = ConfigSource.DYNAMIC_TOPIC_CONFIG.value
        return {name: entry.value for name, entry in entries.items() if entry.source == own_source}

    def change(values: dict[str, str | None]) -> None:
        operations = {False: AlterConfigOpType.SET, True: AlterConfigOpType.DELETE}
        entries = [
            ConfigEntry(name, value, incremental_operation=operations[value is None])
            for name, value in values.items()
        ]
        resource = ConfigResource("topic", "orders", incremental_configs=entries)
        (answer,) = tool.incremental_alter_configs([resource]).values()
        answer.result(WAIT_S)

    tool = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    tool.create_topics([NewTopic("orders", 1, 1)])["orders"].result(WAIT_S)
    assert own_configs() == {}
    change({ENABLE: None})
    change({ENABLE: "true"})
    assert own_configs() == {ENABLE: "true"}
    change({"retention.ms": "2592000000", ENABLE: None})
    assert own_configs() == {"retention.ms": "2592000000"}
    assert cluster.node(1).logs.get(ORDERS).config.remote_storage_enable


def test_cluster_archive_waits_until_a_restore_has_everything(
    cluster: Cluster, tmp_path: Path
) -> None:
    fill(cluster)
    cluster.create_topic("prices", config={"cleanup.policy": "compact"})
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    producer.produce("prices", b"3", key=b"tea")
    assert producer.flush(WAIT_S) == 0
    check_fields("cluster archive", json.loads(command(cluster, "--json cluster archive")[0]))
    assert restored_ends(tmp_path / "archive") == {"orders": COUNT, "prices": 1}


def test_cluster_archive_names_an_open_transaction(cluster: Cluster) -> None:
    cluster.create_topic("orders")
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": "a"})
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce("orders", b"open")
    assert producer.flush(WAIT_S) == 0

    def is_named() -> bool:
        _, error = command(cluster, "cluster archive --wait 1", status=1)
        return "an open transaction holds back the records of orders-0" in error

    eventually(is_named, "the command to name the transaction")
    producer.commit_transaction(WAIT_S)
    command(cluster, "cluster archive")


def test_cluster_archive_notices_that_the_store_is_gone(cluster: Cluster, tmp_path: Path) -> None:
    command(cluster, "cluster archive")
    (tmp_path / "archive").rename(tmp_path / "unmounted")
    assert "does not exist" in command(cluster, "cluster archive --wait 1", status=1)[1]
    (tmp_path / "unmounted").rename(tmp_path / "archive")


def test_the_doctor_notices_at_once_that_the_store_is_gone(
    cluster: Cluster, tmp_path: Path
) -> None:
    command(cluster, "cluster archive")
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        eventually(lambda: "is up to date" in str(admin.diagnose().notes), "a complete archive")
        (tmp_path / "archive").rename(tmp_path / "unmounted")
        diagnosis = admin.diagnose()
        (tmp_path / "unmounted").rename(tmp_path / "archive")
    (finding,) = (each for each in diagnosis.findings if each.check == "archive")
    assert "does not exist" in finding.text
    assert "is up to date" not in str(diagnosis.notes)


def test_cluster_archive_needs_an_archive() -> None:
    with Cluster(nodes=1) as plain, Admin(plain.bootstrap_servers, timeout_s=WAIT_S) as admin:
        with pytest.raises(ClientError, match="broker 1 has no archive"):
            admin.archive_now()
        with Brokers(Session(plain.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
            assert ArchiveWatch().warning(brokers) is None


def test_changes_show_the_archived_records_that_they_give_up(
    cluster: Cluster, tmp_path: Path
) -> None:
    lost = f"orders-0: the offsets 0 to {fill(cluster) - 1}, which are not on the leader's disk"
    deleting = "topics alter orders --config remote.log.delete.on.disable=true"
    switch_off = f"{deleting} --config {ENABLE}=false"
    assert lost in command(cluster, f"{switch_off} --validate-only")[1]
    with mock.patch("raftlog_cli.terminal.output.piped_answer", return_value=False):
        assert lost in command(cluster, switch_off, status=1)[1]
    assert command(cluster, f"{deleting} --unset {ENABLE}")[1] == ""
    assert len(cluster.records("orders")) == COUNT
    request = "configs set broker default --validate-only archive.claim="
    assert command(cluster, f"{request}new")[1] == command(cluster, f"{request}take")[1] == ""
    (tmp_path / "archive").rename(tmp_path / "lost")
    (tmp_path / "archive").mkdir()
    assert lost in command(cluster, f"{request}new")[1]


def test_the_console_shows_the_tiers_and_the_age_of_the_backup(cluster: Cluster) -> None:
    def text_of(path: str) -> str:
        return " ".join(re.sub("<[^>]*>", " ", browser.get(path).text).split())

    local_start = fill(cluster)
    cluster.create_topic("prices", config={"cleanup.policy": "compact"})
    command(cluster, "cluster archive")
    app = make_app(Session(cluster.bootstrap_servers, timeout_s=WAIT_S))
    with TestClient(app, base_url="http://localhost:8080") as browser:
        eventually(lambda: "Backup up to date" in text_of("/"), "the age of the backup")
        eventually(lambda: "orders tiered" in text_of("/topics"), "the tiered topics")
        assert "prices tiered" not in text_of("/topics")
        summary = text_of("/topics/orders/summary")
        assert f"Only in the archive {local_start} records" in summary
        assert "Only on disk 0 records" in summary
        assert f"0 {COUNT} {COUNT} {local_start} {COUNT}" in text_of("/topics/orders/partitions")
        assert "archive" not in text_of("/topics/prices/summary")


@pytest.mark.long
def test_a_second_restore_does_not_strand_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With real processes, which log only warnings."""

    def local(line: str) -> tuple[str, str]:
        return run_here(*line.split(), "--dir", "new")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOG_LEVEL", "WARNING")
    (archive := tmp_path / "archive").mkdir()
    settings = {"archive.url": str(archive), "archive.interval.ms": 1000}
    with Cluster(nodes=1, settings=settings) as old:
        old.create_topic("orders")
        write(old)
        command(old, "cluster archive")
    port = free_ports(3)[0]
    restore = f"--json restore {archive} --nodes 1 --base-port {port} --yes"
    first_id = json.loads(local(restore)[0])["cluster_id"]
    assert f"the cluster {first_id} was restored" in run_here(*restore.split(), "--dir", "look")[1]
    shutil.rmtree("look")
    up = [*raftlog_command(), "up", "--detach", "--no-console", "--dir", "new"]
    try:
        started = subprocess.run(up, capture_output=True, text=True, check=True).stdout
        assert "warning: new records have no backup" in started
        assert "was taken over by a restore" in json.loads(local("--json status")[0])["warning"]
        at_new = f"-b 127.0.0.1:{port} --timeout 60".split()
        eventually(lambda: "If the restore was a mistake" in local("status")[1], "the advice")
        eventually(
            lambda: (
                not local("status")[1]
                or not run_here(
                    "configs", "set", "broker", "default", "archive.claim=take", "--yes", *at_new
                )
            ),
            "the take",
        )
        run_here("produce", "orders", *at_new, stdin="tea\n")
        run_here("cluster", "archive", *at_new)
        assert restored_ends(archive) == {"orders": COUNT + 1}
    finally:
        _, warning = local("down")
    assert warning == ""


@pytest.mark.parametrize(
    "is_enough", [True, False], ids=["old-topic-is-enough", "needed-records-must-go"]
)
def test_a_full_store_gives_up_what_the_newest_restore_point_needs_only_if_it_must(
    tmp_path: Path, is_enough: bool
) -> None:
    """Without room, each write fails. The store has room when the records of one topic are gone."""

    def has_records(topic: str) -> bool:
        return any(archive.glob(f"{topic}-*/0/*.log"))

    def unless_full(right, store, key, *rest, **named):
        if has_records("old" if is_enough else "purged"):
            raise StoreFull("the archive is full")
        if key.startswith(RESTORE_POINTS):
            was_kept.append(has_records("purged"))
        return right(store, key, *rest, **named)

    (archive := tmp_path / "archive").mkdir()
    settings = {
        "archive.url": str(archive),
        "log.remote.storage.enable": "true",
        "archive.interval.ms": 1000,
    }
    was_kept: list[bool] = []
    with Cluster(nodes=1, settings=settings | QUICK) as cluster:
        for topic in ("old", "purged"):
            cluster.create_topic(topic)
            command(cluster, f"produce {topic}", stdin="tea\n")
        command(cluster, "cluster archive")
        command(cluster, "topics delete-records old --all --yes")
        command(cluster, "cluster archive")
        with (
            around(DirectoryStore, "put", unless_full),
            Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
        ):
            command(cluster, "topics delete-records purged --all --yes")
            eventually(lambda: "is full" in str(admin.diagnose().findings), "a full store")
            with mock.patch(
                "raftlog.clients.admin.archive.ROOM_WAIT_S", WAIT_S if is_enough else 0
            ):
                lines = admin.free_archive()
    assert was_kept[0] is is_enough
    assert "records of old-0" in str(lines)
    assert "records of purged-0" in str(lines)
    assert not has_records("old")
    assert not has_records("purged")
    assert restored_ends(archive) == {"old": 1, "purged": 1}


def test_cluster_archive_shows_what_it_frees(cluster: Cluster, tmp_path: Path) -> None:
    fill(cluster)
    command(cluster, "cluster archive")
    command(cluster, "topics delete-records orders --all --yes")
    deleted = f"the deleted records of orders-0, offsets 0 to {COUNT - 1}"
    assert deleted in command(cluster, "cluster archive --free --dry-run")[0]
    with mock.patch("raftlog_cli.terminal.output.piped_answer", return_value=False):
        assert deleted in command(cluster, "cluster archive --free", status=1)[1]
    assert list(tmp_path.glob("archive/orders-*/0/*.log"))
    assert deleted in command(cluster, "cluster archive --free --yes")[1]
    assert not list(tmp_path.glob("archive/orders-*/0/*.log"))
    assert restored_ends(tmp_path / "archive") == {"orders": COUNT}
    assert "--dry-run needs --free" in command(cluster, "cluster archive --dry-run", status=2)[1]


def test_cluster_archive_frees_nothing_that_is_deleted_after_its_list(tmp_path: Path) -> None:
    def answer_late(*_: object, **__: object) -> None:
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.delete_records("purged", before_offset=1)
            admin.delete_topic("dropped")

    (archive := tmp_path / "archive").mkdir()
    settings = {"archive.url": str(archive), "log.remote.storage.enable": "true"}
    with Cluster(nodes=1, settings=settings | QUICK) as cluster:
        for topic in ("old", "purged", "dropped"):
            cluster.create_topic(topic)
            command(cluster, f"produce {topic}", stdin="tea\n")
        command(cluster, "cluster archive")
        command(cluster, "topics delete-records old --all --yes")
        command(cluster, "cluster archive")
        with mock.patch("raftlog_cli.commands.cluster.archive.confirm", answer_late):
            shown = command(cluster, "cluster archive --free")[1]
    assert "old-0" in shown
    assert "purged" not in shown
    assert "dropped" not in shown
    assert {path.parts[-3].split("-")[0] for path in archive.glob("*/0/*.log")} == {
        "purged",
        "dropped",
    }
