"""Free ports for the nodes of tests and chaos runs."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from raftlog.local.ports import HOST, free_ports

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
