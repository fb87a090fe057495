"""What macOS and Windows do differently with ports, `localhost` and pipes.

Their rules are imitated, so these tests run everywhere.
"""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from raftlog.base.system import files, sockets


def imitate(monkeypatch: pytest.MonkeyPatch, platform: str) -> MagicMock:
    """Give `sockets` a system and a mock of the module `socket`, and return the mock."""
    module = MagicMock(AF_INET=socket.AF_INET)
    monkeypatch.setattr(sockets, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(sockets, "socket", module)
    return module


@pytest.mark.parametrize("platform", ["darwin", "win32", "linux"])
@pytest.mark.parametrize(
    ("host", "taken", "overlaps"),
    [
        ("127.0.0.1", "0.0.0.0", True),
        ("127.0.0.1", "::", True),
        ("127.0.0.1", "::1", True),
        ("", "127.0.0.1", True),
        ("127.0.0.2", "0.0.0.0", True),
        ("127.0.0.2", "127.0.0.1", False),
        ("127.0.0.1", "127.0.0.2", False),
    ],
)
def test_a_port_is_not_shared(
    monkeypatch: pytest.MonkeyPatch, platform: str, host: str, taken: str, overlaps: bool
) -> None:
    def bind(address: tuple[str, int]) -> None:
        if address == (taken, 9092):
            raise OSError(errno.EADDRINUSE, "in use")
        if ":" in address[0]:
            raise OSError(errno.EADDRNOTAVAIL, "no IPv6")

    opened = imitate(monkeypatch, platform).socket.return_value
    opened.__enter__.return_value.bind = bind
    if overlaps and platform != "linux":
        with pytest.raises(OSError, match="in use"):
            sockets.check_unshared(host, 9092)
    else:
        sockets.check_unshared(host, 9092)


def test_windows_tries_ipv4_first(monkeypatch: pytest.MonkeyPatch) -> None:
    module = imitate(monkeypatch, "win32")
    module.getaddrinfo.return_value = [
        (socket.AF_INET6, 0, 0, "", ("::1", 9092, 0, 0)),
        (socket.AF_INET, 0, 0, "", ("127.0.0.1", 9092)),
    ]
    module.create_connection.side_effect = ConnectionRefusedError
    with pytest.raises(ConnectionRefusedError):
        sockets.connect("localhost", 9092, timeout_s=1)
    assert [call.args[0][0] for call in module.create_connection.call_args_list] == [
        "127.0.0.1",
        "::1",
    ]


def test_a_pipe_is_not_seekable_whatever_windows_says(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="win32"))
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe, open(writing, "wb"), open(tmp_path / "file", "wb") as file:
        assert not files.can_seek(MagicMock(seekable=lambda: True, fileno=pipe.fileno))
        assert files.can_seek(file)
