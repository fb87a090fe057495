"""Errors, exit statuses, and the commands that write files."""

from __future__ import annotations

import json
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from raftlog_cli.commands.local.up_view import View, export_of
from raftlog_cli.main import COMMANDS, TASKS, needed_commands, run

from raftlog.ops.local.files.node_files import client_address, read_properties
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.cluster_files import prepare, set_durable
from raftlog.ops.local.up.first_start import FirstStart
from raftlog.ops.local.up.up_options import UpOptions, place_of
from raftlog.ops.local.up.up_watch import ClusterView


@pytest.fixture
def closed_port() -> int:
    """A port without a listener."""
    return free_ports(1)[0]


def one_line(text: str) -> str:
    assert text.startswith("raftlog: "), text
    assert text.count("\n") == 1, text
    return text


def test_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == 0
    assert re.fullmatch(r"raftlog \d+\.\d+\.\d+ \(commit \w+\)\n", capsys.readouterr().out)


def test_help_has_examples_and_no_names_of_python_types(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments in (
        ["consume"],
        ["produce"],
        ["up"],
        ["topics", "create"],
        ["configs", "set"],
        ["groups", "reset-offsets"],
    ):
        assert run([*arguments, "--help"]) == 0
        shown = capsys.readouterr().out
        assert not re.search(r"<\w", shown), shown
        assert arguments != ["consume"] or "raftlog consume orders --follow" in shown


@pytest.mark.parametrize(
    "arguments",
    [
        ["bogus"],
        ["topics", "create"],
        ["topics", "create", "t", "--partitions", "x"],
        ["topics", "create", "t", "--config", "novalue"],
        ["topics", "create", "t", "-p", "1", "--replica-assignment", "1:2"],
        ["topics", "create", "t", "--replica-assignment", "1:x"],
        ["topics", "list", "-b", "nowhere:x"],
        ["topics", "list", "-b", ""],
        ["produce", "t", "--acks", "2"],
        ["produce", "t", "--compression", "rar"],
        ["produce", "t", "-k", "a", "-K", ":"],
        ["consume", "t", "--from-beginning", "--offset", "3"],
        ["consume", "t", "--group", "g", "--offset", "3"],
        ["consume", "t", "--format", "%x"],
        ["consume", "t", "--json", "--format", "%v"],
        ["consume", "t", "--from", "tomorrow"],
        ["consume", "t", "--from", "-1h", "--tail", "3"],
        ["consume", "t", "--until", "now", "--follow"],
        ["consume", "t", "--grep", "("],
        ["produce", "t", "--csv", "--key-separator", ","],
        ["produce", "t", "--transaction-size", "3"],
        ["produce", "t", "--transactional-id", "x", "--acks", "1"],
        ["consume", "t", "--isolation", "serializable"],
        ["transactions", "abort"],
        ["transactions", "abort", "x", "--topic", "t:0", "--start-offset", "1"],
        ["transactions", "abort", "--topic", "t", "--start-offset", "1"],
        ["transactions", "list", "--state", "sleeping"],
        ["topics", "alter", "t"],
        ["topics", "alter", "t", "-c", "a=1", "-u", "a"],
        ["topics", "add-partitions", "t"],
        ["topics", "delete-records", "t"],
        ["topics", "delete-records", "t", "--all", "--offset", "1"],
        ["topics", "delete-records", "--all"],
        ["topics", "delete-records", "t", "--offset", "x"],
        ["topics", "delete-records", "t", "--before", "soon"],
        ["topics", "elect-leaders"],
        ["topics", "elect-leaders", "t", "--all"],
        ["topics", "reassign", "t", "--execute"],
        ["topics", "reassign", "--to-brokers", "1,2"],
        ["topics", "reassign", "t", "--to-brokers", "x"],
        ["topics", "reassign", "t", "--to-brokers", "1", "--plan", "f"],
        ["topics", "reassign", "t", "--to-brokers", "1", "--execute", "--verify"],
        ["topics", "reassign", "t", "--to-brokers", "1", "--cancel"],
        ["topics", "reassign", "t", "--to-brokers", "1", "--throttle", "1"],
        ["offsets", "--at", "noon"],
        ["offsets", "t:x"],
        ["groups", "list", "--state", "asleep"],
        ["groups", "reset-offsets", "g"],
        ["groups", "reset-offsets", "g", "--to-earliest", "--to-latest"],
        ["groups", "reset-offsets", "g", "--by-duration", "5"],
        ["groups", "delete-offsets", "g"],
        ["groups", "remove-members", "g"],
        ["groups", "remove-members", "g", "--all", "--member", "m"],
        ["configs", "get", "user", "u"],
        ["configs", "set", "topic", "t", "novalue"],
        ["configs", "set", "broker", "one", "a=1"],
        ["configs", "list", "user"],
        ["acls", "allow", "alice", "read"],
        ["acls", "allow", "alice", "swim", "--topic", "t"],
        ["acls", "remove"],
        ["quotas", "set", "producer_byte_rate=1"],
        ["quotas", "set", "producer_byte_rate=fast", "--user", "u"],
        ["quotas", "list", "--user", "u", "--ip", "1.2.3.4"],
        ["cluster", "unregister", "one"],
        ["start", "-c", "x.properties", "--set", "novalue"],
        ["up", "--nodes", "0"],
        ["up", "--durable", "--set", "log.flush.interval.messages=9"],
        ["up", "--set", "log.dir=x"],
        ["start", "-c", "x.properties", "--insecure", "--set", "allow.insecure.listeners=false"],
        ["topics", "reassign", "t", "-r", "1", "--save-current", "x.json"],
        ["certificates", "issue", "-c", "x.properties", "--host", "west:9092"],
        *(
            [
                "quorum",
                "init",
                "--dir",
                "x",
                "--node-id",
                "2",
                "--voters",
                "1@north:1,2@south:1,3@east:1",
                *options,
            ]
            for options in (
                ["--listener", "east:2"],
                ["--listener", "south:1"],
                ["--set", "node.id=3"],
                ["--controller", "south:2"],
            )
        ),
        ["quorum", "init", "--node-id", "1"],
    ],
    ids=" ".join,
)
def test_wrong_usage_gives_one_line_and_exit_status_2(
    arguments: list[str],
    capsys: pytest.CaptureFixture[str],
    closed_port: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", f"127.0.0.1:{closed_port}")
    assert run(["--timeout", "0", *arguments]) == 2
    one_line(capsys.readouterr().err)


@pytest.mark.parametrize(
    "arguments",
    [
        ["topics", "list"],
        ["topics", "describe", "t"],
        ["topics", "delete", "t"],
        ["topics", "create", "t"],
        ["consume", "t"],
        ["groups", "list"],
        ["groups", "describe", "g"],
        ["cluster", "describe"],
        ["cluster", "brokers"],
        ["cluster", "features"],
        ["cluster", "log-dirs"],
        ["cluster", "unregister", "1"],
        ["configs", "get", "topic", "t"],
        ["configs", "set", "topic", "t", "a=1"],
        ["configs", "list"],
        ["acls", "list"],
        ["quotas", "set", "producer_byte_rate=1", "--user", "u"],
        ["groups", "delete-offsets", "g", "-t", "t"],
        ["groups", "remove-members", "g", "--all"],
        ["groups", "reset-offsets", "g", "--to-latest"],
        ["offsets"],
        ["quorum", "status"],
        ["topics", "add-partitions", "t", "--to", "2"],
        ["topics", "alter", "t", "-c", "a=1"],
        ["topics", "delete-records", "t", "--all"],
        ["topics", "elect-leaders", "t"],
        ["topics", "reassign"],
    ],
    ids=" ".join,
)
def test_the_error_for_an_unreachable_cluster(
    arguments: list[str], capsys: pytest.CaptureFixture[str], closed_port: int
) -> None:
    servers = f"127.0.0.1:{closed_port},localhost:{closed_port}"
    assert run([*arguments, "-b", servers, "--timeout", "0.2"]) == 3
    line = one_line(capsys.readouterr().err)
    assert (
        f"tried 127.0.0.1:{closed_port} (connection refused), "
        f"localhost:{closed_port} (connection refused)"
    ) in line
    assert "after 0." in line


def test_options_after_the_command_take_precedence(
    capsys: pytest.CaptureFixture[str], closed_port: int
) -> None:
    assert run(["-b", f"127.0.0.1:{closed_port}", "--timeout", "0.1", "topics", "list"]) == 3
    assert f"127.0.0.1:{closed_port}" in capsys.readouterr().err
    assert (
        run(
            [
                "-b",
                f"localhost:{closed_port}",
                "topics",
                "list",
                "-b",
                f"127.0.0.1:{closed_port}",
                "--timeout",
                "0.1",
            ]
        )
        == 3
    )
    assert f"tried 127.0.0.1:{closed_port}" in capsys.readouterr().err


def test_help_has_exit_status_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["consume", "--help"]) == 0
    assert "--from-beginning" in capsys.readouterr().out


def test_quorum_init_writes_the_files_of_a_node(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    voters = "1@127.0.0.1:9095,2@127.0.0.1:9096"
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                voters,
                "--dir",
                str(tmp_path / "1"),
                "--json",
            ]
        )
        == 0
    )
    first = json.loads(capsys.readouterr().out)
    assert (
        read_properties(tmp_path / "1" / "server.properties")["listeners"]
        == "PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9095"
    )
    assert (
        run(["quorum", "init", "--voters", voters, "--node-id", "3", "--dir", str(tmp_path / "3")])
        == 2
    )
    assert "add its --cluster-id" in one_line(capsys.readouterr().err)
    again = [
        "quorum",
        "init",
        "--voters",
        voters,
        "--cluster-id",
        first["cluster_id"],
        "--listener",
        "127.0.0.1:9192",
        "--set",
        "num.partitions=7",
    ]
    assert run([*again, "--node-id", "3", "--dir", str(tmp_path / "3")]) == 0
    assert f"raftlog start -c {tmp_path / '3' / 'server.properties'}" in capsys.readouterr().out
    third = read_properties(tmp_path / "3" / "server.properties")
    assert (third["process.roles"], third["listeners"], third["num.partitions"]) == (
        "broker",
        "PLAINTEXT://127.0.0.1:9192",
        "7",
    )
    meta = read_properties(tmp_path / "3" / "data" / "meta.properties")
    assert (meta["version"], meta["cluster.id"], meta["node.id"]) == ("1", first["cluster_id"], "3")


