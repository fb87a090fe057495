"""Dead letters are reported, retried and dismissed, on raftlog and on Apache Kafka."""

from __future__ import annotations

import json
import shlex
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

import raftlog
from raftlog import Admin, ClientError, Record
from raftlog.base.dead_letters import ENABLE, TOPIC_NAME
from raftlog.clients.records.dead_letters.letters import OpenLetters
from raftlog.clients.records.dead_letters.names import retry_topic
from raftlog.clients.records.dead_letters.originals import ORIGIN_HEADERS
from raftlog.clients.records.dead_letters.retrying import Retry
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.kafka_node import running_kafka
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

SETTINGS = {
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "group.share.min.heartbeat.interval.ms": "100",
    "group.share.heartbeat.interval.ms": "100",
}


@dataclass
class Queue:
    """A share group that has the name of its topic."""

    servers: str
    admin: Admin
    name: str

    @property
    def letters(self) -> str:
        return f"dlq.{self.name}"

    @property
    def retries(self) -> str:
        return f"retry.{self.name}.{self.name}"

    def run(self, *arguments: str, status: int = 0) -> str:
        return "".join(run_here("-b", self.servers, "--timeout", "60", *arguments, status=status))

    def take(self, topic: str, count: int, how: Any) -> list[Any]:
        return list(
            self.admin.consume(
                topic, share_group=self.name, count=count, acknowledge=how, follow=True
            )
        )

    def findings(self) -> list[str]:
        return [
            each.text for each in self.admin.diagnose() if f"group {self.name}" in each.subjects
        ]

    def apply_fix(self, word: str, *options: str) -> None:
        """Run the one command with this word that the doctor advises for the group."""
        own = [each for each in self.admin.diagnose() if f"group {self.name}" in each.subjects]
        (command,) = (fix.command for each in own for fix in each.fixes if word in fix.command)
        self.run(*shlex.split(command)[1:], *options)

    def write_letters(
        self, offsets: range, *, group: str = "", topic: str = "", copies: bool = True
    ) -> None:
        """Write letters as a broker does, to both partitions. A copy is the offset as text."""
        about = {"group": group or self.name, "topic": topic or self.name, "partition": "0"}
        headers = {f"__dlq.errors.{name}": value for name, value in about.items()}
        records = [
            Record(
                str(offset) if copies else None,
                headers=headers | {"__dlq.errors.offset": str(offset)},
                partition=offset % 2,
            )
            for offset in offsets
        ]
        self.admin.produce(self.letters, records)

    def retried(self, topic: str = "") -> list[int]:
        return sorted(int(job.value or b"") for job in self.admin.consume(topic or self.retries))


@pytest.fixture(scope="module", params=["raftlog", pytest.param("kafka", marks=pytest.mark.long)])
def servers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    if request.param == "kafka":
        with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
            yield address
        return
    with Cluster(1, SETTINGS) as cluster:
        yield cluster.bootstrap_servers


@pytest.fixture
def queue(servers: str) -> Iterator[Queue]:
    with Admin(servers, timeout_s=WAIT_S) as admin:
        made = Queue(servers, admin, f"jobs-{uuid.uuid4().hex[:8]}")
        admin.create_topic(made.name, partitions=1)
        admin.create_topic(made.letters, partitions=2, configs={ENABLE: "true"})
        configs = {TOPIC_NAME: made.letters, "share.auto.offset.reset": "earliest"}
        admin.alter_configs("group", made.name, configs=configs)
        # Kafka answers before its broker has applied the change.
        eventually(lambda: admin.describe_configs("group", made.name)[TOPIC_NAME].value)
        yield made


