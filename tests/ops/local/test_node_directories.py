"""Directories of clusters and nodes: moved, copied, or left by a first start that failed."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftlog_cli.main import run
from raftlog_cli.terminal.output import print_warning

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.moved_paths import correct_paths, correct_paths_of_node
from raftlog.ops.local.files.node_files import (
    cluster_settings,
    config_of,
    edit_properties,
    prepared_nodes,
    read_properties,
)
from raftlog.ops.local.monitoring.prometheus import TARGETS
from raftlog.ops.local.up.added_nodes import add_nodes
from raftlog.ops.local.up.base_port import ports_of
from raftlog.ops.local.up.cluster_files import prepare
from raftlog.ops.local.up.running import locked
from raftlog.ops.local.up.up_options import Place
from tests.in_process import run_here


@pytest.fixture
def port_in_use() -> Iterator[int]:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        yield taken.getsockname()[1]


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def make_cluster(directory: Path) -> None:
    """Write the files of a protected cluster of one node, as c3a7cdd writes them."""
    node = directory / "node-1"
    security = directory / "security"
    write(
        node / "server.properties",
        f"# Created by `raftlog up` in {directory}.\n"
        f"node.id=1\nlog.dirs={node}/data\nmetadata.log.dir={directory}-2/metadata\n"
        f"ssl.keystore.location={node}/node.pem\nssl.truststore.location={security}/ca.pem\n",
    )
    write(
        node / "data" / "meta.properties",
        "version=1\nnode.id=1\ncluster.id=AAAAAAAAAAAAAAAAAAAAAA\n",
    )
    write(node / "node.pem", "key")
    write(security / "ca.pem", "authority")
    write(
        security / "admin.properties",
        f"ssl.truststore.type=PEM\nssl.truststore.location={security}/ca.pem\n",
    )
    write(security / "admin.conf", f"ssl.ca.location={security}/ca.pem\n")
    config = security / "prometheus.yml"
    write(
        config,
        (
            "# The metrics of the cluster and its alerts, for Prometheus: "
            f"prometheus --config.file={config}\nglobal: {{}}\n"
        ),
    )


def check_paths(directory: Path, original: Path) -> None:
    node = directory / "node-1"
    authority = f"{directory}/security/ca.pem"
    settings = read_properties(node / "server.properties")
    assert settings["log.dirs"] == f"{node}/data"
    assert settings["ssl.keystore.location"] == f"{node}/node.pem"
    assert settings["ssl.truststore.location"] == authority
    assert settings["metadata.log.dir"] == f"{original}-2/metadata", (
        "a path outside of the directory stays"
    )
    assert (
        read_properties(directory / "security" / "admin.properties")["ssl.truststore.location"]
        == authority
    )
    assert read_properties(directory / "security" / "admin.conf")["ssl.ca.location"] == authority


@pytest.mark.parametrize("is_kept", [True, False], ids="is_kept={}".format)
@pytest.mark.parametrize("is_node_started", [True, False], ids="is_node_started={}".format)
def test_a_cloned_or_moved_cluster_uses_its_own_files(
    tmp_path: Path, *, is_kept: bool, is_node_started: bool
) -> None:
    original = tmp_path / "first"
    copy = tmp_path / "first copy"
    make_cluster(original)
    shutil.copytree(original, copy) if is_kept else original.rename(copy)
    if is_kept:
        # They must not share it.
        edit_properties(original / "node-1" / "server.properties", {"metadata.log.dir": None})
    before = {path: path.read_text() for path in original.rglob("*") if path.is_file()}
    if is_node_started:
        correct_paths_of_node(copy / "node-1" / "server.properties")
    else:
        correct_paths(copy)
    check_paths(copy, original)
    if is_kept:
        assert {path: path.read_text() for path in original.rglob("*") if path.is_file()} == before
    after = {path: path.stat().st_mtime_ns for path in copy.rglob("*") if path.is_file()}
    correct_paths(copy)
    assert {path: path.stat().st_mtime_ns for path in copy.rglob("*") if path.is_file()} == after, (
        "nothing is left to correct"
    )


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16"])
def test_settings_in_another_encoding_are_corrected_too(tmp_path: Path, encoding: str) -> None:
    original = tmp_path / "first"
    copy = tmp_path / "second"
    make_cluster(original)
    config = original / "node-1" / "server.properties"
    config.write_text(f"# Büro\n{config.read_text()}", encoding=encoding)
    original.rename(copy)
    correct_paths(copy)
    check_paths(copy, original)


def test_a_clone_that_an_earlier_version_started_with_the_data_of_the_original(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    original = tmp_path / "first"
    copy = tmp_path / "second"
    make_cluster(original)
    shutil.copytree(original, copy)
    for name in ("prometheus.yml", "admin.properties", "admin.conf"):  # Written by each start.
        path = copy / "security" / name
        path.write_text(path.read_text().replace(str(original), str(copy)))
    correct_paths(copy, warn=print_warning)
    assert (
        read_properties(copy / "node-1" / "server.properties")["log.dirs"] == f"{copy}/node-1/data"
    )
    assert f"{copy}/node-1 was copied from {original}/node-1" in capsys.readouterr().err
    shutil.rmtree(original)
    correct_paths(copy, warn=print_warning)
    check_paths(copy, original)


def test_data_that_was_put_on_another_disk_stays_there(tmp_path: Path) -> None:
    cluster = tmp_path / "cluster"
    make_cluster(cluster)
    config = cluster / "node-1" / "server.properties"
    text = config.read_text().replace(f"log.dirs={cluster}", "log.dirs=/no/such/disk")
    config.write_text(text)
    correct_paths(cluster)
    assert config.read_text() == text


def test_a_first_start_that_failed_does_not_block_the_next(
    tmp_path: Path, port_in_use: int, capsys: pytest.CaptureFixture[str]
) -> None:
    for options in (
        ["--nodes", "3"],
        ["--nodes", "1", "--secure"],
        ["--nodes", "2", "--host", "localhost"],
    ):
        assert run(["up", "--dir", str(tmp_path), "--base-port", str(port_in_use), *options]) == 1
        assert "can't listen on" in capsys.readouterr().err
        assert prepared_nodes(tmp_path) == list(range(1, int(options[1]) + 1))
        assert (tmp_path / "security").exists() == ("--secure" in options)


def test_a_first_start_that_failed_keeps_what_is_worth_something(
    tmp_path: Path, port_in_use: int, capsys: pytest.CaptureFixture[str]
) -> None:
    first = ["up", "--dir", str(tmp_path), "--base-port", str(port_in_use), "--nodes", "2"]
    assert run(first) == 1
    (tmp_path / "node-1" / "data" / "orders-0").mkdir()
    assert run([*first[:-1], "1"]) == 2
    assert "has 2 nodes, not 1" in capsys.readouterr().err
    with locked(tmp_path):
        assert (tmp_path / "node-1" / "data" / "orders-0").exists()


def test_more_nodes_are_brokers_with_ports_of_their_own(tmp_path: Path) -> None:
    place = Place("0.0.0.0", "kafka.example.com")
    prepare(tmp_path, [1], 7000, place, None)
    assert add_nodes(tmp_path, [1], 2, None) == [1, 2, 3]
    prepare(tmp_path, [1, 2, 3], None, place, None)
    settings = {
        number: read_properties(tmp_path / f"node-{number}" / "server.properties")
        for number in prepared_nodes(tmp_path)
    }
    assert {found["controller.quorum.voters"] for found in settings.values()} == {
        "1@127.0.0.1:7001"
    }
    assert settings[3]["process.roles"] == "broker"
    assert settings[3]["log.dirs"] == f"{tmp_path}/node-3/data"
    assert settings[3]["advertised.listeners"] == "PLAINTEXT://kafka.example.com:7005"
    ports = [port for found in settings.values() for port in ports_of(found)]
    assert sorted(ports) == ["7000", "7001", "7002", "7003", "7004", "7005", "7006"]
    prepare(tmp_path, [1, 2, 3], 8000, place, None)
    moved = [
        read_properties(tmp_path / f"node-{number}" / "server.properties") for number in (1, 2, 3)
    ]
    assert {found["controller.quorum.voters"] for found in moved} == {"1@127.0.0.1:8001"}
    assert [found["process.roles"] for found in moved] == ["broker,controller", "broker", "broker"]


def test_the_factors_that_an_earlier_release_wrote_grow_with_the_cluster(tmp_path: Path) -> None:
    prepare(tmp_path, [1], 7000, Place("127.0.0.1", "127.0.0.1"), None)
    edit_properties(config_of(tmp_path, 1), cluster_settings(1))
    for number in add_nodes(tmp_path, [1], 2, None):
        assert cluster_settings(3).items() <= read_properties(config_of(tmp_path, number)).items()


@pytest.mark.parametrize("shared", ["log.dirs", "metadata.log.dir", "link"])
def test_a_clone_does_not_use_a_disk_of_the_original(tmp_path: Path, shared: str) -> None:
    original = tmp_path / "first"
    copy = tmp_path / "second"
    disk = tmp_path / "disk"
    make_cluster(original)
    data = original / "node-1" / "data"
    changes = {
        "log.dirs": {"log.dirs": f"{data},{disk}"},
        "metadata.log.dir": {"metadata.log.dir": str(disk)},
        "link": {},
    }[shared]
    edit_properties(data.with_name("server.properties"), {"metadata.log.dir": None, **changes})
    if shared == "link":
        data.symlink_to(data.rename(disk))
    shutil.copytree(original, copy, symlinks=True)
    for _ in range(2):
        with pytest.raises(
            ClientError, match=f"is a copy of {original}, and both have the log directory {disk}:"
        ):
            correct_paths(copy)
    shutil.rmtree(original)
    correct_paths(copy)
    assert read_properties(copy / "node-1" / "server.properties")["log.dirs"].startswith(
        f"{copy}/node-1/data"
    )


def test_the_commands_for_other_nodes_have_the_shared_settings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = (
        "log.flush.interval.messages=1",
        f"log.dirs={tmp_path}/disk",
        "delegation.token.secret.key=hidden",
    )
    options = [word for setting in settings for word in ("--set", setting)]
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:7001,2@127.0.0.1:7002",
                "--dir",
                str(tmp_path / "m1"),
                *options,
            ]
        )
        == 0
    )
    printed = capsys.readouterr().out
    assert f"--set {settings[0]}" in printed
    assert "hidden" not in printed
    assert "with --set: delegation.token.secret.key, log.dirs" in printed
    own, other = (
        line
        for line in (tmp_path / "m1" / "server.properties").read_text().splitlines()
        if line.startswith("# raftlog")
    )
    assert [[setting in line for setting in settings] for line in (own, other)] == [
        [True, True, False],
        [True, False, False],
    ]


@pytest.mark.parametrize("port", [9404, 19404], ids=["usual port", "own port"])
def test_prometheus_gets_no_target_that_is_only_a_guess(tmp_path: Path, port: int) -> None:
    voters = ",".join(f"{node}@127.0.0.{node}:19093" for node in (1, 2, 3))
    output, _ = run_here(
        *("quorum", "init", "--node-id=1", f"--voters={voters}", f"--dir={tmp_path}"),
        f"--set=metrics.listener=127.0.0.1:{port}",
    )
    targets = json.loads(TARGETS.search((tmp_path / "prometheus.yml").read_text())[1])
    nodes = (1, 2, 3) if port == 9404 else (1,)
    assert targets == [f"127.0.0.{node}:{port}" for node in nodes]
    assert ("has only this node as a target" in output) == (port != 9404)
