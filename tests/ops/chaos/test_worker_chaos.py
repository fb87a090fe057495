"""Workers of `raftlog.work` and nodes as real processes, with and without kills."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from clusters.local_cluster import running_cluster

from raftlog import Admin, ClientError, Record
from tests.pipelines.workers.workers import QUICK_RETRIES
from tests.seeds import sized
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.failover

ROUNDS = sized(ci=2, soak=6)  # Two rounds kill one node, and then all nodes.
JOBS_PER_ROUND = 300
WORKER = """
import sys, time, raftlog

def bill(job):
    number = int(job.value)
    if number % 100 == 0:
        raise raftlog.Reject if number % 200 else ConnectionError
    with open("started", "a") as file:
        file.write(f"{number}\\n")
    time.sleep(number % 7 / 50)
    with open("done", "a") as file:
        file.write(f"{number}\\n")

raftlog.work("jobs", bill, group="billing", threads=4, bootstrap_servers=sys.argv[1])
"""


@pytest.mark.long
@pytest.mark.seeded
@pytest.mark.parametrize("kills", [False, True], ids=["deployments", "kills"])
@pytest.mark.usefixtures("few_partitions")
def test_each_job_is_done_or_a_dead_letter(tmp_path: Path, kills: bool) -> None:
    def start() -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", WORKER, cluster.bootstrap_servers]
        with (tmp_path / "workers.log").open("ab") as log:
            return subprocess.Popen(command, cwd=tmp_path, stderr=log)

    def noted(name: str) -> Counter[int]:
        return Counter(map(int, (tmp_path / name).read_text().split()))

    def disturb(turn: int) -> None:
        worker = workers[turn % 3]
        assert worker.poll() is None, (tmp_path / "workers.log").read_text()
        if not kills:
            worker.terminate()
            assert worker.wait(WAIT_S) == 0
        else:
            worker.kill()
            worker.wait()
            kills_all = turn == ROUNDS // 2
            nodes = list(cluster.nodes) if kills_all else [rng.choice(list(cluster.nodes))]
            for node_id in nodes:
                cluster.kill(node_id)
            cluster.start(*nodes)
            cluster.wait_ready()
        workers[turn % 3] = start()

    rng = Random(1)
    node_count = 3 if kills else sized(ci=1, soak=3)  # A deployment disturbs only the workers.
    (tmp_path / "done").touch()
    with (
        running_cluster(node_count, settings={} if kills else PATIENT) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
    ):
        admin.create_topic("jobs", partitions=3)
        admin.alter_configs("group", "billing", configs=QUICK_RETRIES)
        workers = [start() for _ in range(3)]
        try:
            for turn in range(ROUNDS):
                eventually(
                    lambda: len(admin.describe_group("billing").members) >= 3, ignoring=ClientError
                )
                numbers = range(turn * JOBS_PER_ROUND, (turn + 1) * JOBS_PER_ROUND)
                admin.produce("jobs", [Record(str(each), key=str(each)) for each in numbers])
                eventually(lambda first=numbers[0]: len(noted("done")) > first + 30)
                disturb(turn)
            eventually(lambda: admin.describe_group("billing").lag == 0, ignoring=ClientError)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
        letters = Counter(int(each.value or b"") for each in admin.consume("dlq.billing"))

    jobs = range(ROUNDS * JOBS_PER_ROUND)
    assert set(letters) == set(jobs[::100])
    assert set(noted("done") + letters) == set(jobs)
    if not kills:
        assert noted("started") + letters == Counter(jobs)
