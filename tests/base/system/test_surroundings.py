"""Nodes on volumes, in containers and on desktops.

The tests cover network file systems, foreign files, missing home directories and shared variables.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import struct
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import ConfigError
from raftlog.base.extras import missing_text
from raftlog.base.system import descriptors, service_manager, wheels
from raftlog.base.system.shells import PosixShell
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.profiles import Profiles, read_profiles, write_profiles
from raftlog.clients.registry.web import foreign_origin
from raftlog.node.server.service import health, volumes
from raftlog.node.server.service.asking import Waiting
from raftlog.node.server.service.volumes import is_empty, wait_for_cluster_id
from raftlog.node.storage.disk.files import OsFiles, is_locked
from raftlog.node.storage.disk.handles import OpenFiles
from raftlog.node.storage.side_files import inventory
from raftlog.ops.console.proxied import root_of
from raftlog.ops.datadir.stored import partitions_in
from raftlog.ops.doctor.directory import damages_in
from raftlog.ops.local.service.systemd_unit import unit_of
from tests.waiting import WAIT_S

NODE = "node.id=0\ncontroller.quorum.voters=0@h:2\nlisteners=PLAINTEXT://h:1,CONTROLLER://h:2\n"


def python(program: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program], env=os.environ | variables, capture_output=True, text=True
    )


def test_a_directory_on_nfs_can_be_locked_and_excludes_java(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        fcntl, "flock", lambda fd, _: fcntl.fcntl(fd, 37, struct.pack("h62x", fcntl.F_WRLCK))
    )
    monkeypatch.delattr(fcntl, "F_OFD_SETLK", raising=False)  # Some builds of Python lack it.
    path = str(tmp_path / ".lock")
    unlock = OsFiles().lock(path).release
    assert is_locked(path)
    assert (
        "BlockingIOError"
        in python(
            f"import fcntl; fcntl.lockf(open({path!r}, 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        ).stderr
    )
    unlock()
    assert not is_locked(path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_a_volume_of_root_may_have_the_files_of_the_node(tmp_path: Path) -> None:
    (tmp_path / "meta.properties").touch()
    (tmp_path / "t-0").mkdir()
    os.chown(tmp_path / "meta.properties", 54321, 0)
    assert [
        "54321:" in repr(damage) for damage in damages_in(tmp_path, partitions_in(tmp_path))
    ] == [True]
    os.chown(tmp_path / "t-0", 54321, 0)
    assert list(damages_in(tmp_path, partitions_in(tmp_path))) == []


def test_the_files_of_desktops_are_no_partitions(tmp_path: Path) -> None:
    (tmp_path / ".Trash-1000").mkdir()
    assert is_empty(OsFiles(), load(NODE, overrides={"log.dirs": str(tmp_path)}))
    (tmp_path / "._t-0").touch()
    assert partitions_in(tmp_path) == []
    (tmp_path / ".Trash-1000" / "00000000000000000000.log").touch()
    assert len(partitions_in(tmp_path)) == 1


@pytest.mark.parametrize(
    "path",
    [
        r"/a,\\nas\share\kafka",
        r"data\kafka",
        r"C:\\kafka\data",
        r"C:\kafka\data",
        r"D:\raftlog",
        r"C:\\kafka\topics",
        '"/var/lib/raftlog"',
        "~/data",
    ],
)
def test_a_path_that_would_mean_another_place_is_refused(path: str) -> None:
    with pytest.raises(ConfigError, match=r"backslashes|only a shell"):
        load(f"{NODE}log.dirs={path}")


def test_paths_of_windows_are_read() -> None:
    assert load(NODE + r"log.dirs=C:\\kafka\\topics,D:/data").log_dirs == (
        r"C:\kafka\topics",
        "D:/data",
    )
    assert load(NODE + r"log.dirs=\\\\nas\\share,D\:\\caf\u00e9,/a\b").log_dirs == (
        r"\\nas\share",
        "D:\\café",
        "/ab",
    )
    assert load(NODE + r"log.dirs=data\kafka", overrides={"log.dirs": r"data\x"}).log_dirs == (
        r"data\x",
    )


@pytest.mark.parametrize(("level", "is_known"), [("", True), ("trace", False)])
def test_the_log_level_of_another_program_does_not_stop_a_node(level: str, is_known: bool) -> None:
    result = python(
        "from raftlog.node.server.run import set_up_logging; set_up_logging(1)", LOG_LEVEL=level
    )
    assert (result.returncode, "is ignored" in result.stderr) == (0, not is_known)


def test_the_first_process_of_a_container_ends_on_sigterm_while_it_loads() -> None:
    early = (
        "sys.addaudithook(lambda event, names: "
        "event == 'import' and names[0].endswith('main') and signal.raise_signal(signal.SIGTERM))"
    )
    assert (
        python(
            "import os, signal, sys; from raftlog_cli.__main__ import main; os.getpid = lambda: "
            f"1; {early}; main()"
        ).returncode
        == 143
    )


def test_a_user_without_a_home_has_no_profiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_CONFIG_HOME")
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    assert read_profiles() == Profiles({})
    with pytest.raises(ClientError, match="set HOME"):
        write_profiles(Profiles({}))


@pytest.mark.parametrize(
    ("host", "is_foreign"),
    [("a.test:443", False), ("a.test", False), ("a.test:80", True), ("b.test:443", True)],
)
def test_a_proxy_may_add_the_default_port_to_the_host(host: str, is_foreign: bool) -> None:
    assert (foreign_origin({"host": host, "origin": "https://a.test"}) is not None) == is_foreign


def test_a_volume_with_a_comma_is_not_prepared_as_two(tmp_path: Path) -> None:
    (tmp_path / "k,l").mkdir()
    environment: Any = SimpleNamespace(files=OsFiles(), clock=None)
    with pytest.raises(ConfigError, match="double quotes"):
        asyncio.run(
            wait_for_cluster_id(
                load(NODE, overrides={"log.dirs": f"{tmp_path}/k,l"}),
                environment,
                new_cluster_at_ms=None,
            )
        )


def test_a_founder_drops_an_acceptance_that_is_left_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(*_: object) -> list[Waiting]:
        return [Waiting(1)]

    monkeypatch.setattr(volumes, "ask_controllers", ask)
    monkeypatch.setattr(volumes.WaitingVoter, "listening", lambda *_: contextlib.nullcontext())
    inventory.accept(OsFiles(), str(tmp_path))
    now_ms = int(time.time() * 1000)
    environment: Any = SimpleNamespace(
        files=OsFiles(),
        network=None,
        clock=SimpleNamespace(wall_ms=lambda: now_ms, monotonic_ms=lambda: 0),
    )
    settings = load(
        NODE, overrides={"log.dirs": str(tmp_path), "controller.quorum.voters": "0@h:2,1@i:2"}
    )
    assert asyncio.run(wait_for_cluster_id(settings, environment, new_cluster_at_ms=now_ms))
    assert list(tmp_path.iterdir()) == []


def test_the_advice_on_alpine_names_only_the_missing_package(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(wheels, "has_all_wheels", lambda: False)
    assert missing_text("--secure", "cryptography.x509").endswith(" install cryptography")


def test_a_unit_needs_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_manager, "HAS_SYSTEMD", False)
    with pytest.raises(ClientError, match="needs Linux"):
        unit_of(tmp_path, user="raftlog")


def test_silent_probes_do_not_keep_their_connections() -> None:
    async def scenario() -> None:
        async with await health.serve_probes("127.0.0.1", 0, lambda: health.READY) as server:
            connections = [
                await asyncio.open_connection(*server.sockets[0].getsockname())
                for _ in range(health.CONNECTIONS_MAX + 1)
            ]
            assert await connections[0][0].read() == b""
            connections[-1][1].write(b"GET /ready HTTP/1.1\r\n\r\n")
            assert (await connections[-1][0].read()).endswith(b"ready\n")
            for _, writer in connections:
                writer.close()

    with mock.patch.object(health, "REQUEST_TIMEOUT_S", 2 * WAIT_S):
        asyncio.run(asyncio.wait_for(scenario(), WAIT_S))


def test_segments_use_only_a_part_of_a_low_limit_of_open_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(descriptors, "limit", lambda: 256)
    handles = OpenFiles(mock.Mock())
    for number in range(400):
        handles.open(str(number), mock.Mock(used=False))
    assert len(handles) == 64


def test_odd_words_get_one_error_or_quotes() -> None:
    with pytest.raises(ConfigError, match=r"log\.dirs"):
        load(NODE, environ={"RAFTLOG_LOG_DIRS": ""})
    with pytest.raises(ClientError, match="more than 500"):
        root_of("/a" * 300, "--path")
    assert PosixShell().command("=ls", "a=b") == "'=ls' a=b"
