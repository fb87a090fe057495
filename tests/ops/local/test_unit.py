"""`raftlog service`: systemd reads from the unit what is meant."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from raftlog_cli.main import run

from raftlog.base.system.permissions import is_root
from raftlog.node.server.broker_role import LEAVE_TIMEOUT_MS
from raftlog.node.server.node import LOGS_CLOSE_TIMEOUT_MS, PARTS_CLOSE_TIMEOUT_MS
from raftlog.ops.local.files.node_files import config_of, edit_properties
from raftlog.ops.local.service import systemd_unit
from raftlog.ops.local.service.systemd_unit import (
    STOP_TIMEOUT_S,
    cluster_unit_of,
    cluster_warnings,
    unit_of,
)
from raftlog.ops.local.up.cluster_files import prepare_cluster
from raftlog.ops.local.up.running import write_services
from raftlog.ops.local.up.up_options import UpOptions


def prepare(directory: Path, host: str = "127.0.0.1") -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                f"1@{host}:9093",
                "--dir",
                str(directory),
            ]
        )
        == 0
    )


@pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)
@pytest.mark.parametrize(
    "name",
    [
        "plain",
        "Smith, Anna 茶 100%n",
        "$HOME ${USER} $$",
        'it\'s "quoted" ; #',
        "back\\slash\\n\\",
        "blank ",
    ],
)
def test_systemd_accepts_the_unit_and_reads_its_paths(tmp_path: Path, name: str) -> None:
    home = tmp_path / name
    python = tmp_path / name / "python"
    unit = tmp_path / "raftlog.service"
    prepare(home)
    python.symlink_to(sys.executable)
    unit.write_text(unit_of(home, user="raftlog", python=str(python)), encoding="utf-8")
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert verified.returncode == 0, verified.stderr
    assert "raftlog.service" not in verified.stderr, verified.stderr
    dump = subprocess.run(
        ["systemd-analyze", "verify", unit],
        capture_output=True,
        text=True,
        env=os.environ | {"SYSTEMD_LOG_LEVEL": "debug"},
    ).stdout
    assert Path(re.findall(r"WorkingDirectory: (.*)", dump)[0]) == home
    assert f"RequiresMountsFor: {home / 'data'} (" in dump
    # It is quoted for a shell. systemd turns $$ into $ only when it runs the command.
    (line,) = re.findall(r"Command Line: (.*)", dump)
    words = subprocess.run(
        ["sh", "-c", f"printf '%s\\n' {line}"], capture_output=True, text=True, check=True
    ).stdout.splitlines()
    assert "$" not in "".join(words).replace("$$", "")
    assert [word.replace("$$", "$") for word in words[-7:]] == [
        str(python),
        "-P",
        "-m",
        "raftlog_cli",
        "start",
        "-c",
        f"{home}/server.properties",
    ]


def given_away(place: Path) -> list[Path]:
    (command,) = re.findall(r"chown -R raftlog: (.*)", unit_of(place, user="raftlog"))
    return [Path(word) for word in shlex.split(command)]


@pytest.mark.parametrize("name", ["raftlog.properties", "server.properties"])
def test_the_folder_of_the_settings_is_given_away_only_if_it_is_the_nodes_own(
    tmp_path: Path, name: str
) -> None:
    prepare(node := tmp_path / "node")
    (etc := tmp_path / "etc").mkdir()
    shutil.copy(node / "server.properties", etc / name)
    assert (given_away(node), given_away(etc / name)) == ([node], [node / "data"])


def test_the_unit_of_a_cloned_or_moved_node_names_its_new_place(tmp_path: Path) -> None:
    prepare(old := tmp_path / "original")
    settings = (old / "server.properties").read_bytes()
    for bring, place in (
        (shutil.copytree, tmp_path / "copy"),
        (shutil.move, tmp_path / "elsewhere"),
    ):
        bring(old, place)
        assert given_away(place) == [place]
        assert old.name not in unit_of(place, user="raftlog")
        assert (place / "server.properties").read_bytes() == settings


def test_systemd_waits_longer_than_a_node_needs_to_stop() -> None:
    assert STOP_TIMEOUT_S * 1000 > LEAVE_TIMEOUT_MS + PARTS_CLOSE_TIMEOUT_MS + LOGS_CLOSE_TIMEOUT_MS


def test_there_is_no_unit_for_a_node_that_would_not_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = tmp_path / "node-1"
    prepare(node, host="192.0.2.1")
    for arguments, status, problem in (
        ([node], 2, "starts only with --insecure"),
        ([tmp_path], 2, "a unit runs one node"),
        ([tmp_path / "nothing"], 1, "has no server.properties"),
        ([node, "--insecure", "--user", "a\nb"], 2, "is not the name of a user"),
    ):
        capsys.readouterr()
        assert run(["service", *map(str, arguments)]) == status
        out, err = capsys.readouterr()
        assert not out
        assert problem in err
        assert err.count("\n") == 1
    assert run(["service", str(node), "--insecure", "--user", "kafka"]) == 0
    assert re.search(r"\nUser=kafka\n.*\nExecStart=.* --insecure\n", capsys.readouterr().out)


@pytest.fixture
def box(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory of `raftlog up`, with an archive beside it."""
    monkeypatch.setattr("raftlog.ops.local.up.cluster_files.check_port", lambda *_: None)
    options = UpOptions(directory=tmp_path / "the box", archive=str(tmp_path / "archive"))
    prepare_cluster(options, warn=print)
    return options.directory


