"""Free ports for the nodes of tests and chaos runs."""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
from unittest.mock import Mock

import pytest

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.local.ports import HOST, free_ports
from raftlog.ops.local.up.cluster_files import check_port

BIND = f"import socket, sys; socket.socket().bind(({HOST!r}, int(sys.argv[1])))"


def test_a_node_can_listen_on_a_free_port() -> None:
    for port in free_ports(3):
        with socket.create_server((HOST, port)):
            pass


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux keeps the ports")
def test_no_other_process_finds_the_port_free() -> None:
    (port,) = free_ports(1)
    other = subprocess.run(
        [sys.executable, "-c", BIND, str(port)], capture_output=True, text=True, check=False
    )
    assert "Address already in use" in other.stderr


@pytest.mark.parametrize(
    ("code", "advice"),
    [(errno.EADDRINUSE, "choose other ports"), (errno.EADDRNOTAVAIL, "does not have that address")],
)
def test_the_advice_fits_the_reason_why_a_node_cannot_listen(
    monkeypatch: pytest.MonkeyPatch, code: int, advice: str
) -> None:
    refuse = Mock(side_effect=OSError(code, "refused"))
    monkeypatch.setattr("raftlog.ops.local.up.cluster_files.bind_unshared", refuse)
    with pytest.raises(ClientError, match=advice) as raised:
        check_port(HOST, 7000, "--base-port")
    assert not isinstance(raised.value, InvalidArgument)  # systemd would not try again.
