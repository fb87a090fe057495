"""`raftlog.work` in the test kit."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from typing import Any

import pytest
from confluent_kafka import Producer

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, NotAuthorized, NotFound, Reject
from raftlog.base.codes import ApiKey
from raftlog.pipelines.workers import handlers, worker
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS as SECURE
from tests.in_process import run_here
from tests.pipelines.workers.workers import QUICK_RETRIES, SHORT_LOCKS, working
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

NUMBERS = count()
CRASHING = """
import os, sys, time, raftlog
def handle(job):
    time.sleep(0.2)
    if job.value == b"bad":
        os._exit(9)
    time.sleep(0.2)
raftlog.work(sys.argv[2], handle, group=sys.argv[2], threads=8, bootstrap_servers=sys.argv[1])
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SHORT_LOCKS) as started:
        yield started


@pytest.fixture
def servers(cluster: Cluster) -> str:
    return cluster.bootstrap_servers


@pytest.fixture
def admin(servers: str) -> Iterator[Admin]:
    with Admin(servers, timeout_s=30) as opened:
        yield opened


@pytest.fixture
def name(cluster: Cluster) -> str:
    """The name of a new topic, and of its group."""
    cluster.create_topic(topic := f"jobs-{next(NUMBERS)}")
    return topic


def test_without_set_up_earlier_jobs_are_done_or_dead_letters(
    cluster: Cluster, servers: str, admin: Admin, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin.produce(name, ["a", "bad", "c"])
    runs = []

    def handle(job: Any) -> None:
        runs.append(job.value)
        if job.value == b"bad":
            raise Reject("no such customer")

    with working(servers, name, handle):
        cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert runs == [b"a", b"bad", b"c"]
    assert [each.value for each in cluster.records(f"dlq.{name}", count=1)] == [b"bad"]
    (line,) = (each.message for each in caplog.records if each.name == "raftlog.work")
    assert f"{name}-0@1 is rejected" in line
    assert "no such customer" in line
    assert name in cluster.snapshot(name).content.topics
    kept = admin.describe_configs("topic", f"dlq.{name}")
    assert kept["retention.ms"].value == kept["retention.bytes"].value == "-1"


def test_the_job_of_an_aborted_transaction_does_not_run(servers: str, name: str) -> None:
    producer = Producer({"bootstrap.servers": servers, "transactional.id": name})
    producer.init_transactions(WAIT_S)
    producer.list_topics(name, WAIT_S)
    for value, end in (("no", producer.abort_transaction), ("yes", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce(name, value)
        producer.flush(WAIT_S)
        end(WAIT_S)
    jobs: list[Any] = []
    with working(servers, name, jobs.append):
        eventually(lambda: jobs)
    assert [job.value for job in jobs] == [b"yes"]


@pytest.mark.long
@pytest.mark.parametrize("partitions", [1, 6])
def test_a_job_that_kills_its_worker_is_the_only_dead_letter(
    cluster: Cluster, servers: str, admin: Admin, partitions: int
) -> None:
    cluster.create_topic(name := f"crashes-{partitions}", partitions=partitions)
    admin.alter_configs("group", name, configs={"share.delivery.count.limit": 4, **QUICK_RETRIES})
    jobs = enumerate(["a", "b", "bad", "c", "d", "e"])
    admin.produce(name, [raftlog.Record(job, partition=at % partitions) for at, job in jobs])
    for _ in range(4):
        command = [sys.executable, "-c", CRASHING, servers, name]
        assert subprocess.run(command, check=False, timeout=WAIT_S).returncode == 9
    with working(servers, name, id):
        cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert [each.value for each in cluster.records(f"dlq.{name}", count=1)] == [b"bad"]


def test_jobs_that_have_only_raised_run_their_last_attempts_together(
    servers: str, admin: Admin, name: str
) -> None:
    admin.alter_configs("group", name, configs={"share.delivery.count.limit": 3, **QUICK_RETRIES})
    admin.produce(name, ["a", "b"])
    together = threading.Barrier(2, timeout=WAIT_S)
    runs = []

    def handle(job: Any) -> None:
        runs.append(together.wait())
        raise ConnectionError

    with working(servers, name, handle, threads=2):
        eventually(lambda: len(runs) == 6)


def test_a_returned_awaitable_runs_and_its_exit_fails_only_its_job(
    cluster: Cluster, servers: str, admin: Admin, name: str
) -> None:
    admin.alter_configs("group", name, configs=QUICK_RETRIES)
    admin.produce(name, ["a", "b"])
    runs = []

    async def step(job: Any) -> None:
        runs.append(job.value)
        if len(runs) == 1:
            sys.exit()

    async def handle(job: Any) -> object:
        return asyncio.gather(step(job))

    with working(servers, name, handle):
        cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert sorted(runs) == [b"a", b"a", b"b"]


def test_an_awaitable_value_is_not_awaited(cluster, servers, admin, name) -> None:
    awaited = []

    class Model:
        def __await__(self):
            awaited.append(self)
            return iter(())

    async def handle(job: Any) -> object:
        return Model()

    admin.produce(name, ["a"])
    with working(servers, name, handle):
        cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert awaited == []


def test_a_consumer_group_is_refused_and_left_alone(servers: str, admin: Admin, name: str) -> None:
    admin.alter_offsets(name, offsets={(name, 0): 0})
    with pytest.raises(NotFound, match="worker needs a share group"):
        raftlog.work(name, print, group=name, bootstrap_servers=servers)
    assert all(each.source != "group" for each in admin.describe_configs("group", name).values())
    assert f"dlq.{name}" not in {topic.name for topic in admin.list_topics()}


@pytest.mark.parametrize("api", ["CreateTopics", "IncrementalAlterConfigs"])
def test_a_lost_response_of_the_set_up_does_not_end_the_worker(
    cluster: Cluster, servers: str, admin: Admin, name: str, api: str
) -> None:
    admin.produce(name, ["a"])
    jobs = []
    with cluster.lose_response(api, times=1), working(servers, name, jobs.append):
        eventually(lambda: jobs)


def test_a_slow_suspect_holds_up_no_other_job(servers, admin, name, monkeypatch) -> None:
    monkeypatch.setattr(worker, "ALONE_S_MAX", 0.1)
    monkeypatch.setattr(worker.Worker, "_is_suspect", lambda self, job: True)
    both = threading.Barrier(2, timeout=WAIT_S)
    met = []
    with working(servers, name, lambda job: met.append(both.wait()), threads=2):
        admin.produce(name, ["slow"])
        eventually(lambda: both.n_waiting)
        admin.produce(name, ["next"])
        eventually(lambda: len(met) == 2)


@pytest.mark.long
def test_an_outage_of_six_minutes_costs_no_job() -> None:
    runs = []
    elapsed_s = 0

    def handle(job: Any) -> None:
        runs.append(elapsed_s)
        if elapsed_s < 360:
            raise ConnectionError

    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("jobs")
        admin.produce("jobs", ["a"])
        with working(cluster.bootstrap_servers, "jobs", handle):
            eventually(lambda: runs)
            started_s = time.monotonic()
            for step in count(1):
                eventually(lambda: not cluster.records_in_flight("jobs"))
                if not cluster.lag("jobs"):
                    break
                elapsed_s = 4 * step + round(time.monotonic() - started_s)
                cluster.clock.advance(seconds=4)
                time.sleep(0.02)
        assert runs[-1] >= 360
        assert not cluster.records("dlq.jobs")


@pytest.mark.long
def test_the_settings_of_a_group_stay_and_its_letters_can_be_retried(
    cluster: Cluster, servers: str, admin: Admin, name: str
) -> None:
    own = {"share.delivery.count.limit": 3, "errors.deadletterqueue.topic.name": "dlq.own"}
    admin.alter_configs("group", name, configs=own | QUICK_RETRIES)
    admin.produce(name, ["good", "bad"])
    runs: Counter[tuple[str, int]] = Counter()

    async def handle(job: Any) -> None:
        assert not job.headers
        runs[job.topic, job.offset] += 1
        if job.value == b"bad" and runs[job.topic, job.offset] <= 3:
            sys.exit()

    with working(servers, name, handle):
        cluster.records("dlq.own", count=1, timeout=WAIT_S)
        assert runs == {(name, 0): 1, (name, 1): 3}
        assert admin.retry_dead_letters(name).count == 1
        eventually(lambda: runs[name, 1] == 4)
    configs = admin.describe_configs("group", name)
    assert all(configs[key].value == str(value) for key, value in (own | QUICK_RETRIES).items())


@pytest.mark.long
def test_a_slow_job_keeps_its_lock_and_holds_up_no_other(
    cluster: Cluster, servers: str, admin: Admin, name: str
) -> None:
    admin.alter_configs("group", name, configs={"share.record.lock.duration.ms": 4000})
    admin.produce(name, map(str, range(5000)))
    runs = []

    def handle(job: Any) -> None:
        runs.append(job.offset)
        if job.offset == 0:
            time.sleep(6)
            eventually(lambda: len(runs) >= 5000)

    with working(servers, name, handle):
        eventually(lambda: runs)
        assert len(cluster.records_in_flight(name)) == 1
        with working(servers, name, handle, threads=32):
            cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert sorted(runs) == list(range(5000))


def test_one_request_serves_a_round_of_quick_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.pipelines.workers.worker.GATHER_S", WAIT_S)
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("jobs")
        admin.produce("jobs", map(str, range(320)))
        with working(cluster.bootstrap_servers, "jobs", id, threads=32):
            cluster.wait_until_consumed("jobs", timeout=WAIT_S)
        requests = Counter(each.api_key for each in cluster.transcript().exchanges)
    assert requests[ApiKey.SHARE_ACKNOWLEDGE] in (1, 2)  # They end the fetch and the session.
    assert requests[ApiKey.SHARE_FETCH] < 40


@pytest.mark.long
def test_workers_wait_for_their_topic_and_share_a_burst_in_one_partition(
    caplog: pytest.LogCaptureFixture,
) -> None:
    together = threading.Barrier(3, timeout=WAIT_S)
    with Cluster(3) as cluster, ExitStack() as stack:
        servers = cluster.bootstrap_servers
        admin = stack.enter_context(Admin(servers, timeout_s=30))
        for _ in range(3):
            stack.enter_context(working(servers, "late", lambda job: together.wait()))
        eventually(lambda: len(admin.describe_group("late").members) == 3, ignoring=ClientError)
        cluster.create_topic("late", partitions=3)
        for partition in range(3):
            admin.produce("late", [raftlog.Record("job", partition=partition)] * 3)
            cluster.wait_until_consumed("late", timeout=WAIT_S)
    assert {each.message for each in caplog.records if each.name == "raftlog.work"} == {
        "topic late does not exist yet"
    }


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_over_the_time_limit_fails_and_frees_its_place(
    cluster: Cluster, servers: str, admin: Admin, name: str, is_async: bool, monkeypatch
) -> None:
    monkeypatch.setattr(handlers, "GRACE_S_MIN", 0)
    admin.alter_configs("group", name, configs={"share.delivery.count.limit": 2, **QUICK_RETRIES})
    admin.produce(name, ["hangs"])
    ended = threading.Event()

    async def hang(job: Any) -> None:
        try:
            await asyncio.sleep(WAIT_S)
        finally:
            ended.set()

    with working(servers, name, hang if is_async else lambda job: ended.wait(), time_limit_s=0.2):
        cluster.records(f"dlq.{name}", count=1, timeout=WAIT_S)
        eventually(lambda: ended.is_set() == is_async)
    ended.set()


def test_coroutines_run_together_and_a_stop_waits_for_them(
    cluster: Cluster, servers: str, admin: Admin, name: str
) -> None:
    admin.produce(name, map(str, range(10)))
    together = asyncio.Barrier(4)
    stop = threading.Event()

    async def handle(job: Any) -> None:
        await together.wait()
        stop.set()
        await asyncio.sleep(0.2)

    raftlog.work(name, handle, group=name, threads=4, stop=stop, bootstrap_servers=servers)
    assert cluster.lag(name) == 6
    assert not admin.describe_group(name).members


@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 2], ids=["finished", "running"])
def test_a_restart_of_the_cluster_repeats_no_job_of_this_worker(threads: int) -> None:
    runs = []
    may_end = threading.Event()

    def handle(job: Any) -> None:
        runs.append(job.value)
        may_end.wait(WAIT_S)

    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("jobs")
        admin.alter_configs("group", "jobs", configs=QUICK_RETRIES)
        admin.produce("jobs", ["before"])
        cluster.stop(1)
        with working(cluster.bootstrap_servers, "jobs", handle, threads=threads, timeout_s=1):
            time.sleep(1.5)  # The worker also waits for a cluster that is down at its start.
            cluster.restart(1)
            eventually(lambda: runs)
            cluster.stop(1)
            cluster.restart(1)
            eventually(lambda: threads == 1 or cluster.records_in_flight("jobs"))
            may_end.set()
            admin.produce("jobs", ["after"])
            cluster.wait_until_consumed("jobs", timeout=WAIT_S)
    assert runs == [b"before", b"after"]


@pytest.mark.long
def test_a_missing_right_is_explained_and_skips_no_job(caplog: pytest.LogCaptureFixture) -> None:
    def login(user: str, mechanism: str, password: str = "pw") -> dict[str, str]:
        return {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": password,
        }

    def work(password: str = "pw") -> str:
        """Run one job, and return the log."""
        caplog.clear()
        root.produce("jobs", ["job"])
        stop = threading.Event()
        config = {"bootstrap.servers": servers, **login("anna", "SCRAM-SHA-512", password)}

        def handle(job: Any) -> None:
            offsets.append(job.offset)
            stop.set()
            if job.offset == 0:
                raise Reject("card expired")

        raftlog.work("jobs", handle, group="billing", stop=stop, client_config=config)
        return "\n".join(each.message for each in caplog.records if each.name == "raftlog.work")

    offsets: list[int] = []
    with Cluster(1, SECURE) as cluster:
        servers = cluster.bootstrap_servers
        with Admin(servers, client_config=login("root", "PLAIN"), timeout_s=30) as root:
            root.set_password("anna", password="pw")
            root.create_topic("jobs")
            with pytest.raises(ClientError, match=r"(?i)login|authentication"):
                work("wrong")
            with pytest.raises(NotAuthorized, match="topic jobs"):
                work()
            root.create_acls("anna", operations="describe", topics="jobs")
            for right in ("read", "describe-configs", "alter-configs"):
                with pytest.raises(NotAuthorized, match="alter-configs --group billing"):
                    work()
                root.create_acls("anna", operations=right, groups="billing")
            with pytest.raises(NotAuthorized, match=r"create describe --topic dlq\.billing"):
                work()
            root.create_acls("anna", operations=["create", "describe"], topics="dlq.billing")
            with pytest.raises(NotAuthorized, match="jobs"):
                work()
            root.create_acls("anna", operations="read", topics="jobs")
            assert "gets no retried dead letters" in work()
            root.create_acls("anna", operations="read", topics="retry.billing.*")
            assert work() == ""
            (letter,) = cluster.records("dlq.billing", count=1, timeout=WAIT_S)
            assert dict(letter.headers)["__dlq.errors.exception"] == b"Reject: card expired"
    assert offsets == [0, 1]


def reject_all(servers: str, name: str) -> None:
    def reject(job: Any) -> None:
        raise Reject("no such customer")

    raftlog.work(name, reject, group=name, until_empty=True, bootstrap_servers=servers)


def follow(servers: str, command: str) -> None:
    run_here(*shlex.split(command)[1:], "-b", servers)


@pytest.mark.parametrize("opts_out", [False, True], ids=["fix", "opt out"])
def test_no_job_runs_while_its_dead_letter_would_be_lost(
    cluster: Cluster, servers: str, admin: Admin, name: str, opts_out: bool
) -> None:
    cluster.create_topic(f"dlq.{name}")
    admin.produce(name, ["bad"])
    with pytest.raises(ClientError, match="can't take dead letters") as refusal:
        reject_all(servers, name)
    fix, opt_out = re.findall("`(.*?)`", str(refusal.value))
    follow(servers, opt_out if opts_out else fix)
    reject_all(servers, name)
    assert cluster.lag(name) == 0
    if not opts_out:
        (letter,) = cluster.records(f"dlq.{name}", count=1, timeout=WAIT_S)
        assert letter.value == b"bad"


@pytest.mark.parametrize("api", ["CreateTopics", "IncrementalAlterConfigs"])
def test_no_job_runs_if_a_policy_refuses_what_protects_it(
    cluster: Cluster, servers: str, admin: Admin, name: str, api: str
) -> None:
    admin.produce(name, ["bad"])
    with (
        cluster.fail(api, error="POLICY_VIOLATION"),
        pytest.raises(ClientError, match="Start the worker again") as refusal,
    ):
        reject_all(servers, name)
    follow(servers, str(refusal.value).partition("has run: ")[2])
    reject_all(servers, name)
    (letter,) = cluster.records(f"dlq.{name}", count=1, timeout=WAIT_S)
    assert letter.value == b"bad"


def test_an_ordered_worker_starts_without_its_dead_letter_topic(
    cluster: Cluster, servers: str, admin: Admin, name: str
) -> None:
    admin.produce(name, ["good"])
    jobs: list[Any] = []
    with (
        cluster.fail("CreateTopics", error="POLICY_VIOLATION"),
        working(servers, name, jobs.append, ordered=True),
    ):
        eventually(lambda: jobs)


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [
        ({"topic": []}, "at least one topic"),
        ({"group": ""}, "name a group"),
        ({"handler": None}, "must be a function"),
        ({"handler": lambda: None}, "takes a record"),
        ({"handler": lambda job: (yield)}, "generator"),
        ({"threads": 0}, "threads"),
        ({"time_limit_s": "1m"}, "time_limit_s"),
        ({"stop": True}, "threading.Event"),
    ],
)
def test_wrong_arguments(servers: str, wrong: dict[str, Any], problem: str) -> None:
    right = {"topic": "jobs", "handler": id, "group": "billing", "bootstrap_servers": servers}
    with pytest.raises(InvalidArgument, match=problem):
        raftlog.work(**right | wrong)


