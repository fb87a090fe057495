"""Disks and machines that are gone, on real processes.

Where `doctor` or an error gives advice, the test follows it.
"""

import contextlib
import json
import shlex
import shutil
import signal

import pytest
from clusters.local_cluster import LocalCluster
from command_line import CommandLine, produce
from raftlog_cli.main import run

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import prepare_data_directory, read_properties
from tests.waiting import eventually

pytestmark = pytest.mark.failover

COUNT = 100


class Operator:
    """Three nodes with two disks each. `orders` is on the second disks."""

    def __init__(self, cluster, capfd):
        self.cluster = cluster
        self.capfd = capfd
        self.cli = CommandLine(cluster, capfd)

    def disk(self, node_id):
        return self.cluster.nodes[node_id].directory / "b"

    def fill(self, *configs):
        self.cluster.start()
        self.cluster.wait_ready()
        for topic in ("first", "orders"):
            self.cli(
                "topics",
                "create",
                topic,
                "--replica-assignment",
                "1:2:3",
                *(f"--config={config}" for config in configs),
            )
        produce(self.cluster, "orders", {0: COUNT}, size=40_000)
        self.until_healthy()
        assert (self.disk(1) / "orders-0").exists()

    def partition(self):
        return self.cluster.metadata(topic="orders").topics[0].partitions[0]

    def until(self, condition):
        return eventually(condition, ignoring=ClientError)

    def until_healthy(self, replicas=3):
        self.until(lambda: len(self.partition().isr_nodes) == replicas)
        self.until(lambda: self.end() == COUNT)

    def end(self):
        run(["-b", self.cluster.bootstrap_servers, "--json", "offsets", "orders"])
        with contextlib.suppress(ValueError, LookupError):
            return json.loads(self.capfd.readouterr().out)["offsets"][0]["latest"]

    def findings(self, *arguments):
        return self.cli.json("doctor", *arguments, status=1)["findings"]

    def follow(self, command):
        program, *arguments = shlex.split(command)
        assert program == "raftlog"
        return self.cli(*arguments)

    def lose_power(self):
        for node in self.cluster.nodes.values():
            node.process.send_signal(signal.SIGSTOP)
        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id)


@pytest.fixture
def operator(tmp_path, capfd):
    home = tmp_path / "a cluster"
    settings = {
        "log.dirs": f"{home}/node-{{node}}/data,{home}/node-{{node}}/b",
        "unclean.recovery.timeout.ms": "1000",
    }
    with LocalCluster(3, directory=home, settings=settings) as cluster:
        yield Operator(cluster, capfd)


def test_a_node_does_not_start_without_its_disk_until_a_new_one_is_accepted(operator):
    cluster = operator.cluster
    operator.fill("min.insync.replicas=1")
    # First: the last node to stop may have acknowledged records alone.
    cluster.nodes[1].process.terminate()
    cluster.nodes[1].process.wait()
    cluster.stop()
    shutil.rmtree(operator.disk(1))
    operator.disk(1).mkdir()
    cluster.start()
    assert cluster.nodes[1].process.wait(120) == 1
    assert list(operator.disk(1).iterdir()) == []
    advice = cluster.nodes[1].log.read_text().splitlines()[-1].rpartition("first: ")[2]
    first = operator.findings(str(cluster.nodes[1].directory))[0]
    assert first["finding"] == f"the log directory {operator.disk(1)} is empty"
    assert first["cures"][0]["command"] == advice
    operator.follow(advice)
    cluster.start(1)
    operator.until_healthy()
    assert not (operator.disk(1) / "raftlog-accept").exists()


@pytest.mark.long
@pytest.mark.parametrize("loss", ["dropped from log.dirs", "log removed"])
def test_a_lost_log_stays_offline_until_it_is_accepted(operator, loss):
    cluster = operator.cluster
    config = operator.cluster.nodes[1].config
    operator.fill("min.insync.replicas=1", "segment.bytes=1048576")
    cluster.nodes[1].process.terminate()
    cluster.nodes[1].process.wait()
    cluster.stop()
    if loss == "log removed":
        shutil.rmtree(operator.disk(1) / "orders-0")
    else:
        config.write_text(config.read_text().replace(f",{operator.disk(1)}", ""))
    cluster.start()
    cluster.wait_ready()
    operator.until(
        lambda: (
            operator.partition().offline_replicas == (1,)
            and len(operator.partition().isr_nodes) == 2
        )
    )
    assert not list(cluster.nodes[1].directory.glob("data/orders-0"))
    assert "raftlog disk accept" in cluster.nodes[1].log.read_text()
    first = operator.findings("--ignore", "set-aside")[0]
    assert first["finding"] == "broker 1 has no log for partition orders-0"
    assert "the node copies" in operator.follow(first["cures"][0]["command"])
    operator.until_healthy()
    assert "nothing was accepted" in operator.follow(first["cures"][0]["command"])


