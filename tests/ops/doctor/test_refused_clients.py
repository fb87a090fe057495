"""The doctor reaches a broker that refuses clients, and names the limit until there is room."""

from __future__ import annotations

import shlex
import socket
import struct
from contextlib import ExitStack

import pytest

from raftlog import Admin
from raftlog.ops.doctor.findings import Finding
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import eventually

API_VERSIONS = struct.pack(">ihhih3s", 13, 18, 0, 1, 3, b"app")


def is_served(client: socket.socket) -> bool:
    try:
        client.sendall(API_VERSIONS)
        return bool(client.recv(2**16))
    except ConnectionError:
        return False


@pytest.mark.parametrize("limit", ["max.connections", "max.connections.per.ip"])
def test_a_limit_is_reported_until_there_is_room(limit: str) -> None:
    with Cluster(1, settings={limit: "12"}) as cluster, ExitStack() as clients:
        host, _, port = cluster.bootstrap_servers.rpartition(":")

        def findings() -> list[Finding]:
            with Admin(cluster.bootstrap_servers) as admin:
                return [each for each in admin.diagnose() if each.check == "refused-clients"]

        def connect() -> socket.socket:
            return clients.enter_context(socket.create_connection((host, int(port))))

        assert not findings()

        def findings_after_a_refusal() -> list[Finding]:
            assert not all(is_served(connect()) for _ in range(13))
            return findings()

        eventually(findings_after_a_refusal)  # The doctor's last connections may still end.
        (finding,) = findings()
        assert finding.text.endswith(f"and {limit} allows 12")

        if finding.fixes:  # The command gets through, too.
            _, *words = shlex.split(finding.fixes[0].command)
            run_here("-b", cluster.bootstrap_servers, *words)
            eventually(lambda: is_served(connect()))
        else:
            clients.close()
        eventually(lambda: not findings())
