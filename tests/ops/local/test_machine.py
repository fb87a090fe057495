"""A machine with several brokers: its files, its unit, and how its processes are run.

No node is started here.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import StorageError
from raftlog.base.system.service_manager import HAS_SYSTEMD
from raftlog.base.text.shell import shell_command
from raftlog.clients.children.processes import kill_processes
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.datadir.migration import Examined
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.local.files.machine_files import checked_configs, configs_in, start_command
from raftlog.ops.local.files.moved_paths import correct_paths
from raftlog.ops.local.files.node_files import (
    directories_of,
    edit_properties,
    log_directories,
    read_properties,
)
from raftlog.ops.local.nodes import kafka_migration, lost_quorum
from raftlog.ops.local.nodes.joining import _machine_around
from raftlog.ops.local.nodes.new_disk import accept_disk
from raftlog.ops.local.nodes.new_node import PreparedNode, prepare_node
from raftlog.ops.local.security.certificates import issue_node_certificate
from raftlog.ops.local.service.machine_run import (
    RESTART_PAUSE_S,
    Machine,
    MachineNode,
    _without_settings,
    run_machine,
)
from raftlog.ops.local.service.systemd_unit import unit_of
from raftlog.ops.local.up.cluster_files import prepare_cluster
from raftlog.ops.local.up.up import Stop
from raftlog.ops.local.up.up_options import UpOptions
from tests.waiting import eventually

pytestmark = pytest.mark.failover

VOTERS = "1@north:9093,2@south:9093,3@east:9093"
LOOPBACK = "1@127.0.0.1:9093,2@127.0.0.1:9094,3@127.0.0.1:9095"
REPORTS = (
    """print('{"READY": "1"}\\n{"WATCHDOG": "1", "STATUS": "ready"}', flush=True); """
    "import time; time.sleep(600)"
)


@pytest.fixture(autouse=True)
def no_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.node.server.run._is_loopback", lambda host: host == "127.0.0.1")
    monkeypatch.setattr("raftlog.node.server.own_name.look_up", lambda host: [])


def prepare(
    directory: Path, *, voters: str = VOTERS, node_id: int = 2, **overrides: str
) -> PreparedNode:
    named = {name.replace("_", "."): value for name, value in overrides.items()}
    return prepare_node(directory, node_id=node_id, voters=voters, brokers=3, overrides=named)


def nodes_in(directory: Path) -> list[Settings]:
    return [load(overrides=read_properties(config)) for config in configs_in(directory)]


def test_each_broker_has_its_own_id_ports_and_data(tmp_path: Path) -> None:
    prepared = prepare(tmp_path, broker_rack="a")
    nodes = nodes_in(tmp_path)
    assert [
        (node.node_id, node.is_controller, node.endpoints[0].port, node.metrics_listener)
        for node in nodes
    ] == [
        (2, True, 9092, "south:9404"),
        (2001, False, 9094, "south:9405"),
        (2002, False, 9095, "south:9406"),
    ]
    assert {(node.broker_machine, node.broker_rack) for node in nodes} == {("south", "a")}
    assert [
        read_properties(Path(node.data_directory, "meta.properties"))["node.id"] for node in nodes
    ] == ["2", "2001", "2002"]
    assert all("--brokers 3" in command for command in prepared.other_commands.values())
    assert all(
        f"{host}:9406" in prepared.prometheus_config.read_text(encoding="utf-8")
        for host in ("north", "south", "east")
    )


def test_machines_on_loopback_differ_in_names_and_ports(tmp_path: Path) -> None:
    for number in (1, 2, 3):
        prepare(tmp_path / str(number), voters=LOOPBACK, node_id=number)
    nodes = [node for number in (1, 2, 3) for node in nodes_in(tmp_path / str(number))]
    addresses = [
        address
        for node in nodes
        for address in (
            node.metrics_listener,
            *(f"{end.host}:{end.port}" for end in node.endpoints),
        )
    ]
    assert len(set(addresses)) == len(addresses)
    assert len({node.broker_machine for node in nodes}) == 3


def test_each_broker_gets_a_folder_on_each_disk(tmp_path: Path) -> None:
    prepare(
        tmp_path / "m",
        log_dirs=f"{tmp_path / 'a'},{tmp_path / 'b'}",
        metadata_log_dir=str(tmp_path / "c"),
        metrics_listener="",
    )
    for node in nodes_in(tmp_path / "m"):
        assert list(map(Path, (*node.log_dirs, node.metadata_directory))) == [
            tmp_path / disk / f"node-{node.node_id}" for disk in "abc"
        ]
        assert node.metrics_listener is None


def test_the_directory_of_a_machine_can_be_moved(tmp_path: Path) -> None:
    prepare(tmp_path / "old")
    correct_paths(new := (tmp_path / "old").rename(tmp_path / "new"))
    assert all(Path(node.data_directory).is_relative_to(new) for node in nodes_in(new))


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--node-id", "0", "--voters", "0@north:9093"], "--node-id must be from 1 to 999"),
        (["--voters", "1@north:9093,1001@south:9093"], "1001 is one of the --voters"),
        (["--voters", "1@north:9093,2@north:9094"], "at most one controller"),
        (["--set", "advertised.listeners=PLAINTEXT://a:1"], "each broker needs its own value"),
        (["--set", "broker.machine="], "must not be empty"),
        (["--set", "broker.machine=a b"], "at most 255 letters"),
        (["--set", "metrics.listener=north"], "is not HOST:PORT"),
        (["--listener", "north:65535"], "too high"),
        (["--listener", "north:0"], "a port other than 0"),
        (["--listener", "north:²"], "listener"),
        (["--brokers", "1000"], "--brokers must be from 1 to 256"),
    ],
)
def test_wrong_options_write_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: list[str], problem: str
) -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                VOTERS,
                "--brokers",
                "2",
                "--dir",
                str(tmp_path / "m"),
                *options,
            ]
        )
        != 0
    )
    assert problem in capsys.readouterr().err
    assert not (tmp_path / "m").exists()


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"broker.machine": None}, "needs broker.machine=south"),
        ({"process.roles": "controller"}, "at most one controller"),
    ],
)
def test_nodes_that_do_not_fit_are_not_started(
    tmp_path: Path, change: dict[str, str | None], problem: str
) -> None:
    prepare(tmp_path)
    edit_properties(configs_in(tmp_path)[1], change)
    with pytest.raises(InvalidArgument, match=problem):
        checked_configs(tmp_path)


def test_what_is_for_one_node_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prepare(tmp_path, voters=LOOPBACK)
    with pytest.raises(InvalidArgument, match="would apply to all brokers"):
        run_machine(tmp_path, overrides={"node.id": "7"}, log_path=None, stop=Stop())
    assert run(["start", "-c", str(tmp_path), "--health-listener", "127.0.0.1:1"]) == 2
    assert "answers for one node" in capsys.readouterr().err
    for command in ("up", "status", "down"):
        assert run([command, "--dir", str(tmp_path)]) == 2
        assert "has the brokers of one machine" in " ".join(capsys.readouterr().err.split())


def test_the_advice_for_any_broker_of_a_machine_starts_them_all(tmp_path: Path) -> None:
    prepare(home := tmp_path / "m", voters=LOOPBACK)
    assert set(map(start_command, configs_in(home))) == {
        shell_command("raftlog", "start", "-c", home)
    }
    config = home / "server.properties"
    assert lost_quorum._start_command(
        config, lost_quorum._stored_node(config), [home], empty=()
    ) == start_command(config)
    alone = prepare_node(
        tmp_path / "node-1", node_id=1, voters=LOOPBACK, overrides={"broker.machine": "north"}
    ).config
    assert start_command(alone) == shell_command("raftlog", "start", "-c", alone)


@pytest.mark.parametrize(
    "command", [["start", "-c"], *([["service"]] if HAS_SYSTEMD else [])], ids=" ".join
)
def test_one_file_of_a_machine_gets_a_warning(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    command: list[str],
) -> None:
    monkeypatch.setattr("raftlog.node.server.run.main", lambda *_, **__: 0)
    monkeypatch.setattr("raftlog_cli.commands.local.start._start_machine", lambda *_: 0)
    prepare(tmp_path, voters=LOOPBACK)
    for place in (
        tmp_path,
        tmp_path / "server.properties",
        tmp_path / "node-2001" / "server.properties",
    ):
        assert run([*command, str(place)]) == 0
        assert ("the others are left out" in " ".join(capsys.readouterr().err.split())) == (
            place != tmp_path
        )


def test_a_machine_is_not_taken_for_a_node_of_up(tmp_path: Path) -> None:
    config = prepare(tmp_path / "node-2", voters=LOOPBACK).config
    assert lost_quorum._start_command(
        config, lost_quorum._stored_node(config), [tmp_path], empty=(1, 3)
    ) == start_command(config)
    with pytest.raises(InvalidArgument, match="has the brokers of one machine"):
        prepare_cluster(UpOptions(directory=tmp_path), warn=print)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"broker.machine": None}, "needs broker.machine"),
        ({"listeners": "PLAINTEXT://127.0.0.1:9097"}, "both have the address"),
        (None, "is missing"),
    ],
)
def test_the_doctor_finds_what_keeps_a_broker_from_starting(
    tmp_path: Path, change: dict[str, str | None] | None, problem: str
) -> None:
    prepare(tmp_path, voters=LOOPBACK)
    assert not diagnose_directory(tmp_path).findings
    edit_properties(
        tmp_path / "node-2002" / "server.properties", {"listeners": "PLAINTEXT://127.0.0.1:9097"}
    )
    config = tmp_path / "node-2001" / "server.properties"
    edit_properties(config, change) if change else config.unlink()
    assert problem in str(diagnose_directory(tmp_path).findings)


def test_a_new_disk_of_a_machine_is_accepted_by_the_folders_of_its_brokers(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="does not exist: mount the disk"):
        accept_disk(tmp_path / "node-2001")
    assert not list(tmp_path.iterdir()), "nothing is written to a mount point without its disk"
    (tmp_path / "node-2001").mkdir()
    assert accept_disk(tmp_path / "node-2001") == "pending"
    with pytest.raises(InvalidArgument, match=r"disk accept .*node-2001"):
        accept_disk(tmp_path)
    with pytest.raises(StorageError, match="does not exist"):
        accept_disk(tmp_path / "not mounted" / "node-2001")


def test_a_migration_names_the_other_brokers_of_a_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(tmp_path)
    examined = Examined(
        cluster_id="c", node_id=2, directories=(), obstacles=(), notes=(), settings={}, text=""
    )
    monkeypatch.setattr(kafka_migration, "to_kafka", lambda config: examined)
    (note,) = kafka_migration.prepare_for_kafka(tmp_path).examined.notes
    assert all(word in note for word in ("node-2001", "node-2002", "broker.rack"))
    monkeypatch.setattr(kafka_migration, "from_kafka", lambda config: examined)
    (note,) = kafka_migration.prepare_for_raftlog(
        tmp_path, config=tmp_path / "kafka.properties"
    ).examined.notes
    assert all(word in note for word in ("node-2001", "node-2002"))


def test_a_new_certificate_names_the_brokers_that_have_another_one(tmp_path: Path) -> None:
    prepare_node(tmp_path, node_id=2, voters=LOOPBACK, brokers=3, secure=True)
    edit_properties(
        tmp_path / "node-2002" / "server.properties",
        {"ssl.keystore.location": str(tmp_path / "own.pem")},
    )
    warnings: list[str] = []
    issue_node_certificate(tmp_path, warn=warnings.append)
    assert len(warnings) == 1
    assert "node-2002" in warnings[0]


def test_a_node_that_is_added_in_the_directory_belongs_to_the_machine(tmp_path: Path) -> None:
    assert _machine_around(tmp_path / "node-2003", 2003, is_voter=False) == {}
    prepare(tmp_path)
    assert _machine_around(tmp_path / "node-2003", 2003, is_voter=False) == {
        "broker.machine": "south"
    }
    with pytest.raises(InvalidArgument, match="at most one controller"):
        _machine_around(tmp_path / "node-2003", 2003, is_voter=True)
    with pytest.raises(InvalidArgument, match="needs the folder node-7"):
        _machine_around(tmp_path / "node-2003", 7, is_voter=False)


def test_an_added_broker_gets_a_folder_on_each_disk_of_the_machine(tmp_path: Path) -> None:
    prepare(home := tmp_path / "m", log_dirs=f"{tmp_path / 'a'},{tmp_path / 'b'}")
    settings = _machine_around(home / "node-2003", 2003, is_voter=False)
    assert log_directories(settings) == [tmp_path / "a" / "node-2003", tmp_path / "b" / "node-2003"]


@pytest.mark.parametrize("setting", ["log_dirs", "metadata_log_dir"])
def test_the_folders_on_a_disk_are_side_by_side_whatever_its_name(
    tmp_path: Path, setting: str
) -> None:
    prepare(home := tmp_path / "m", **{setting: str(disk := tmp_path / "node-2")})
    nodes = [
        *map(read_properties, configs_in(home)),
        _machine_around(home / "node-2003", 2003, is_voter=False),
    ]
    assert [directories_of(node)[-1] for node in nodes] == [
        disk / f"node-{number}" for number in (2, 2001, 2002, 2003)
    ]


def test_a_log_directory_that_another_node_would_take_for_a_partition_is_refused(
    tmp_path: Path,
) -> None:
    first = prepare_node(
        tmp_path / "one",
        node_id=1,
        voters=VOTERS,
        overrides={"log.dirs": str(disk := tmp_path / "a")},
    )
    with pytest.raises(ClientError, match="is inside the log directory"):
        prepare_node(
            tmp_path / "two",
            node_id=4,
            voters=VOTERS,
            cluster_id=first.cluster_id,
            overrides={"log.dirs": str(disk / "node-4" / "data")},
        )
    assert not (disk / "node-4").exists()


def test_a_machine_whose_first_node_lacks_its_name_is_not_started(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prepare(tmp_path)
    edit_properties(tmp_path / "server.properties", {"broker.machine": None})
    for command in (["start", "-c"], *([["service"]] if HAS_SYSTEMD else [])):
        assert run([*command, str(tmp_path)]) == 2
        assert "needs broker.machine=south" in " ".join(capsys.readouterr().err.split())


def test_a_broker_whose_file_can_not_be_read_does_not_stop_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(tmp_path)
    (file := tmp_path / "node-2001" / "server.properties").unlink()
    file.mkdir()  # Not even root can read this.
    stopped: list[Machine] = []
    monkeypatch.setattr(Machine, "stop", lambda machine, **_: stopped.append(machine) or 0)
    monkeypatch.setattr("raftlog.ops.local.service.machine_run.set_up_logging", lambda *_: None)
    correct_paths(tmp_path)
    (stop := Stop()).request()
    run_machine(tmp_path, overrides={}, log_path=None, stop=stop)
    assert stopped[0].state() == "node 2: starting; node 2002: starting; node 2001: failed"


def test_preparing_a_machine_again_keeps_its_further_brokers(tmp_path: Path) -> None:
    cluster_id = prepare(tmp_path).cluster_id
    further = tmp_path / "node-2001"
    (further / "data").rename(tmp_path / "big")
    edit_properties(further / "server.properties", {"log.dirs": str(tmp_path / "big")})
    (tmp_path / "server.properties").unlink()
    prepare_node(tmp_path, node_id=2, voters=VOTERS, brokers=3, cluster_id=cluster_id)
    assert Path(nodes_in(tmp_path)[1].data_directory) == tmp_path / "big"
    assert not (further / "data").exists()


def test_a_folder_without_settings_is_a_failed_broker(tmp_path: Path) -> None:
    prepare(tmp_path)
    (tmp_path / "node-2002" / "server.properties").unlink()
    assert Machine(_without_settings(tmp_path)).state() == "node 2002: failed"


@pytest.mark.parametrize("brokers", [1, 2], ids="brokers={}".format)
def test_all_machines_on_one_host_name_the_same_addresses(tmp_path: Path, brokers: int) -> None:
    def listeners(node_id: int, listener: str | None) -> dict[int, str]:
        commands = prepare_node(
            tmp_path / str(node_id),
            node_id=node_id,
            voters=LOOPBACK,
            listener=listener,
            brokers=brokers,
        ).other_commands
        return {
            number: command.partition("--listener ")[2].split()[0].strip("'\"")
            for number, command in commands.items()
        }

    first = listeners(1, None)
    assert listeners(2, first[2]) == {1: "127.0.0.1:9092", 3: first[3]}


@pytest.mark.skipif(not HAS_SYSTEMD, reason="a unit needs Linux")
def test_one_unit_runs_all_brokers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMPILED_RAFTLOG", "/srv/100% built")
    prepare(home := tmp_path / "m", log_dirs=str(tmp_path / "disk"))
    lines = dict(
        line.split("=", 1)
        for line in unit_of(home, user="raftlog", insecure=True).splitlines()
        if "=" in line
    )
    assert lines["Environment"] == '"COMPILED_RAFTLOG=/srv/100%% built"'
    assert lines["Description"] == "raftlog machine south"
    assert lines["ExecStart"].replace('"', "").endswith(f"start -c {home} --insecure")
    assert all(f"disk/node-{number}" in lines["RequiresMountsFor"] for number in (2, 2001, 2002))


class Scripted:
    """A machine whose nodes are short programs, with a clock that the test sets."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.machine = Machine([], silence_s_max=60, clock=lambda: self.now_s)

    def start(self, *programs: str) -> list[MachineNode]:
        self.machine.nodes += [
            MachineNode(number, [sys.executable, "-S", "-c", program])
            for number, program in enumerate(programs, 1)
        ]
        return self.machine.nodes

    def wait_for(self, state: str) -> None:
        eventually(lambda: self.machine.tick() or self.machine.state() == state, state)


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    yield (scripted := Scripted())
    kill_processes(node.process for node in scripted.machine.nodes)