@pytest.mark.long
def test_a_removed_segment_comes_back_from_the_other_replicas(operator):
    cluster = operator.cluster
    operator.fill("min.insync.replicas=1", "segment.bytes=1048576")
    cluster.stop()

    def segments():
        return sorted(operator.disk(1).glob("orders-0/*.log"))

    def batches():  # The repair may put them into other files.
        return b"".join(segment.read_bytes() for segment in segments())

    stored = batches()
    segments()[1].unlink()
    cluster.start()
    cluster.wait_ready()
    eventually(lambda: batches() == stored, "the repair", ignoring=FileNotFoundError)
    operator.until_healthy()


@pytest.mark.long
def test_a_controller_continues_with_a_new_first_disk(operator):
    cluster = operator.cluster
    disk = operator.cluster.nodes[1].directory / "data"
    operator.fill("min.insync.replicas=2")
    # More than are created at once.
    operator.cli("topics", "create", "many", "--partitions", "40", "--replication-factor", "3")
    operator.until(lambda: len(list(disk.parent.glob("*/many-*"))) == 40)
    cluster.kill(1)
    shutil.rmtree(disk)
    disk.mkdir()
    operator.follow(operator.findings(str(disk.parent))[0]["cures"][0]["command"])
    cluster.start(1)
    operator.until(
        lambda: (
            len(list(disk.parent.glob("*/many-*"))) == 40 and not cluster.under_replicated("many")
        )
    )
    operator.until_healthy()


@pytest.mark.long
def test_a_node_continues_with_a_new_disk_in_place_of_all(operator):
    cluster = operator.cluster
    home = operator.cluster.nodes[1].directory
    operator.fill("min.insync.replicas=2")
    cluster.kill(1)
    for disk in ("data", "b"):
        shutil.rmtree(home / disk)
        (home / disk).mkdir()
    first = operator.findings(str(home))[0]
    assert first["finding"] == f"the log directory {home / 'data'} is empty"
    operator.follow(first["cures"][0]["command"])
    cluster.start(1)
    operator.until(lambda: list(home.glob("*/orders-0")))
    operator.until_healthy()


@pytest.mark.long
def test_a_durable_cluster_comes_back_with_two_of_three_machines(operator):
    cluster = operator.cluster
    operator.fill("flush.messages=1", "min.insync.replicas=2")
    operator.until(
        lambda: all(
            '"orders-0"' in (operator.disk(node_id) / "raftlog-directory.json").read_text()
            for node_id in (1, 2)
        )
    )
    operator.lose_power()
    cluster.start(1, 2)
    operator.until_healthy(replicas=2)


@pytest.mark.long
def test_without_a_proof_the_operator_decides_and_an_empty_node_never_wins(operator):
    cluster = operator.cluster
    dead = operator.cluster.nodes[1]
    # With 2, the others have a proof if the empty node happens to leave the ISR first.
    operator.fill("min.insync.replicas=3")
    operator.lose_power()
    cluster_id = read_properties(dead.directory / "data" / "meta.properties")["cluster.id"]
    for disk in ("data", "b"):
        shutil.rmtree(dead.directory / disk)
    prepare_data_directory(dead.directory / "data", cluster_id=cluster_id, node_id=1)
    cluster.start(2, 3)
    operator.until(lambda: operator.partition().leader_id == -1)
    cluster.start(1)
    cluster.wait_ready()
    operator.until(
        lambda: operator.partition().leader_id == -1 and not operator.partition().offline_replicas
    )
    first = operator.findings()[0]
    assert first["check"] == "leaderless"
    election = first["cures"][0]["command"]
    assert f"records from offset {COUNT} on" in operator.follow(f"{election} --yes")
    operator.until_healthy()
