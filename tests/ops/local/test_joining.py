"""Nodes that are prepared for a running cluster, through the library. None of them is started."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftlog import Admin
from raftlog.clients.admin.queries.cluster import machines_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.machine_files import configs_in, machine_in
from raftlog.ops.local.files.node_files import log_directories, read_properties
from raftlog.ops.local.nodes import joining
from raftlog.ops.local.nodes.joining import add_node, prepare_joining_node
from raftlog.ops.local.nodes.new_node import prepare_node
from raftlog.ops.local.nodes.replacing import replace_node
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.waiting import eventually


@pytest.fixture(scope="module")
def brokers() -> Iterator[Brokers]:
    with (
        Cluster(nodes=1) as cluster,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
    ):
        yield brokers


@pytest.fixture(autouse=True)
def own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    client, metrics = free_ports(20)[::10]
    monkeypatch.setattr("raftlog.ops.local.nodes.joining.CLIENT_PORT", client)
    monkeypatch.setattr("raftlog.ops.local.nodes.joining.METRICS_PORT", metrics)


def test_nodes_that_have_not_started_get_different_ids_and_ports(
    brokers: Brokers, tmp_path: Path
) -> None:
    nodes = [add_node(brokers, tmp_path / place) for place in ("a/node", "a/other", "b/node")]
    assert [node.node_id for node in nodes] == [2, 3, 4]
    for name in ("listeners", "metrics.listener"):
        assert len({read_properties(node.config)[name] for node in nodes}) == 3
    with pytest.raises(ClientError, match="already exists; start this node with"):
        add_node(brokers, tmp_path / "a/node")


def test_the_id_of_a_prepared_node_is_refused_until_it_is_deleted(
    brokers: Brokers, tmp_path: Path
) -> None:
    first = tmp_path / "a/node"
    second = tmp_path / "b/node"
    add_node(brokers, first, node_id=7)
    with pytest.raises(ClientError, match=f"node 7 is already prepared in {first}"):
        add_node(brokers, second, node_id=7)
    assert not second.exists()
    shutil.rmtree(first)
    assert add_node(brokers, second, node_id=7).node_id == 7


def test_the_id_of_a_removed_broker_can_be_given_again(brokers: Brokers, tmp_path: Path) -> None:
    old = add_node(brokers, tmp_path / "old")
    Path(old.data_directory, "__cluster_metadata-0").mkdir()
    assert add_node(brokers, tmp_path / "new", node_id=old.node_id).node_id == old.node_id


@pytest.mark.parametrize(
    "noted", ["[1", "7", "[null]", None], ids=["cut-json", "number", "null-in-list", "no-file"]
)
def test_neighbours_are_found_without_the_file_of_the_user(
    brokers: Brokers, tmp_path: Path, noted: str | None
) -> None:
    prepare_node(tmp_path / "of another cluster", node_id=3, voters="3@127.0.0.1:1")
    (tmp_path / "damaged").mkdir()
    (tmp_path / "damaged" / "server.properties").write_bytes(b"\x00\xff\\u12")
    assert add_node(brokers, tmp_path / "two").node_id == 2
    file = tmp_path / "home" / "raftlog" / "added-nodes.json"
    if noted is None:
        shutil.rmtree(tmp_path / "home")
        (tmp_path / "home").touch()  # Nothing can be written below it.
    else:
        file.write_text(noted)
    assert add_node(brokers, tmp_path / "three").node_id == 3


def prepare_machine(brokers: Brokers, home: Path, disk: Path) -> None:
    """Prepare nodes 5 and 5001.

    The metrics of the second have the first port that a new node tries.
    """
    overrides = {"log.dirs": str(disk), "metrics.listener": f"127.0.0.1:{joining.METRICS_PORT - 1}"}
    cluster_id = brokers.metadata(()).cluster_id
    prepare_node(
        home,
        node_id=5,
        voters="1@127.0.0.1:1",
        cluster_id=cluster_id,
        listener="127.0.0.1:2",
        brokers=2,
        overrides=overrides,
    )


def test_the_command_that_prepares_a_node_again_has_its_machine(
    brokers: Brokers, tmp_path: Path
) -> None:
    node = add_node(brokers, tmp_path / "node", overrides={"broker.machine": "north"})
    assert "--set broker.machine=north" in node.config.read_text(encoding="utf-8").replace('"', "")


def test_a_replacement_keeps_the_machine_of_the_lost_broker(
    raftlog_cluster_factory: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = raftlog_cluster_factory(nodes=3, settings={"broker.machine": "north"})
    cluster.stop(3)
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        eventually(
            lambda: replace_node(
                brokers,
                tmp_path,
                node_id=3,
                listener=None,
                rack=None,
                controller=None,
                overrides={},
            ),
            ignoring=ClientError,
        )
        assert machines_of(brokers, [3, 2, 1]) == dict.fromkeys([1, 2, 3], "north"), (
            "a broker that does not answer is no error"
        )
    assert machine_in(tmp_path) == "north"
    with Admin(cluster.bootstrap_servers) as admin:
        assert "all brokers of the machine north" in str(admin.diagnose().findings)


def test_the_first_node_of_a_machine_is_prepared_again_beside_its_further_brokers(
    brokers: Brokers, tmp_path: Path
) -> None:
    prepare_machine(brokers, home := tmp_path / "m", tmp_path / "a")
    (home / "server.properties").unlink()
    assert prepare_joining_node(brokers, home, node_id=5).further_ids == (5001,)
    assert machine_in(home) == "machine-5"
    assert len({read_properties(config)["metrics.listener"] for config in configs_in(home)}) == 2


@pytest.mark.parametrize("given", [None, "a", "a/node-5"], ids="given={}".format)
def test_a_replaced_first_node_stays_on_the_disks_of_its_machine(
    brokers: Brokers, tmp_path: Path, given: str | None
) -> None:
    prepare_machine(brokers, home := tmp_path / "m", disk := tmp_path / "a")
    (home / "server.properties").unlink()
    shutil.rmtree(disk / "node-5")
    node = prepare_joining_node(
        brokers, home, node_id=5, overrides={"log.dirs": str(tmp_path / given)} if given else {}
    )
    assert log_directories(read_properties(node.config)) == [disk / "node-5"]


def test_a_further_broker_beside_a_node_without_a_machine_gets_a_warning(
    brokers: Brokers, tmp_path: Path
) -> None:
    add_node(brokers, home := tmp_path / "m")
    assert "add broker.machine=NAME" in add_node(brokers, home / "node-1001").warning
    for node in (
        add_node(brokers, home / "node-b"),
        prepare_joining_node(brokers, home / "node-4", node_id=4),
    ):
        assert machine_in(node.config.parent) is None
        assert node.warning is None


@pytest.mark.parametrize("given", ["b", "b/node-5002"])
def test_a_further_broker_has_one_folder_on_a_disk_of_its_own(
    brokers: Brokers, tmp_path: Path, given: str
) -> None:
    prepare_machine(brokers, home := tmp_path / "m", tmp_path / "a")
    node = add_node(brokers, home / "node-5002", overrides={"log.dirs": str(tmp_path / given)})
    assert log_directories(read_properties(node.config)) == [tmp_path / "b" / "node-5002"]


@pytest.mark.skipif(
    sys.platform == "win32" or os.geteuid() != 0, reason="only root can give files away"
)
def test_what_root_adds_to_a_machine_belongs_to_the_owner_of_its_directory(
    brokers: Brokers, tmp_path: Path
) -> None:
    prepare_machine(brokers, home := tmp_path / "m", disk := tmp_path / "a")
    os.chown(home, 4321, 4321)
    add_node(brokers, home / "node-5002", node_id=5002)
    assert {
        path.stat().st_uid
        for place in (home, disk)
        for path in (place / "node-5002", *place.glob("node-5002/**/*"))
    } == {4321}
    assert disk.stat().st_uid == 0


def test_a_further_broker_is_not_replaced_before_the_first_node_of_its_machine(
    brokers: Brokers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.ops.local.nodes.replacing.check_replaceable", lambda *_, **__: [])
    monkeypatch.setattr("raftlog.ops.local.nodes.replacing.find_broker", lambda *_: None)
    with pytest.raises(ClientError, match="gets its disks from the first node"):
        replace_node(
            brokers,
            tmp_path / "node-5001",
            node_id=5001,
            listener=None,
            rack=None,
            controller=None,
            overrides={"broker.machine": "north"},
        )


def test_a_machine_whose_name_is_loopback_advertises_the_name(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert joining._own_host(brokers) == "127.0.0.1"
    monkeypatch.setattr(brokers.client(), "address", "north:9092")
    assert joining._own_host(brokers) == "north"