def test_quorum_init_takes_a_rack(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    voters = "1@127.0.0.1:9095,2@127.0.0.1:9096"
    init = ["quorum", "init", "--voters", voters, "--node-id", "1", "--dir", str(tmp_path)]
    assert run([*init, "--rack", "a", "--set", "broker.rack=b"]) == 2
    assert "give it with --rack only" in one_line(capsys.readouterr().err)
    assert run([*init, "--rack", "a"]) == 0
    assert read_properties(tmp_path / "server.properties")["broker.rack"] == "a"
    printed = capsys.readouterr().out
    assert "add to each its own --rack" in printed
    assert "broker.rack" not in printed


def test_quorum_init_does_not_overwrite_a_node(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = ["quorum", "init", "--voters", "1@127.0.0.1:9095", "--dir", str(tmp_path)]
    assert run([*base, "--node-id", "1", "--set", "no.such=1"]) == 1
    assert one_line(capsys.readouterr().err) == "raftlog: unknown setting 'no.such'\n"
    assert run([*base, "--node-id", "1"]) == 0
    capsys.readouterr()
    assert run([*base, "--node-id", "1"]) == 1
    assert "already exists; start this node with" in one_line(capsys.readouterr().err)
    assert run([*base, "--node-id", "2"]) == 1
    assert "belongs to node 1; choose another --dir for node 2" in one_line(capsys.readouterr().err)
    (tmp_path / "server.properties").unlink()
    assert run([*base, "--node-id", "1", "--cluster-id", "AAAAAAAAAAAAAAAAAAAAAA"]) == 1
    assert "wrong cluster id" in one_line(capsys.readouterr().err)
    assert run([*base, "--node-id", "1", "--cluster-id", "short"]) == 1
    assert "22 characters" in one_line(capsys.readouterr().err)


def test_up_reports_a_port_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        assert run(["up", "--nodes", "1", "--dir", str(tmp_path), "--base-port", str(port)]) == 1
    assert f"can't listen on 127.0.0.1:{port}" in one_line(capsys.readouterr().err)


def test_up_takes_the_broker_id_that_nodes_ignore(tmp_path: Path) -> None:
    options = UpOptions(directory=tmp_path, nodes=1, settings={"broker.id": "1"})
    assert options.settings == {"broker.id": "1"}


def test_up_for_other_machines(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["up", "--dir", str(tmp_path / "open"), "--host", "0.0.0.0"]) == 2
    assert "everybody who reaches this machine would have access" in one_line(
        capsys.readouterr().err
    )
    assert (
        run(["up", "--dir", str(tmp_path / "open"), "--set", "metrics.listener=127.0.0.1:33900"])
        == 2
    )
    assert "would be the same for all nodes" in one_line(capsys.readouterr().err)
    assert (
        run(
            [
                "up",
                "--dir",
                str(tmp_path / "open"),
                "--host",
                "0.0.0.0",
                "--secure",
                "--advertise",
                "no.such.invalid",
            ]
        )
        == 2
    )
    assert "this machine can't resolve 'no.such.invalid'" in one_line(capsys.readouterr().err)
    place = place_of("0.0.0.0", "kafka.example.com", is_protected=True)
    prepare(tmp_path, [1, 2], 9092, place, None)
    settings = read_properties(tmp_path / "node-2" / "server.properties")
    assert settings["listeners"] == "PLAINTEXT://0.0.0.0:9093,CONTROLLER://127.0.0.1:9095"
    assert (settings["advertised.listeners"], settings["metrics.listener"]) == (
        "PLAINTEXT://kafka.example.com:9093",
        "0.0.0.0:9097",
    )
    assert client_address(tmp_path, 2) == ("kafka.example.com", 9093)


def test_up_keeps_a_cluster_durable(tmp_path: Path) -> None:
    place = place_of(None, None, is_protected=False)
    prepare(tmp_path, [1, 2], 9092, place, None)
    before = read_properties(tmp_path / "node-2" / "server.properties")
    set_durable(tmp_path, [1, 2], True)
    prepare(tmp_path, [1, 2], None, place, None)  # The next start, perhaps without the option.
    assert read_properties(tmp_path / "node-2" / "server.properties") == before | {
        "log.flush.interval.messages": "1"
    }


def test_up_says_how_the_other_commands_find_the_cluster() -> None:
    config = {"RAFTLOG_CLIENT_CONFIG": "other.properties"}
    assert export_of("127.0.0.1:9092,127.0.0.1:9093", {}) is None
    assert export_of("127.0.0.1:9192", {}) == "export KAFKA_BOOTSTRAP_SERVERS=127.0.0.1:9192"
    assert export_of("127.0.0.1:9192", {"KAFKA_BOOTSTRAP_SERVERS": "127.0.0.1:9192"}) is None
    assert export_of("127.0.0.1:9092", config) == "unset RAFTLOG_CLIENT_CONFIG"
    assert (
        export_of("127.0.0.1:9192", config)
        == "unset RAFTLOG_CLIENT_CONFIG; export KAFKA_BOOTSTRAP_SERVERS=127.0.0.1:9192"
    )


def test_the_printed_commands_prepare_the_other_nodes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:9093,2@127.0.0.2:9093",
                "--dir",
                str(tmp_path / "node-1"),
            ]
        )
        == 0
    )
    (command,) = [
        line
        for line in capsys.readouterr().out.splitlines()
        if line.startswith("  raftlog quorum ")
    ]
    assert run(shlex.split(command)[1:]) == 0
    assert "prepare the other" not in capsys.readouterr().out
    assert (
        '["127.0.0.1:9404", "127.0.0.2:9404"]'
        in (tmp_path / "node-2" / "prometheus.yml").read_text()
    )
    settings = read_properties(tmp_path / "node-2" / "server.properties")
    assert settings["listeners"] == "PLAINTEXT://127.0.0.2:9092,CONTROLLER://127.0.0.2:9093"


