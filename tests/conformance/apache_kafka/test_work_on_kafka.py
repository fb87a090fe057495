"""`raftlog.work` on Apache Kafka 4.4, which has no backoff.

`raftlog http` and the console share the node.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

import raftlog
from raftlog import Admin, ClientError, Reject, work
from raftlog.base.config.group import KEYS as GROUP_KEYS
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from raftlog.ops.datadir.migration import OWN_GROUP_CONFIGS
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.kafka_node import JAVA, running_kafka
from tests.pipelines.jobs.http.senders.traffic import check_http_input
from tests.pipelines.jobs.mirror.mirror_helpers import Pair
from tests.pipelines.workers.deployments import check_deployments
from tests.pipelines.workers.later import check_jobs_for_later
from tests.pipelines.workers.workers import working
from tests.waiting import eventually


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


@pytest.fixture
def console(servers: str) -> Iterator[TestClient]:
    app = make_app(Session(servers, timeout_s=60))
    with TestClient(app, base_url="http://localhost:8080") as client:
        yield client


def check_move_to_raftlog(servers: str) -> None:
    """The finished queue arrives with its settings, and no job runs again."""
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        pair = Pair(servers, cluster.bootstrap_servers)
        assert "not copied" not in pair.copy("*", "--groups")
        assert "the share group jobs continues" in pair.command("promote")
        assert admin.describe_group("jobs").lag == 0
        configs = admin.describe_configs("group", "jobs")
        assert configs["share.record.lock.duration.ms"].value == "15000"


def check_ordered_workers(servers: str, admin: Admin) -> None:
    check_deployments(servers, "events", seed=0)
    assert any("group events has 24 dead letters" in each.text for each in admin.diagnose())
    assert admin.retry_dead_letters("events", force=True).count == 24
    again: list[Any] = []
    options = {"bootstrap_servers": servers, "timeout_s": 60}
    work("events", again.append, group="events", ordered=True, until_empty=True, **options)
    assert [each.topic for each in again] == ["events"] * 24


@pytest.mark.long
def test_an_outage_and_a_slow_job_cost_nothing(
    servers: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftlog.work")
    tries = []
    done = []

    def handle(job: Any) -> None:
        tries.append(time.monotonic())
        if job.value == b"0":
            time.sleep(20)  # Longer than its lock.
        elif job.value == b"99":
            raise Reject
        elif tries[-1] < tries[0] + 12:
            raise ConnectionError
        done.append(int(job.value))

    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic("jobs", partitions=2)
        admin.alter_configs("group", "jobs", configs={"share.record.lock.duration.ms": 15000})
        # Kafka also delivers the offsets of the transactions' markers.
        admin.produce("jobs", map(str, range(100)), transactional_id="jobs", transaction_size=30)
        with working(servers, "jobs", handle, threads=4), working(servers, "jobs", handle):
            eventually(lambda: len(done) >= 99)
            eventually(lambda: admin.describe_group("jobs").lag == 0, ignoring=ClientError)
        assert sorted(done) == list(range(99))
        assert len(tries) <= 300
        assert [each.value for each in admin.consume("dlq.jobs")] == [b"99"]
        check_move_to_raftlog(servers)
        check_ordered_workers(servers, admin)
        check_jobs_for_later(servers, admin, "later")
    assert "the worker delays failed jobs itself" in caplog.text
    warnings = [each.getMessage() for each in caplog.records if each.levelno > logging.INFO]
    assert "lock" not in "".join(warnings)


@pytest.mark.long
def test_records_arrive_over_http(servers: str, tmp_path: Path) -> None:
    with Admin(servers, timeout_s=60) as admin:
        check_http_input(servers, admin, tmp_path)


@pytest.mark.long
def test_the_console_keeps_the_partitions_of_a_java_producer(
    servers: str, console: TestClient
) -> None:
    keys = [f"k{number}" for number in range(6)]
    producer = [
        *JAVA,
        "-cp",
        os.environ["KAFKA_CLASSPATH"],
        "org.apache.kafka.tools.ConsoleProducer",
    ]
    producer += ["--bootstrap-server", servers, "--topic", "placed"]
    producer += ["--reader-property", "parse.key=true"]
    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic("placed", partitions=6)
        lines = "".join(f"{key}\tnew\n" for key in keys)
        subprocess.run(producer, input=lines, text=True, check=True, timeout=120)
        originals = {each.key: each for each in admin.consume("placed")}
        assert len(originals) == len(keys)

        for key in keys:
            original = originals[key.encode()]
            place = f"{original.partition}/{original.offset}"
            console.post(f"/topics/placed/records/{place}")
            console.post(f"/topics/placed/send?like={place}", data={"key": key, "value": "paid"})
            console.post("/topics/placed/send", data={"key": key, "value": "shipped"})
        records = list(admin.consume("placed"))
    for stored_key, original in originals.items():
        history = [(each.partition, each.value) for each in records if each.key == stored_key]
        values = (b"new", b"new", b"paid", b"shipped")
        assert history == [(original.partition, value) for value in values]


@pytest.mark.long
def test_the_pages_of_the_console(servers: str, console: TestClient) -> None:
    console.post("/create-topic", data={"name": "shown", "partitions": "1"})
    for state in ("new", "paid"):
        sent = console.post("/topics/shown/send", data={"value": f'{{"state": "{state}"}}'})
        assert "The record was written" in sent.text
    with Admin(servers, timeout_s=60) as admin:
        assert len(list(admin.consume("shown", group="viewers"))) == 2

    topic_pages = ("partitions", "settings", "groups", "summary", "send", "records/0/1")
    expected = {f"/topics/shown/{page}": "shown" for page in topic_pages} | {
        "/": "Overview",
        "/attention": "",
        "/pipeline": "Pipeline",
        "/cluster": "Cluster",
        "/brokers/1": servers,
        "/topics": "/topics/shown",
        "/topics/shown/export.jsonl": "paid",
        "/groups": "/groups/viewers",
        "/groups/viewers": "/topics/shown",
        "/groups/viewers/reset": "Preview",
        "/jobs": "Jobs",
        "/access": "Users",
        "/access/acls": "no authorizer",
        "/access/quotas": "Quotas",
        "/access/transactions": "Transactions",
    }
    for path, text in expected.items():
        answer = console.get(path)
        assert (answer.status_code, text in answer.text) == (200, True), (path, answer.text)
    found = console.get("/topics/shown", params={"where": "state=paid"}).text
    assert re.findall(r'<tr id="r(\d+-\d+)"', found) == ["0-1"]


@pytest.mark.long
def test_each_config_of_kafkas_topics_and_groups_exists_or_is_a_listed_difference(
    servers: str,
) -> None:
    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic("configs")
        of_topic = eventually(
            lambda: admin.describe_configs("topic", "configs"), ignoring=ClientError
        )
        of_group = admin.describe_configs("group", "configs")
        # Kafka does not describe its internal configs, but it takes them.
        for name in GROUP_KEYS.keys() - of_group.keys():
            if not name.startswith(OWN_GROUP_CONFIGS):  # `migrate to-kafka` names those.
                admin.alter_configs(
                    "group", "configs", configs={name: 60_000 if ".ms" in name else 1}
                )
    assert sorted(of_topic.keys() - TOPIC_KEYS.keys()) == []
    differences = (Path(raftlog.__file__).parent / "docs/reference/compatibility.md").read_text()
    lacking = of_group.keys() - GROUP_KEYS.keys()
    assert sorted(name for name in lacking if f"`{name}`" not in differences) == []


@pytest.mark.long
def test_a_look_at_a_queue_loses_no_job(servers: str) -> None:
    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic("looked-at")
        admin.produce("looked-at", ["waiting"])
        look = ("consume", "looked-at", "--share-group", "lookers", "--reject", "--count", "1")
        assert run_here(*look, "-b", servers) == ("waiting\n", "")
        letters = eventually(lambda: list(admin.consume("dlq.lookers")))
        assert [each.value for each in letters] == [b"waiting"]
