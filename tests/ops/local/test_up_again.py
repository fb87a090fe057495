"""`raftlog up` in a directory that already has a cluster.

It keeps the user's edits, and notices lost nodes. No node is started.
"""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raftlog_cli.commands.local import up as up_module
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.clients.connection.files import keeping_owner
from raftlog.node.quorum.repair.recovery import write_recovered_log
from raftlog.node.quorum.repair.stored_log import StoredLog
from raftlog.node.quorum.voter_set import Address, Member, VoterSet
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.local.files.node_files import config_of, edit_properties, read_properties
from raftlog.ops.local.nodes import lost_quorum
from raftlog.ops.local.up.first_start import FirstStart
from raftlog.ops.local.up.running import locked
from raftlog.ops.local.up.up import OpenCluster

Up = Callable[..., int]


@pytest.fixture
def up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Up:
    """Run the command up to where it would use the ports."""

    def ready(*_: Any, **__: Any) -> bool:
        FirstStart(tmp_path).done()
        return True

    monkeypatch.setattr(up_module, "run_cluster", ready)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr("raftlog.ops.local.up.cluster_files.check_port", lambda *_: None)
    return lambda *options: run(["up", "--no-console", "--dir", str(tmp_path), *options])


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ("process.roles=controller\nlisteners=CONTROLLER://127.0.0.1:7005", "node 3 is no broker"),
        (
            (
                "listeners=INTERNAL://127.0.0.1:7002,CONTROLLER://127.0.0.1:7005\n"
                "listener.security.protocol.map=INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT\n"
                "inter.broker.listener.name=INTERNAL"
            ),
            "broker 3 has the listeners INTERNAL, but broker 1 has PLAINTEXT",
        ),
    ],
    ids=["role", "listener"],
)
def test_a_broker_that_would_never_be_ready_is_named_at_once(
    tmp_path: Path, up: Up, capsys: pytest.CaptureFixture[str], lines: str, cause: str
) -> None:
    assert up("--base-port", "7000") == 0
    config = config_of(tmp_path, 3)
    text = config.read_text()
    edit_properties(config, dict(line.split("=") for line in lines.splitlines()))
    assert up() != 0
    assert cause in capsys.readouterr().err
    (finding,) = (each for each in diagnose_directory(tmp_path) if each.check == "files")
    assert cause in finding.text
    config.write_text(text)
    assert up() == 0


def test_secure_wins_over_insecure(tmp_path: Path, up: Up) -> None:
    place = ["--nodes", "1", "--base-port", "7000", "--host", "0.0.0.0", "--advertise", "localhost"]
    assert up(*place, "--secure", "--insecure") == 0
    text = config_of(tmp_path, 1).read_text()
    assert "SASL_SSL" in text
    assert "allow.insecure.listeners" not in text


def test_what_a_person_wrote_stays(tmp_path: Path, up: Up) -> None:
    first = [
        "--nodes",
        "1",
        "--base-port",
        "7000",
        "--secure",
        "--host",
        "0.0.0.0",
        "--advertise",
        "localhost",
    ]
    assert up(*first) == 0
    config = config_of(tmp_path, 1)
    security = tmp_path / "security"
    edit(config, "node-1/data\n", f"node-1/data,{tmp_path}/disk2\n# The new disk.\n")
    edit(config, "\nlisteners=", "\nlisteners = SECOND://127.0.0.1:7005,")
    edit(config, "super.users=", "min.insync.replicas=1\nsuper.users=User:anna;")
    config.chmod(0o640)
    edit(security / "app.conf", "sasl.username", "linger.ms=5\nsasl.username")
    edit(security / "admin.properties", "localhost:7000", "proxy:1")
    edit(security / "prometheus.yml", '"localhost:7002"', '"other:1", "localhost:7002"')
    edit(security / "alerts.yml", "for: 1m", "for: 9m")
    before = contents(tmp_path)
    assert up("--set", "num.partitions=3") == 0
    noted = tmp_path / "up.json"  # It has the names in --set.
    assert contents(tmp_path) | {noted: before[noted]} == before
    for options in (first, []):
        assert up(*options) == 0
        assert contents(tmp_path) == before

    assert up("--nodes", "2") == 0
    assert config.read_bytes() == before[config]
    added = read_properties(config_of(tmp_path, 2))
    assert added["listeners"] == "SASL_SSL://0.0.0.0:7003,SECOND://127.0.0.1:7004"
    assert added["super.users"].startswith("User:anna")
    grown = contents(tmp_path)
    assert up("--base-port", "7000") == 0
    assert contents(tmp_path) == grown

    assert up("--base-port", "7003") == 2, "one of its ports is that of a further listener"
    assert contents(tmp_path) == grown, "one of its ports is that of a further listener"
    assert up("--base-port", "8000") == 0
    moved = (
        grown[config]
        .decode()
        .replace(":700", ":800")
        .replace(":8005", ":7005")
        .replace("listeners = ", "listeners=")
    )
    assert config.read_text() == moved
    assert config.stat().st_mode & 0o777 == 0o640
    native = read_properties(security / "app.conf")
    assert (native["bootstrap.servers"], native["linger.ms"]) == (
        "localhost:8000,localhost:8003",
        "5",
    )
    assert (
        '["other:1", "localhost:8002", "localhost:8006"]'
        in (security / "prometheus.yml").read_text()
    )
    assert all(
        path.read_bytes() == before[path]
        for path in (security / "admin.properties", security / "alerts.yml")
    )