def test_only_a_node_that_has_crashed_starts_again(scripted: Scripted) -> None:
    nodes = scripted.start(REPORTS, "raise SystemExit(1)", "raise SystemExit(2)", "pass")
    scripted.wait_for("node 2: restarting; node 3: failed; node 4: stopped")
    assert scripted.machine.has_started
    assert not scripted.machine.is_over
    first = nodes[0].process
    nodes[1].command = nodes[0].command
    scripted.now_s += RESTART_PAUSE_S
    scripted.wait_for("node 3: failed; node 4: stopped")
    assert nodes[0].process is first
    # There, these programs can only be killed.
    assert scripted.machine.stop() == (0 if sys.platform != "win32" else 1)


def test_a_node_that_hangs_is_killed_but_not_one_that_is_starting(scripted: Scripted) -> None:
    scripted.start(REPORTS, "import time; time.sleep(600)")
    scripted.wait_for("node 2: starting")
    eventually(lambda: scripted.machine.nodes[0].reports.watched_s == 0)
    assert not scripted.machine.has_started
    for _ in range(62):  # The first check may only begin to count.
        scripted.now_s += 1
        scripted.machine.tick()
    scripted.wait_for("node 1: restarting; node 2: starting")


def test_a_pause_of_the_watchdog_itself_is_no_silence_of_the_node(scripted: Scripted) -> None:
    (node,) = scripted.start(REPORTS)
    scripted.wait_for("ready")
    eventually(lambda: node.reports.watched_s == 0)
    assert node.process is not None
    for now_s in range(3600, 3661):
        assert not node.reports.end_if_silent(node.process, now_s=now_s, silence_s_max=60)
    assert node.reports.end_if_silent(node.process, now_s=3661, silence_s_max=60)


def test_the_service_fails_for_good_if_no_node_can_run(scripted: Scripted) -> None:
    scripted.start("raise SystemExit(2)", "pass")
    scripted.wait_for("node 1: failed; node 2: stopped")
    assert scripted.machine.is_over
    assert not scripted.machine.has_started
    assert scripted.machine.stop() == 2