def test_letters_are_reported_until_they_are_retried_or_dismissed(queue: Queue) -> None:
    name = queue.name
    queue.admin.produce(name, [Record(value, key="k", headers={"trace": value}) for value in "ab"])
    queue.take(name, 2, "reject")
    for _ in range(2):
        eventually(lambda: queue.findings() == [f"group {name} has 2 dead letters in dlq.{name}"])
        assert "retried 2 dead letters" in queue.run("groups", "retry-dead-letters", name)
        assert queue.findings() == []
        assert queue.admin.retry_dead_letters(name).count == 0

        first, second = queue.take(queue.retries, 2, "reject")
        assert (first.key, first.value, second.value) == (b"k", b"a", b"b")
        assert first.headers == (
            ("trace", b"a"),
            ("__dlq.errors.topic", name.encode()),
            ("__dlq.errors.partition", b"0"),
            ("__dlq.errors.offset", b"0"),
        )

    eventually(lambda: len(list(queue.admin.consume(queue.letters))) == 6)
    dismissed = queue.run("--json", "groups", "dismiss-dead-letters", name, "--yes")
    assert json.loads(dismissed) == {"group": name, "count": 2, "dry_run": False}
    assert queue.findings() == []
    assert queue.admin.retry_dead_letters(name).count == 0
    assert len(list(queue.admin.consume(name))) == 2


def test_deleted_letters_are_reported_only_if_they_were_open(queue: Queue) -> None:
    name = queue.name
    queue.admin.produce(name, ["job"])
    queue.take(name, 1, "accept")
    queue.write_letters(range(4))
    queue.apply_fix("retention.ms=-1")
    queue.run("topics", "delete-records", queue.letters, "--offset", "0=1", "--yes")
    assert f"group {name} has lost up to 1 dead letter in dlq.{name}" in queue.findings()
    assert queue.admin.dismiss_dead_letters(name) == 3
    queue.run("topics", "delete-records", queue.letters, "--offset", "0=2", "--yes")
    assert queue.findings() == []

    queue.write_letters(range(4, 8, 2))
    queue.run("topics", "delete-records", queue.letters, "--offset", "0=4", "--yes")
    assert queue.findings() == [f"group {name} has lost up to 2 dead letters in dlq.{name}"]
    queue.apply_fix("dismiss", "--yes")
    assert queue.findings() == []


def test_groups_and_topics_share_a_dead_letter_topic(queue: Queue) -> None:
    other = "another group/ü"
    queue.admin.alter_configs("group", other, configs={TOPIC_NAME: queue.letters})
    queue.write_letters(range(3))
    queue.write_letters(range(3, 5), group=other)
    queue.write_letters(range(5, 7), topic="deleted")
    assert queue.admin.retry_dead_letters(queue.name).count == 5
    assert queue.retried() == [0, 1, 2]
    assert queue.retried(f"retry.{queue.name}.deleted") == [5, 6]
    assert queue.retried(*queue.admin.retry_dead_letters(other).topics) == [3, 4]