@pytest.mark.parametrize("is_noted", [True, False], ids="is_noted={}".format)
def test_a_port_and_a_directory_that_were_changed_stay(
    tmp_path: Path, up: Up, *, is_noted: bool
) -> None:
    assert up("--nodes", "1", "--base-port", "7000") == 0
    config = config_of(tmp_path, 1)
    (config.parent / "data").rename(tmp_path / "disk")
    edit(config, "node-1/data", "disk")
    edit(config, ":7000", ":7777")
    if not is_noted:
        (tmp_path / "up.json").unlink()
    before = config.read_text()
    assert up("--base-port", "7000") == 0
    assert config.read_text() == before
    assert not (config.parent / "data").exists()
    config.write_text(f"{before}log.flush.interval.messages=500\n")
    assert up("--durable") == 2
    assert read_properties(config)["log.flush.interval.messages"] == "500"


@pytest.mark.parametrize(
    "lost",
    ["node-1", "node-3", "node-2/data", "node-2/data/meta.properties", "node-3/server.properties"],
)
@pytest.mark.parametrize("is_noted", [True, False], ids="is_noted={}".format)
def test_a_vanished_node_is_prepared_only_on_request(
    tmp_path: Path, up: Up, capsys: pytest.CaptureFixture[str], lost: str, *, is_noted: bool
) -> None:
    first = ["--nodes", "3", "--base-port", "7000"]
    number = int(lost[5])
    assert up(*first) == 0
    settings = read_properties(config_of(tmp_path, number))
    shutil.rmtree(tmp_path / lost) if (tmp_path / lost).is_dir() else (tmp_path / lost).unlink()
    if not is_noted:
        (tmp_path / "up.json").unlink()
    before = contents(tmp_path)
    for options in (first, [], ["--nodes", "4"]):
        assert up(*options) == 1
        assert f"`raftlog up --dir {tmp_path} --replace {number}`" in capsys.readouterr().err
        assert contents(tmp_path) == before
    assert up("--replace", "9") == 2
    assert up("--replace", str(number)) == 0
    assert read_properties(config_of(tmp_path, number)) == settings
    assert (
        len(
            {
                read_properties(path)["cluster.id"]
                for path in tmp_path.glob("node-*/data/meta.properties")
            }
        )
        == 1
    )
    assert up(*first) == 0


@pytest.mark.parametrize(
    ("lost", "advice"),
    [("node-*", "delete"), ("node-*/data", "delete"), ("node-[12]/data", "docs lost-quorum")],
)
def test_a_cluster_without_a_majority_is_not_begun_again(
    tmp_path: Path, up: Up, capsys: pytest.CaptureFixture[str], lost: str, advice: str
) -> None:
    assert up("--base-port", "7000") == 0
    for path in list(tmp_path.glob(lost)):
        shutil.rmtree(path)
    before = contents(tmp_path)
    assert up("--replace", "1", "--replace", "2") == 1
    assert advice in capsys.readouterr().err
    assert contents(tmp_path) == before


