"""`raftlog up --host 0.0.0.0` after the machine's address has changed. No node is started."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftlog.ops.local.files.node_files import config_of, edit_properties, read_properties
from raftlog.ops.local.security.authority import hosts_in
from raftlog.ops.local.up import advertised_host, cluster_files, up_options
from raftlog.ops.local.up.first_start import FirstStart
from raftlog.ops.local.up.last_start import read_last_start, write_last_start
from raftlog.ops.local.up.up_options import UpOptions

HOME, OFFICE, PUBLIC = "10.77.1.5", "10.77.2.9", "10.99.0.1"
EVERYWHERE: dict[str, Any] = {"host": "0.0.0.0", "insecure": True}


class Machine:
    """A machine whose first address has the default route."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.addresses = [HOME]
        self.warnings: list[str] = []

    def up(self, **options: Any) -> set[str]:
        """Prepare the cluster, and return the hosts that its nodes advertise."""
        chosen = UpOptions(directory=self.directory, **{"nodes": 2, **options})
        files = cluster_files.prepare_cluster(chosen, warn=self.warnings.append)
        FirstStart(self.directory).done()
        return {host for host, _ in files.addresses.values()}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    for module in (advertised_host, up_options):
        monkeypatch.setattr(module, "own_address", lambda: machine.addresses[0])
    monkeypatch.setattr(advertised_host, "is_own_address", lambda host: host in machine.addresses)
    monkeypatch.setattr(cluster_files, "check_port", lambda *_: None)
    return machine


@pytest.mark.parametrize("options", [{}, EVERYWHERE], ids=["plain", "same command"])
def test_a_detected_address_follows_the_machine(machine: Machine, options: dict[str, Any]) -> None:
    assert machine.up(**EVERYWHERE) == {HOME}
    machine.addresses = [OFFICE, HOME]
    assert machine.up(**options) == {HOME}
    assert not machine.warnings
    for address in (OFFICE, "127.0.0.1", HOME):
        machine.addresses = [address, "127.0.0.1"]
        assert machine.up(**options, nodes=3) == {address}
        assert f"now advertise {address}" in machine.warnings.pop()


def test_certificates_and_client_files_follow(machine: Machine) -> None:
    machine.up(host="0.0.0.0", secure=True)
    machine.addresses = [OFFICE]
    machine.up()
    for number in (1, 2):
        certificate = config_of(machine.directory, number).with_name("node.pem")
        assert OFFICE in hosts_in(certificate.read_bytes())
    settings = read_properties(machine.directory / "security" / "app.conf")
    assert settings["bootstrap.servers"] == f"{OFFICE}:9092,{OFFICE}:9093"


@pytest.mark.parametrize("how", ["first start", "later start", "file"])
def test_an_address_of_the_user_stays(machine: Machine, how: str) -> None:
    machine.up(**EVERYWHERE, nodes=1, advertise=PUBLIC if how == "first start" else None)
    if how == "later start":
        machine.up(nodes=1, advertise=PUBLIC)
    elif how == "file":
        changes = {"advertised.listeners": f"PLAINTEXT://{PUBLIC}:9092"}
        edit_properties(config_of(machine.directory, 1), changes)
    machine.addresses = [OFFICE]
    for _ in range(2):
        assert machine.up(**EVERYWHERE, nodes=1) == {PUBLIC}


@pytest.mark.parametrize(
    ("first", "later", "advertised"),
    [(EVERYWHERE, EVERYWHERE, OFFICE), (EVERYWHERE | {"advertise": PUBLIC}, {}, PUBLIC)],
)
def test_a_cluster_of_an_earlier_release(
    machine: Machine, first: dict[str, Any], later: dict[str, Any], advertised: str
) -> None:
    machine.up(**first)
    last = read_last_start(machine.directory)
    assert last is not None
    write_last_start(machine.directory, replace(last, detected_host=None))
    machine.addresses = [OFFICE]
    assert machine.up(**later) == {advertised}
