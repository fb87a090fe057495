"""Clusters in test suites that change their process.

Such suites replace Python's threads or sockets, fork, or change the working directory.
"""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
from pathlib import Path

import pytest
from kafka import KafkaProducer

from raftlog.testing import Cluster

TIMEOUT_S = 120

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys
if len(sys.argv) > 1: sys.modules["uvloop"] = None
import gevent
from kafka import KafkaProducer
from raftlog.testing import AsyncCluster, Cluster

def produce(servers):
    producer = KafkaProducer(bootstrap_servers=servers)
    producer.send("orders", b"tea").get(60)
    producer.close()

async def use(cluster):
    await cluster.create_topic("invoices")
    return await cluster.records("invoices")

with Cluster(1) as cluster:
    greenlet = gevent.spawn(produce, cluster.bootstrap_servers)
    assert [record.value for record in cluster.records("orders", count=1)] == [b"tea"]
    greenlet.get()
    with cluster.kill(1):
        assert cluster.running == []
    assert asyncio.run(use(AsyncCluster(of=cluster))) == []
"""

# The time changes before raftlog is imported, because raftlog imports much only when it is needed.
OTHER_TIME = """
import asyncio, datetime, sys, time
import freezegun, pytest, time_machine
sys.modules["uvloop"] = None

def use(cluster, topic, year):
    years = []

    async def handle(job):
        await asyncio.sleep(0.001)
        years.append(job.data.get("at", datetime.date.today()).year)

    servers = cluster.bootstrap_servers
    with raftlog.Admin(servers, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, [{"at": datetime.datetime.now()}])
        # Clients in pure Python stamp their records like this.
        admin.produce(topic, [raftlog.Record("{}", timestamp_ms=1000 * int(time.time()))])
        assert len(list(admin.consume(topic))) == 2
    options = {"until_empty": True, "bootstrap_servers": servers, "timeout_s": 60}
    options["value_type"] = dict[str, datetime.datetime]
    raftlog.work(topic, handle, group=topic, **options)
    raftlog.work(topic, handle, group=f"{topic}-ordered", ordered=True, **options)
    assert years == 4 * [year]

with freezegun.freeze_time("2001-06-01"):
    import raftlog, raftlog.testing
    cluster = raftlog.testing.Cluster(1).__enter__()
    use(cluster, "frozen", 2001)
for year in (2001, 2090):
    with time_machine.travel(datetime.date(year, 6, 1), tick=False):
        use(cluster, f"in-{year}", year)
with freezegun.freeze_time("2090-06-01"):
    use(cluster, "frozen-later", 2090)
    with cluster.disconnect("Metadata"), pytest.raises(raftlog.Unreachable):
        raftlog.Admin(cluster.bootstrap_servers, timeout_s=0.2).list_topics()
cluster.close()
"""

BLOCKED_SOCKETS = """
import sys
import pytest
from confluent_kafka import Producer
sys.modules["uvloop"] = None
from raftlog.testing import KafkaContainer

def use(cluster):
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    producer.produce("orders", b"tea")
    assert producer.flush(60) == 0

def test_a_start_without_sockets_says_what_to_do():
    with pytest.raises(Exception, match="pytest-socket blocks .* --allow-hosts=127.0.0.1"):
        KafkaContainer().start()

@pytest.mark.enable_socket
def test_sockets_are_allowed(raftlog_shared_cluster):
    use(raftlog_shared_cluster)

def test_a_running_cluster_goes_on(raftlog_shared_cluster):
    with raftlog_shared_cluster.kill(2):
        pass
    use(raftlog_shared_cluster)
"""

pytestmark = pytest.mark.long


@pytest.mark.parametrize("options", [[], ["without uvloop"]], ids=["default", "without-uvloop"])
def test_greenlets_go_on_while_the_test_waits_for_the_cluster(options: list[str]) -> None:
    pytest.importorskip("gevent", reason="needs gevent")
    subprocess.run([sys.executable, "-c", GREENLETS, *options], check=True, timeout=TIMEOUT_S)


def test_blocked_sockets(tmp_path: Path) -> None:
    pytest.importorskip("pytest_socket", reason="needs pytest-socket")
    (tmp_path / "test_blocked.py").write_text(BLOCKED_SOCKETS)
    run = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "--disable-socket",
        "--allow-unix-socket",
        "test_blocked.py",
    ]
    ended = subprocess.run(run, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert "3 passed" in ended.stdout, ended.stdout


def test_the_working_directory_may_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Cluster(1, directory="data") as cluster:
        cluster.create_topic("orders")
        (tmp_path / "other").mkdir()
        monkeypatch.chdir(tmp_path / "other")
        cluster.kill(1).end()
        assert cluster.records("orders") == []


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_node_can_be_killed_after_a_fork() -> None:
    fork = multiprocessing.get_context("fork")
    answers = fork.Queue()
    end = fork.Event()

    def use_in_child(cluster: Cluster) -> None:
        producer = KafkaProducer(bootstrap_servers=cluster.bootstrap_servers)
        producer.send("orders", b"tea").get(60)
        try:
            cluster.records("orders")
        except RuntimeError as error:
            answers.put(str(error))
        end.wait(TIMEOUT_S)

    with Cluster(1) as cluster:
        child = fork.Process(target=use_in_child, args=(cluster,))
        child.start()
        assert "the cluster runs in the process from which this one was forked" in answers.get(
            timeout=TIMEOUT_S
        )
        cluster.kill(1).end()  # The child must not keep its ports and locks.
        assert [record.value for record in cluster.records("orders")] == [b"tea"]
        end.set()
        child.join()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_cluster_can_start_after_a_fork() -> None:
    def use(cluster: Cluster) -> None:
        with cluster:
            cluster.create_topic("orders")
            producer = KafkaProducer(bootstrap_servers=cluster.bootstrap_servers)
            # A thread validates a first batch of this size.
            producer.send("orders", bytes(40_000)).get(60)
            producer.close()

    use(Cluster(1))
    child = multiprocessing.get_context("fork").Process(target=use, args=(Cluster(1),))
    child.start()
    child.join(TIMEOUT_S)
    assert child.exitcode == 0


def test_freezegun_and_time_machine_stop_neither_clusters_nor_clients_nor_workers() -> None:
    subprocess.run([sys.executable, "-c", OTHER_TIME], check=True, timeout=TIMEOUT_S)