def test_up_refuses_fewer_nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        assert run(["up", "--nodes", "2", "--dir", str(tmp_path), "--base-port", str(port)]) == 1
        before = {path: path.read_text() for path in tmp_path.rglob("*.properties")}
        assert len(before) == 4
        FirstStart(tmp_path).done()
        assert run(["up", "--nodes", "1", "--dir", str(tmp_path)]) == 2
        assert (
            "has 2 nodes, not 1; to remove one, run `raftlog cluster decommission 2`"
            in capsys.readouterr().err
        )
        assert run(["up", "--dir", str(tmp_path)]) == 1
        assert run(["up", "--nodes", "3", "--dir", str(tmp_path)]) == 1, (
            "a port is in use, so nothing is added"
        )
    assert {path: path.read_text() for path in tmp_path.rglob("*.properties")} == before


def test_a_missing_meta_properties_is_not_replaced(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = [
        "quorum",
        "init",
        "--node-id",
        "1",
        "--voters",
        "1@127.0.0.1:9093",
        "--dir",
        str(tmp_path),
    ]
    (tmp_path / "data" / "orders-0").mkdir(parents=True)
    assert run(arguments) == 1
    assert "meta.properties is missing, but" in one_line(capsys.readouterr().err)
    (tmp_path / "data" / "orders-0").rename(tmp_path / "data" / "lost+found")
    assert run(arguments) == 0


def test_a_wrong_setting_is_reported_with_its_source(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:9093",
                "--dir",
                str(tmp_path),
            ]
        )
        == 0
    )
    capsys.readouterr()
    config = tmp_path / "server.properties"
    start = ["start", "-c", str(config)]
    assert run([*start, "--set", "num.partition=3"]) == 2
    assert (
        one_line(capsys.readouterr().err)
        == "raftlog: --set: unknown setting 'num.partition' (did you mean 'num.partitions'?)\n"
    )
    monkeypatch.setenv("RAFTLOG_NUM_PARTITIONS", "many")
    assert run(start) == 2
    assert one_line(capsys.readouterr().err).startswith("raftlog: a RAFTLOG_… variable: ")
    monkeypatch.delenv("RAFTLOG_NUM_PARTITIONS")
    config.write_text(config.read_text() + "num.partition=3\n")
    assert run(start) == 2
    assert (
        one_line(capsys.readouterr().err)
        == f"raftlog: {config}: unknown setting 'num.partition' (did you mean 'num.partitions'?)\n"
    )


