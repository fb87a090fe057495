"""The limits that systems set for a process do not stop a cluster."""

from __future__ import annotations

import contextlib
import socket
import struct
import subprocess
import sys

import pytest

from raftlog.testing import Cluster

TIMEOUT_S = 180
API_VERSIONS = struct.pack(">ihhih", 10, 18, 0, 7, -1)

FEW_FILES = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
from raftlog.testing import Cluster
with Cluster() as cluster:
    cluster.create_topic("orders", partitions=100)
    assert (cluster.records("orders"), cluster.running) == ([], [1, 2, 3])
"""


@pytest.mark.skipif(
    sys.platform == "win32", reason="Windows has no limit of open files that a process can set"
)
def test_the_256_open_files_of_macos_are_raised() -> None:
    subprocess.run([sys.executable, "-c", FEW_FILES], check=True, timeout=TIMEOUT_S)


def test_more_sockets_than_the_512_of_select_on_windows() -> None:
    with Cluster(1) as cluster, contextlib.ExitStack() as stack:
        host, _, port = cluster.bootstrap_servers.partition(":")
        for _ in range(600):
            client = stack.enter_context(socket.create_connection((host, int(port)), TIMEOUT_S))
            client.sendall(API_VERSIONS)
            assert client.recv(4096)
        cluster.create_topic("orders")


def test_a_connection_to_a_killed_node_ends_and_does_not_wait() -> None:
    with Cluster(1) as cluster:
        host, _, port = cluster.bootstrap_servers.partition(":")
        with (
            cluster.kill(1),
            contextlib.suppress(ConnectionError),
            socket.create_connection((host, int(port)), TIMEOUT_S) as client,
        ):
            # Linux refuses it, other systems reset it, and Wine closes it.
            assert client.recv(1) == b""
