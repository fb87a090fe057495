"""Files, locks and permissions of the system that runs the tests.

They need no fixtures of the project, so they also run under Wine.
"""

from __future__ import annotations

import asyncio
import errno
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.base.errors import WrongDirectory
from raftlog.base.system import files, locks
from raftlog.base.system.windows_paths import absolute_path, literal_path
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.files import replace_file
from raftlog.node.storage.disk.files import OsFiles, is_locked

on_windows = pytest.mark.skipif(
    sys.platform != "win32", reason="only Windows holds files and has access lists"
)


@pytest.mark.parametrize(
    ("path", "literal"),
    [
        (r"C:\data/aux.events-0/0.log", r"\\?\C:\data\aux.events-0\0.log"),
        ("C:/data/./old/../nul.x-0/", r"\\?\C:\data\nul.x-0"),
        (r"\\server\share\data/a-0", r"\\?\UNC\server\share\data\a-0"),
        (r"\\?\C:\data/a-0", r"\\?\C:\data\a-0"),
        (r"\\?\UNC\server\share\data/a-0", r"\\?\UNC\server\share\data\a-0"),
        (r"\\?\Volume{1234}\data/a-0", r"\\?\Volume{1234}\data\a-0"),
        (r"\\.\C:\data", r"\\?\C:\data"),
    ],
)
def test_a_path_is_spelled_literally_for_windows(path: str, literal: str) -> None:
    assert (
        literal_path(path) == literal_path(literal) == literal_path(absolute_path(path)) == literal
    )


@pytest.mark.parametrize(
    "name",
    ["aux.events-0", "NUL.x-0", "t" * 249 + "-0", "茶 ü, x"],
    ids=["device", "null", "long", "letters"],
)
def test_every_name_of_a_log_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    disk = OsFiles()
    content = b"a\r\nb\n\x1a\x00c"
    disk.make_directory(f"data/{name}")
    file = disk.open(f"data/{name}/0.log", create=True)
    file.write_at(2, [memoryview(content)[2:], bytearray(b"rest")])
    file.write_at(0, [content[:2]])
    file.truncate(len(content))
    asyncio.run(file.sync_later())
    assert file.read_at(0, 99) == asyncio.run(file.read_at_cold(0, 99)) == content
    assert file.read_at(99, 1) == b""
    file.close()
    disk.replace(f"data/{name}/small", content)
    disk.set_modified_ms(f"data/{name}/small", 1_700_000_000_000)
    assert disk.modified_ms(f"data/{name}/small") == 1_700_000_000_000
    assert disk.read(f"data/{name}/small") == content
    assert disk.list(f"{tmp_path}/data") == [name]
    assert disk.exists(f"data/{name}/")
    assert not disk.exists(f"data/{name}/small/")
    assert disk.space(f"data/{name}").usable_bytes > 0
    disk.rename(f"data/{name}", f"data/{name}x")
    disk.remove_tree(f"data/{name}x")
    assert disk.list("data") == []


def test_a_lock_excludes_others_until_it_is_released(tmp_path: Path) -> None:
    path = f"{tmp_path}/.lock"
    release = OsFiles().lock(path).release
    assert is_locked(path)
    assert OsFiles().read(path) == b""
    with pytest.raises(WrongDirectory):
        OsFiles().lock(path)
    release()
    assert not is_locked(path)
    first = locks.try_lock_directory(str(tmp_path))
    assert first is not None
    assert locks.try_lock_directory(str(tmp_path)) is None
    os.close(first)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fcntl")
@pytest.mark.parametrize(
    ("error_number", "calls"),
    [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, ["full", "error"])],
    ids=["full-sync", "not-supported", "io-error"],
)
def test_macos_syncs_past_the_cache_and_hides_no_error(
    monkeypatch: pytest.MonkeyPatch, error_number: int, calls: list[str]
) -> None:
    seen = []

    def full_sync(fd: int, command: int) -> None:
        seen.append("full")
        if error_number:
            raise OSError(error_number, os.strerror(error_number))

    with monkeypatch.context() as patched:
        patched.setattr(sys, "platform", "darwin")
        patched.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
        patched.setattr("fcntl.fcntl", full_sync)
        patched.setattr(os, "fsync", lambda fd: seen.append("plain"))
        try:
            runpy.run_path(str(Path(files.__file__).with_name("posix_files.py")))["sync_data"](-1)
        except OSError:
            seen.append("error")
    assert seen == calls


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has other errors")
def test_a_directory_that_cant_be_flushed_is_no_error_but_a_bad_disk_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = [errno.EINVAL, errno.EIO]

    def fail(_fd: int) -> None:
        raise OSError(numbers.pop(0), "no flush")

    monkeypatch.setattr("raftlog.base.system.posix_files.sync_file", fail)
    files.sync_directory(tmp_path)
    with pytest.raises(OSError, match="no flush"):
        files.sync_directory(tmp_path)


def test_a_busy_file_is_tried_again_for_a_limited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    def free_after(pause_count: int) -> str:
        if len(pauses) < pause_count:
            raise PermissionError
        return "done"

    monkeypatch.setattr(files, "time", type("Time", (), {"sleep": pauses.append}))
    monkeypatch.setattr(files, "is_busy", lambda error: True)
    assert files.patiently(free_after, 3) == "done"
    with pytest.raises(PermissionError):
        files.patiently(free_after, 10**9)
    assert files.BUSY_S_MAX <= sum(pauses) < files.BUSY_S_MAX + 1


@on_windows
def test_a_file_that_another_program_reads_is_held(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = OsFiles()
    path = f"{tmp_path}/0.log"
    own = disk.open(path, create=True)
    assert not disk.is_held(path)
    assert not disk.is_held(f"{path}.missing")
    own.close()
    with open(path, "rb") as scanner:
        assert disk.is_held(path)
        assert not disk.try_rename(path, f"{path}.deleted")
        monkeypatch.setattr(files, "time", type("Time", (), {"sleep": lambda _: scanner.close()}))
        disk.remove(path)
    assert not disk.exists(path)


def test_a_failed_flush_of_a_replaced_files_directory_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_directory: Path) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("raftlog.clients.connection.files.sync_directory", fail)
    with pytest.raises(ClientError, match=r"settings was written, but .*\(Input/output error\)"):
        replace_file(tmp_path / "settings", "new")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows opens directories differently")
def test_a_file_is_replaced_in_a_directory_that_may_not_be_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_path = os.open

    def refuse_directory(path: Path, *arguments: int) -> int:
        if path == tmp_path:
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_path(path, *arguments)

    monkeypatch.setattr(os, "open", refuse_directory)
    replace_file(path := tmp_path / "settings", "new")
    monkeypatch.undo()
    assert path.read_text() == "new"


def test_only_the_owner_can_read_a_secret(tmp_path: Path) -> None:
    replace_file(path := tmp_path / "secret", "password")
    replace_file(path, "another", keeps_access=True)
    if sys.platform != "win32":
        assert path.stat().st_mode & 0o777 == 0o600
        return
    listed = subprocess.run(
        ["icacls", str(path)], capture_output=True, text=True, errors="replace", check=False
    ).stdout
    if not listed:
        pytest.skip("Wine's icacls does nothing")
    assert listed.count(":(F)") == listed.count(":(") <= 3  # Nothing is inherited.