def test_common_options_work_before_and_after_the_command(
    tmp_path: Path, closed_port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    server = f"127.0.0.1:{closed_port}"
    config = tmp_path / "client.properties"
    config.write_text("bootstrap.servers=127.0.0.1:1\n")
    # -b overrides the file, wherever it is.
    options = ["-b", server, "--client-config", str(config), "--timeout", "0.1"]
    for command in (
        ["topics", "create", "t", "-c", "retention.ms=1"],
        ["topics", "list"],
        ["cluster", "features"],
        ["acls", "list"],
    ):
        for before in range(len(options) // 2 + 1):
            for between in range(before, len(options) // 2 + 1):
                first = options[: 2 * before]
                second = options[2 * before : 2 * between]
                third = options[2 * between :]
                assert run([*first, command[0], *second, *command[1:], *third]) == 3
                assert f"tried {server}" in one_line(capsys.readouterr().err)
    for local in (["up", "--nodes", "0"], ["start"], ["log", "dump"]):
        assert run([*local, *options]) == 2
        assert "No such option" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("produce orders", ["produce"]),
        ("-b up:9092 --json produce orders", ["produce"]),
        ("--client-config log topics list", ["log", "topics"]),
        ("--version", []),
        ("--help", []),
        ("-h topics", list(COMMANDS)),
        ("prodcue", list(COMMANDS)),
        ("", list(COMMANDS)),
    ],
)
def test_only_the_commands_of_the_line_are_loaded(line: str, names: list[str]) -> None:
    assert list(needed_commands(line.split())) == names


@pytest.mark.parametrize(
    ("line", "has_elections"),
    [
        ("topics list --help", False),
        ("topics --help list", True),
        ("consume --help", False),
        ("produce --help", False),
    ],
)
def test_everyday_commands_load_only_what_they_need(line: str, has_elections: bool) -> None:
    program = (
        "import sys, raftlog.base.protocol.messages, raftlog_cli.main as main; "
        "main.run(sys.argv[1:]); print(*sys.modules)"
    )
    output = subprocess.check_output([sys.executable, "-c", program, *line.split()], text=True)
    loaded = output.splitlines()[-1].split()
    assert "asyncio" not in loaded
    assert "crc32c" not in loaded
    assert ("raftlog_cli.commands.topics.elections" in loaded) is has_elections


def test_the_help_lists_each_command_under_one_task() -> None:
    assert sorted(name for names in TASKS.values() for name in names) == sorted(COMMANDS)


@pytest.mark.parametrize("count", [0, 3])
def test_up_reports_partitions_without_a_leader_at_its_start(
    count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    view = View(mock.MagicMock())
    view.ready(mock.MagicMock(seconds=1.0))
    for _ in range(2):
        view.show(ClusterView(brokers=frozenset({1}), leaderless=count))
    assert capsys.readouterr().out.count(f"without a leader: {count}") == bool(count)