def test_a_retry_waits_until_the_leader_hosts_the_new_topic() -> None:
    with (
        Cluster(1, SETTINGS) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        queue = Queue(cluster.bootstrap_servers, admin, "jobs")
        admin.create_topic(queue.letters, partitions=2, configs={ENABLE: "true"})
        admin.alter_configs("group", queue.name, configs={TOPIC_NAME: queue.letters})
        queue.write_letters(range(2))
        cluster.fail("Produce", topic=queue.retries, error="UNKNOWN_TOPIC_OR_PARTITION", times=1)
        admin.retry_dead_letters(queue.name)
        assert queue.retried() == [0, 1]


def test_forwarded_headers_do_not_give_a_job_the_identity_of_another(queue: Queue) -> None:
    forwarded = dict(zip(ORIGIN_HEADERS, ["orders", "7", "9"], strict=True))
    queue.admin.produce(queue.name, [Record(value, headers=forwarded) for value in "01"])
    queue.write_letters(range(2))
    queue.admin.retry_dead_letters(queue.name)
    origins = [
        [value for name, value in job.headers if name in ORIGIN_HEADERS]
        for job in queue.admin.consume(queue.retries)
    ]
    assert sorted(origins) == [[queue.name.encode(), b"0", offset] for offset in (b"0", b"1")]


def test_only_the_letters_that_were_shown_are_dismissed(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def confirm(question: str, *, yes: bool) -> None:
        assert "22 dead letters" in question
        queue.write_letters(range(22, 23))

    monkeypatch.setattr("raftlog_cli.commands.groups.dead_letters.confirm", confirm)
    queue.write_letters(range(22))
    assert "and 2 more" in queue.run("groups", "dismiss-dead-letters", "--yes", queue.name)
    assert queue.run("groups", "dismiss-dead-letters", queue.name, "--dry-run").splitlines() == [
        f"{queue.letters}-0 offset 11: 22",
        f"would dismiss 1 dead letter of group {queue.name}",
    ]
    assert queue.admin.retry_dead_letters(queue.name).count == 1


def test_a_reset_rewinds_a_retry_topic_only_if_it_is_named(queue: Queue) -> None:
    def reset(**how: Any) -> dict[str, int | None]:
        changes = queue.admin.reset_offsets(queue.name, **how).changes
        return {change.partition.topic: change.new for change in changes}

    queue.admin.produce(queue.name, ["job"])
    queue.take(queue.name, 1, "reject")
    eventually(lambda: queue.admin.retry_dead_letters(queue.name).count)
    assert reset(to="latest") == {queue.name: 1, queue.retries: 1}
    assert reset(to="earliest") == {queue.name: 0}
    assert reset(to="earliest", partitions=queue.retries) == {queue.retries: 0}


@pytest.mark.long
def test_a_topic_without_a_worker_in_a_running_group(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.base.lateness.LATE_AFTER_S", 0)
    name = queue.name
    other = f"{name}-other"
    queue.admin.create_topic(other, partitions=1)
    queue.admin.produce(other, ["job"])
    queue.admin.produce(name, ["bad"])
    queue.take(name, 1, "reject")
    queue.admin.produce(name, ["late"])
    with closing(queue.admin.consume(other, share_group=name, follow=True)) as worker:
        next(worker)
        eventually(lambda: queue.admin.retry_dead_letters(name).count)
        (finding,) = queue.findings()
    assert f"has no worker for 2 jobs in {name}" in finding
    assert queue.retries in finding


@pytest.mark.long
@pytest.mark.parametrize("servers", ["raftlog"], indirect=True)
def test_deleted_jobs_are_reported_even_if_the_group_wants_no_letters(queue: Queue) -> None:
    name = queue.name
    queue.admin.produce(name, ["good", "bad"])
    queue.take(name, 1, "accept")  # A reader would give a new group a dead-letter topic.
    queue.admin.alter_configs("group", name, unset=TOPIC_NAME)
    queue.take(name, 1, "reject")
    note = f"group {name} has given up 1 job without a dead letter"
    assert queue.findings() == []
    assert note in str(queue.admin.diagnose().notes)
    queue.run("configs", "set", "group", name, f"{TOPIC_NAME}=")
    assert queue.findings() == []
    assert note not in str(queue.admin.diagnose().notes)

    queue.admin.produce(name, ["a", "b", "c"])
    queue.run("topics", "delete-records", name, "--offset", "0=5", "--yes")
    assert queue.findings() == [f"group {name} has lost up to 3 jobs"]
    queue.admin.produce(name, ["new"])
    queue.take(name, 1, "accept")
    assert queue.findings() == [f"group {name} has lost up to 3 jobs"]


def test_an_interrupted_retry_continues(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(_: OpenLetters) -> None:
        raise KeyboardInterrupt

    queue.write_letters(range(250))
    with monkeypatch.context() as patch:
        patch.setattr(OpenLetters, "store_position", interrupt)
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                queue.admin.retry_dead_letters(queue.name)
    assert queue.admin.retry_dead_letters(queue.name).count == 50
    assert queue.retried() == list(range(250))
    queue.admin.delete_topic(queue.retries)
    assert queue.admin.retry_dead_letters(queue.name).count == 0


def test_retries_at_the_same_time_repeat_nothing(queue: Queue) -> None:
    def begin() -> Retry:
        brokers = queue.admin._brokers
        return Retry(brokers, OpenLetters(brokers, queue.name, queue.letters))

    queue.write_letters(range(3))
    first = begin()
    same = begin()
    queue.write_letters(range(3, 5))
    later = begin()
    first.run()
    same.run()
    with pytest.raises(ClientError, match="another retry"):
        later.run()
    begin().run()
    assert queue.retried() == [0, 1, 2, 3, 4]


def test_a_new_dead_letter_topic_has_a_new_position(queue: Queue) -> None:
    queue.write_letters(range(4))
    queue.admin.retry_dead_letters(queue.name)
    queue.admin.delete_topic(queue.letters)
    assert queue.admin.retry_dead_letters(queue.name).count == 0
    queue.admin.create_topic(queue.letters, partitions=2)
    queue.admin.close()
    queue.write_letters(range(4, 6))
    assert queue.admin.retry_dead_letters(queue.name).count == 2


def test_a_lost_job_is_reported_and_stops_no_other(queue: Queue) -> None:
    queue.admin.produce(queue.name, ["0", "1", "2" + " " * 2_000_000], compression="zstd")
    queue.run("topics", "delete-records", queue.name, "--offset", "0=1", "--yes")
    queue.write_letters(range(3), copies=False)
    said = queue.run("groups", "retry-dead-letters", queue.name, status=1)
    assert "1 job can't be retried" in said
    assert queue.retried() == [1, 2]


def test_a_retry_that_no_worker_would_get_is_refused(queue: Queue) -> None:
    queue.admin.produce(queue.name, ["0"])
    queue.write_letters(range(1))
    worker = queue.admin.consume(queue.name, share_group=queue.name, follow=True)
    next(worker)
    with pytest.raises(ClientError, match=f"subscribes to {queue.retries}"):
        queue.admin.retry_dead_letters(queue.name)
    worker.close()
    queue.admin.alter_configs("group", queue.name, unset="share.auto.offset.reset")
    assert queue.admin.retry_dead_letters(queue.name).count == 1
    assert queue.take(queue.retries, 1, "accept")[0].value == b"0"
    assert "no dead-letter topic" in queue.run("groups", "retry-dead-letters", "typo", status=1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("configs", "why"),
    [
        ({}, f"{ENABLE} is false"),
        (None, "it does not exist"),
        ({ENABLE: "true", "cleanup.policy": "compact"}, "it is compacted"),
    ],
)
def test_a_topic_that_takes_no_letters_is_named(queue: Queue, configs: Any, why: str) -> None:
    topic = f"{queue.letters}.new"
    if configs is not None:
        queue.admin.create_topic(topic, configs=configs)
    queue.admin.produce(queue.name, ["job"])
    queue.take(queue.name, 1, "accept")
    said = queue.run("configs", "set", "group", queue.name, f"{TOPIC_NAME}={topic}")
    assert f"topic {topic} can't take dead letters: {why}" in said
    (finding,) = eventually(queue.findings)
    assert finding in said
    queue.run(*said.partition("to fix it: raftlog ")[2].split())
    eventually(lambda: not queue.findings())


@pytest.mark.long
def test_a_worker_gets_its_retries_and_a_restart_changes_no_finding() -> None:
    done = []
    is_fixed = threading.Event()
    stop = threading.Event()

    def handle(job: Record) -> None:
        if job.value == b"malformed" or not is_fixed.is_set():
            raise raftlog.Reject
        done.append(job.value)

    def findings_after_restart() -> list[str]:
        cluster.kill(1)
        cluster.restart(1)
        eventually(lambda: not admin.diagnose().skipped, ignoring=ClientError)
        return queue.findings()

    with (
        Cluster(1, SETTINGS) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        queue = Queue(cluster.bootstrap_servers, admin, "jobs")
        admin.create_topic("jobs", partitions=1)
        admin.produce("jobs", ["good", "malformed"])
        with ThreadPoolExecutor() as pool:
            worker = pool.submit(
                raftlog.work,
                "jobs",
                handle,
                group="jobs",
                stop=stop,
                bootstrap_servers=queue.servers,
            )
            try:
                eventually(
                    lambda: queue.findings() == ["group jobs has 2 dead letters in dlq.jobs"]
                )
                is_fixed.set()
                assert admin.retry_dead_letters("jobs").count == 2
                eventually(lambda: queue.findings() and not admin.describe_group("jobs").lag)
            finally:
                stop.set()
        worker.result()
        assert done == [b"good"]
        assert findings_after_restart() == ["group jobs has 1 dead letter in dlq.jobs"]
        assert admin.dismiss_dead_letters("jobs") == 1
        assert findings_after_restart() == []


def test_retry_topics_have_distinct_and_legal_names() -> None:
    pairs = [
        ("a.b", "c"),
        ("a", "b.c"),
        ("a-b", "c"),
        ("g" * 300, "t" * 249),
        ("g" * 300, "t" * 248),
    ]
    names = {retry_topic(*pair) for pair in pairs}
    assert len(names) == len(pairs)
    assert max(map(len, names)) <= 249
