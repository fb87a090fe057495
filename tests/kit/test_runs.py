"""Whole Python processes that use the test kit: what they print, and that they clean up."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

import pytest

from raftlog.testing import Cluster

TESTS = """
import os
import unittest

from confluent_kafka import Producer

from raftlog.testing import Cluster


class TestShop(unittest.TestCase):
    def test_with_unittest(self):
        with Cluster(1) as cluster:
            cluster.create_topic("orders")
            self.assertEqual(cluster.records("orders"), [])


def test_that_fails(raftlog_shared_cluster):
    producer = Producer({"bootstrap.servers": raftlog_shared_cluster.bootstrap_servers})
    producer.produce("orders", b"x" * 1000, key="größe")
    producer.flush(30)
    assert len(raftlog_shared_cluster.records("orders")) == 2


def test_after_it(raftlog_shared_cluster):
    assert "orders" not in raftlog_shared_cluster.describe()
"""
UNCLOSED = (
    "from raftlog.testing import Cluster; cluster = Cluster(1); cluster.start(); "
    "print(cluster.directory, flush=True);"
)


def test_a_failed_test_shows_the_last_records(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(TESTS, encoding="utf-8")
    (tmp_path / "conftest.py").write_text(
        "import pytest\n@pytest.fixture(scope='session')\n"
        "def raftlog_cluster_options(): return {'nodes': 1}\n"
    )
    command = [sys.executable, "-X", "utf8", "-m", "pytest", "-p", "no:cacheprovider"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, encoding="utf-8")
    assert "1 failed, 2 passed" in run.stdout
    assert "topic orders: 1 partition, the last records:\n  0@0  größe: xxxxxx" in run.stdout
    assert "x… (1000 bytes)" in run.stdout
    assert "Produce acks all, orders-0 1 record → orders-0 offset 0" in run.stdout


def test_an_unclosed_cluster_does_not_outlive_its_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # In the usual place, the process of another test could delete the leftover first.
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    killed = subprocess.run(
        [sys.executable, "-c", UNCLOSED + "import os; os.kill(os.getpid(), 9)"],
        capture_output=True,
        text=True,
    )
    assert os.path.exists(killed.stdout.strip())
    ended = subprocess.run(
        [sys.executable, "-c", UNCLOSED], capture_output=True, text=True, timeout=60
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert not os.path.exists(ended.stdout.strip())
    # The next process that started a cluster has deleted it.
    assert not os.path.exists(killed.stdout.strip())


def test_a_cluster_that_does_not_run_says_so() -> None:
    cluster = Cluster(1)
    for use in (lambda: cluster.bootstrap_servers, lambda: cluster.records("orders")):
        with pytest.raises(RuntimeError, match="is not started: write `with Cluster"):
            use()
    with cluster:
        with pytest.raises(RuntimeError, match="started only once"):
            cluster.start()
        for node_id, problem in {
            1: "node 1 runs already",
            2: "no node 2: the cluster has 1",
        }.items():
            with pytest.raises(ValueError, match=problem):
                cluster.restart(node_id)
    with pytest.raises(RuntimeError, match="the cluster is closed"):
        cluster.records("orders")


def test_pytest_does_not_rewrite_the_modules_of_the_cluster() -> None:
    assert isinstance(sys.modules[Cluster.__module__].__loader__, SourceFileLoader)


def test_a_notebook_can_use_a_cluster_while_its_event_loop_runs() -> None:
    async def cell() -> int:
        with Cluster(1) as cluster:
            cluster.create_topic("orders")
            return len(cluster.records("orders"))

    assert asyncio.run(cell()) == 0
