"""Replication that nobody has chosen follows the machines, and the doctor names what does not."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor import directory
from raftlog.ops.local.files.node_files import cluster_settings
from raftlog.ops.local.growth import has_unchosen_replication
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.up import Observer, Ready, Stop, open_cluster, run_cluster
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import catch_up, eventually

pytestmark = pytest.mark.usefixtures("built_in_defaults")


def test_the_advice_of_the_doctor_raises_the_replication() -> None:
    with (
        Cluster(3, settings=cluster_settings(1)) as cluster,
        Admin(cluster.bootstrap_servers) as admin,
    ):

        def common() -> dict[str, str]:
            return dict(cluster.node(1).image.broker_configs(1))

        def notes() -> list[str]:
            catch_up(cluster)
            return [note for note in admin.diagnose().notes if "replica" in note]

        admin.create_topic("old", replication_factor=2)
        (note,) = notes()
        assert "default.replication.factor is 1" in note
        run_here(*note.split("`")[1].split()[1:], "-b", cluster.bootstrap_servers)
        eventually(lambda: common().get("auto.replication.factor") == "3")
        assert common()["min.insync.replicas"] == "2"
        admin.create_topic("new")
        assert not notes()
        minimum = admin.describe_configs("topic", "old")["min.insync.replicas"]
        assert (minimum.value, minimum.source) == ("1", "default")
        assert len(cluster.node(1).image.topics["new"].partitions[0].replicas) == 3


@pytest.mark.parametrize(
    "chosen", [{}, {"auto.replication.factor": "0"}, {"offsets.topic.replication.factor": "3"}]
)
def test_a_choice_of_the_owner_stays(chosen: dict[str, str]) -> None:
    with (
        Cluster(1, settings=cluster_settings(1) | chosen) as cluster,
        Brokers(Session(cluster.bootstrap_servers)) as brokers,
    ):
        assert has_unchosen_replication(brokers, machine_count=1) == (not chosen)


def test_the_doctor_takes_no_default_from_a_file_that_up_has_overridden(tmp_path: Path) -> None:
    class Creating(Observer):
        def ready(self, ready: Ready) -> None:
            run_here("topics", "create", "orders", "-b", ready.bootstrap_servers)
            stop.request()

    stop = Stop()
    options = UpOptions(
        directory=tmp_path,
        nodes=1,
        base_port=free_ports(3)[0],
        console=False,
        settings={"log.retention.hours": "1"},
    )
    with open_cluster(options) as cluster:
        run_cluster(cluster, Creating(), stop)
    facts = directory.read_directory(tmp_path)
    assert facts.topic_setting("orders", "retention.ms") is None
    assert facts.topic_setting("orders", "cleanup.policy") == "delete"
    assert any("retention.ms is not checked" in note for note in facts.notes)