@pytest.mark.parametrize(
    ("services", "options"),
    [(None, ""), ({"console": ""}, ""), ({"schema registry": ""}, " --no-console --registry")],
)
def test_the_unit_of_up_has_the_services_of_its_last_start(
    box: Path, capsys: pytest.CaptureFixture[str], services: dict[str, str] | None, options: str
) -> None:
    if services is not None:
        write_services(box, services)
    assert run(["service", str(box)]) == 0
    assert f' up --dir "{box}"{options}\n' in capsys.readouterr().out


def test_the_unit_of_up_runs_as_the_owner_but_not_as_root(
    box: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd_unit, "owner_name", lambda _: "anna.smith")
    unit = cluster_unit_of(box)
    assert "\nUser=anna.smith\n" in unit
    assert "chown" not in unit

    monkeypatch.setattr(systemd_unit, "owner_name", lambda _: None)
    unit = cluster_unit_of(box)
    assert "\nUser=raftlog\n" in unit
    assert f"chown -R raftlog: '{box}' {box.with_name('archive')}\n" in unit


def test_a_setting_that_the_unit_of_up_would_drop_is_named(box: Path) -> None:
    forever = {"log.retention.hours": "-1"}
    prepare_cluster(UpOptions(directory=box, settings=forever), warn=print)
    for number in (1, 2, 3):
        (warning,) = cluster_warnings(box, user="root")
        assert "--set log.retention.hours, but" in warning
        edit_properties(config_of(box, number), forever)
    assert cluster_warnings(box, user="root") == []


@pytest.mark.skipif(not is_root(), reason="needs a directory of root")
def test_a_place_that_the_service_cannot_reach_is_named(box: Path) -> None:
    box.parent.chmod(0o700)
    of_cluster, of_python = cluster_warnings(box, user=None, python=str(box.with_name("python")))
    assert f"can't reach {box}, because only root may enter {box.parent}:" in of_cluster
    assert "install raftlog and its Python elsewhere" in of_python


@pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)
def test_systemd_accepts_the_unit_of_up(box: Path) -> None:
    unit = box.with_name("raftlog.service")
    unit.write_text(cluster_unit_of(box), encoding="utf-8")
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert verified.returncode == 0, verified.stderr
    assert "raftlog.service" not in verified.stderr, verified.stderr