@pytest.mark.long
def test_consume_keeps_its_locks_in_a_backlog(cluster: Cluster, admin: Admin, name: str) -> None:
    configs = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": 4000}
    admin.alter_configs("group", name, configs=configs)
    admin.produce(name, map(str, range(3)))
    lags = []
    for record in admin.consume(name, share_group=name, count=3):
        lags.append(cluster.lag(name))
        if record.offset == 0:
            time.sleep(6)
    assert lags[:2] == [3, 2]  # A crash would not repeat the whole fetch.
    assert cluster.lag(name) == 0


@pytest.mark.long
def test_a_broken_worker_uses_one_attempt_of_each_job(
    cluster: Cluster, servers: str, admin: Admin
) -> None:
    name = "bad-deployment"
    cluster.create_topic(name, partitions=2)
    admin.alter_configs("group", name, configs=QUICK_RETRIES)
    jobs = [b"%02d" % number for number in range(40)]
    admin.produce(name, jobs)
    done = []
    failures: Counter[bytes] = Counter()

    def healthy(job: Any) -> None:
        done.append(job.value)
        eventually(lambda: failures)
        time.sleep(0.05)

    def broken(job: Any) -> None:
        failures[job.value] += 1
        raise ImportError

    with working(servers, name, healthy):
        eventually(lambda: done)
        with working(servers, name, broken, threads=8):
            cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert sorted(done) == jobs
    assert set(failures.values()) == {1}