def test_the_ports_of_the_console_and_the_registry_stay(
    tmp_path: Path,
    up: Up,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = []

    def ready(cluster: OpenCluster, *_: Any, **__: Any) -> bool:
        FirstStart(tmp_path).done()
        started.append(cluster.files)
        return True

    def ports(*options: str) -> tuple[int | None, int | None]:
        assert up(*options) == 0
        return started[-1].console_port, started[-1].registry_port

    monkeypatch.setattr(up_module, "run_cluster", ready)
    both = ("--console", "--registry")
    assert ports(*both, "--nodes", "1") == (8080, 8081)
    assert ports(*both, "--console-port", "7100", "--registry-port", "7101") == (7100, 7101)
    assert ports("--base-port", "7000") == (None, None)
    assert ports(*both) == (7100, 7101)
    assert ports(*both, "--console-port", "8080") == (8080, 7101)


def test_an_accepted_disk_needs_no_further_step(tmp_path: Path, up: Up) -> None:
    assert up("--base-port", "7000") == 0
    meta = tmp_path / "node-2" / "data" / "meta.properties"
    meta.rename(meta.with_name("raftlog-accept"))
    assert up() == 0
    assert read_properties(meta)["node.id"] == "2"


def recover_on(node: int, directory: Path, former: dict[int, int]) -> None:
    """Write the metadata log of a recovery. `former` has the ports of the voters before it."""
    members = {
        number: Member(
            number, uuid.UUID(int=200 + number), (Address("CONTROLLER", "127.0.0.1", port),)
        )
        for number, port in former.items()
    }
    log = directory / f"node-{node}" / "data" / "__cluster_metadata-0"
    log.mkdir()
    write_recovered_log(
        OsFiles(),
        str(log),
        StoredLog(),
        own=members[node],
        former=VoterSet(tuple(members.values())),
        lost=(),
        now_ms=0,
    )


def test_the_voters_are_those_of_the_metadata_log(
    tmp_path: Path, up: Up, capsys: pytest.CaptureFixture[str]
) -> None:
    assert up("--base-port", "7000") == 0
    assert up("--nodes", "4") == 0
    recover_on(3, tmp_path, {1: 7003, 2: 7004, 3: 7005, 4: 7100})
    for lost in ("node-1/data", "node-2/data", "node-4"):
        shutil.rmtree(tmp_path / lost)
    assert up() == 1
    assert "--replace 1 --replace 2 --replace 4`" in capsys.readouterr().err
    assert up("--replace", "1", "--replace", "2", "--replace", "4") == 0
    added = load(config_of(tmp_path, 4).read_text())
    assert added.is_controller
    assert added.controller_endpoint.port == 7100
    shutil.rmtree(tmp_path / "node-1" / "data")
    assert up("--replace", "1") == 0


@pytest.mark.parametrize("client_port", [7001, 6500], ids=["default-port", "edited-port"])
def test_replaced_nodes_keep_their_ports(tmp_path: Path, up: Up, client_port: int) -> None:
    assert up("--base-port", "7000") == 0
    edit(config_of(tmp_path, 2), ":7001", f":{client_port}")
    assert up() == 0
    before = [read_properties(config_of(tmp_path, number)) for number in (1, 2)]
    recover_on(3, tmp_path, {1: 7003, 2: 7004, 3: 7005})
    for lost in ("node-1", "node-2"):
        shutil.rmtree(tmp_path / lost)
    assert up("--replace", "1", "--replace", "2") == 0
    assert [read_properties(config_of(tmp_path, number)) for number in (1, 2)] == before


def test_a_replaced_node_does_not_take_back_a_port_of_another(tmp_path: Path, up: Up) -> None:
    assert up("--base-port", "7000") == 0
    shutil.rmtree(tmp_path / "node-1")
    edit(config_of(tmp_path, 2), ":7001", ":7000")
    assert up("--replace", "1") == 0
    assert "PLAINTEXT://127.0.0.1:7001" in read_properties(config_of(tmp_path, 1))["listeners"]


def test_a_recovery_of_one_node_advises_replacing_the_lost_ones(tmp_path: Path, up: Up) -> None:
    assert up("--base-port", "7000") == 0
    shutil.rmtree(tmp_path / "node-1")
    config = config_of(tmp_path, 3)
    node = lost_quorum._stored_node(config)
    command = lost_quorum._start_command(config, node, [config.parent], empty=(1, 2))
    assert command == f"raftlog up --dir {tmp_path} --replace 1"


def test_a_running_cluster_gets_the_advice_to_stop_it(
    tmp_path: Path, up: Up, capsys: pytest.CaptureFixture[str]
) -> None:
    with locked(tmp_path):
        assert up("--nodes", "4") == 1
    assert f"`raftlog down --dir {tmp_path}`" in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_what_root_writes_belongs_to_the_owner_of_the_directory(tmp_path: Path, up: Up) -> None:
    assert up("--nodes", "1", "--base-port", "7000") == 0
    data = tmp_path / "node-1" / "data"
    os.chown(data, 12345, 12345)
    with keeping_owner([data / "__cluster_metadata-0", data / ".lock"]):
        recover_on(1, tmp_path, {1: 7001})
        (data / ".lock").symlink_to(tmp_path / "up.json")
    assert {path.stat().st_uid for path in (data / "__cluster_metadata-0").rglob("*")} == {12345}
    assert (tmp_path / "up.json").stat().st_uid == 0


def test_root_is_told_to_give_its_files_to_the_owner_of_the_directory(
    up: Up, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raftlog.ops.local.up.up.owner_name", lambda _: "anna")
    for is_root in (False, True):
        monkeypatch.setattr("raftlog.ops.local.up.up.is_root", lambda is_root=is_root: is_root)
        assert up("--nodes", "1") == 0
        assert ("`chown -R anna: " in capsys.readouterr().err) == is_root
