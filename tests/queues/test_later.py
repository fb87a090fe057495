"""Jobs for later, in a queue. tests/contract takes them through kills, failovers and restores."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, NotAuthorized, Record, Refused, Retry
from raftlog.console.pages.readers import find_readers
from raftlog.doctor import queues
from raftlog.records.due_times import due_ms_in
from raftlog.records.text.lines import Consumed
from raftlog.records.waiting_jobs import WAITS_MS, WaitingJob, partition_for, wait_end_ms
from raftlog.testing import Cluster
from raftlog.working.delays import SKIP_VARIABLE
from raftlog.working.later import mover
from raftlog.working.worker import Worker
from tests.queues.later import check_jobs_for_later
from tests.queues.workers import working
from tests.waiting import WAIT_S, eventually

DAY = timedelta(days=1)
OPEN_ACLS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": True,
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, OPEN_ACLS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


def drain(cluster: Cluster, name: str, handler: Any = None) -> list[bytes]:
    jobs: list[Any] = []
    options = {"bootstrap_servers": cluster.bootstrap_servers, "timeout_s": WAIT_S}
    raftlog.work(name, handler or jobs.append, group=name, until_empty=True, **options)
    return [job.value for job in jobs]


def test_a_job_keeps_its_time_and_its_origin(cluster: Cluster, admin: Admin) -> None:
    check_jobs_for_later(cluster.bootstrap_servers, admin, "life")
    (reader,) = find_readers(admin._brokers, "retry.life.__waiting.life")
    assert (reader.group.name, reader.lag) == ("life", 0)
    assert cluster.lag("life") == 0
    assert not [each for each in admin.diagnose() if "life" in each.text]
    with pytest.raises(Refused, match=r"50 jobs for later.*topics delete retry.life.__due.life"):
        admin.delete_group("life")
    admin.delete_topics("retry.life.__waiting.life")
    with pytest.raises(Refused, match=r"finished jobs.*topics delete retry.life.__due.life`"):
        admin.delete_group("life")
    admin.delete_topics("retry.life.__due.life")
    admin.delete_group("life")


@pytest.mark.parametrize("moment", ["before the write", "after the write"])
def test_a_restart_during_a_move_repeats_no_job(
    moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_all = mover.Mover._write_all
    restarted = threading.Event()

    def write_and_restart(self: mover.Mover, jobs: list[WaitingJob]) -> None:
        if moment == "after the write":
            write_all(self, jobs)
        if not restarted.is_set():
            cluster.stop(1)
            cluster.restart(1)
            restarted.set()
        if moment == "before the write":
            write_all(self, jobs)

    def handle(job: Any) -> None:
        attempts.append(job.attempt)
        if job.attempt == 1:
            raise Retry(after_s=2)

    attempts: list[int] = []
    monkeypatch.setattr(mover.Mover, "_write_all", write_and_restart)
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        cluster.create_topic("moved")
        cluster.create_topic("retry.moved.__due.moved")
        admin.create_topic("retry.moved.__waiting.moved", partitions=len(WAITS_MS))
        admin.produce("moved", ["a"])
        drain(cluster, "moved", handle)
    assert restarted.is_set()
    assert attempts == [1, 2]


def test_an_early_job_in_its_last_delivery_is_stored_before_another_job_runs(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Worker, "_is_suspect", lambda *_: True)
    cluster.create_topic("last")
    admin.produce("last", [Record("late", not_before=DAY), "may kill the worker"])
    stored = []
    drain(
        cluster,
        "last",
        lambda _: stored.append("retry.last.__waiting.last" in cluster.newest_image().topics),
    )
    assert stored == [True]


def test_a_header_in_seconds_is_refused() -> None:
    with pytest.raises(ValueError, match="not seconds"):
        due_ms_in([("raftlog.not_before", b"1800000000")])


def test_jobs_wait_on_a_broker_that_has_no_other_jobs() -> None:
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.create_topic("far", assignment=[[1]])
        admin.create_topic("retry.far.__due.far", assignment=[[1]])
        admin.create_topic("retry.far.__waiting.far", assignment=[[2]] * len(WAITS_MS))
        attempts = []

        def handle(job: Any) -> None:
            attempts.append(job.attempt)
            if job.attempt == 1:
                raise Retry(after_s=1)

        admin.produce("far", ["a"])
        drain(cluster, "far", handle)
    assert attempts == [1, 2]


def test_a_busy_worker_stores_more_jobs_than_it_can_lock(cluster: Cluster, admin: Admin) -> None:
    free = threading.Event()
    runs = []

    def handle(job: Any) -> None:
        runs.append(job.value)
        free.wait(WAIT_S)

    cluster.create_topic("busy")
    late = [Record("late", not_before=DAY)]
    admin.produce("busy", [*late, "slow"])
    with working(cluster.bootstrap_servers, "busy", handle):
        eventually(lambda: runs and admin.describe_group("busy").waiting)
        admin.produce("busy", [*late * 1500, "between", *late * 1500])
        eventually(lambda: admin.describe_group("busy").waiting == 3001)
        with working(cluster.bootstrap_servers, "busy", handle):
            eventually(lambda: runs == [b"slow", b"between"])
            free.set()


def test_waiting_jobs_outlast_trimming_and_resets_and_become_overdue(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mover, "KEPT_MS", -60_000)
    admin.create_topic("kept", configs={"max.message.bytes": 3_000_000})
    admin.produce("kept", [Record(b"x" * 2_000_000, not_before=DAY)])
    assert drain(cluster, "kept") == []
    admin.reset_offsets("kept", to="latest")
    admin.reset_offsets("kept", to="latest", partitions="*kept")
    with working(cluster.bootstrap_servers, "kept", id):
        eventually(
            lambda: (
                [each.offset > 0 for each in cluster.records("retry.kept.__waiting.kept")] == [True]
            )
        )
    with monkeypatch.context() as patch:
        patch.setattr(queues, "wait_end_ms", lambda _, now_ms: now_ms - 2 * 86_400_000)
        assert any("group kept are overdue" in each.text for each in admin.diagnose())
    monkeypatch.setenv(SKIP_VARIABLE, admin.describe_cluster().id)
    assert list(map(len, drain(cluster, "kept"))) == [2_000_000]


def test_a_test_waits_for_nothing(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: Counter[bytes] = Counter()

    def handle(job: Any) -> None:
        runs[job.value] += 1
        if job.value != b"late":
            raise Retry(after_s=3600) if job.value == b"endless" else OSError

    monkeypatch.setenv(SKIP_VARIABLE, admin.describe_cluster().id)
    cluster.create_topic("skip")
    wrong = Record("wrong", headers={"raftlog.not_before": "tomorrow"})
    admin.produce("skip", [Record("late", not_before=DAY), "endless", "failing", wrong])
    drain(cluster, "skip", handle)
    assert runs == {b"late": 1, b"endless": 100, b"failing": 10}
    assert len(cluster.records("dlq.skip", count=3, timeout=WAIT_S)) == 3
    assert not [name for name in cluster.newest_image().topics if name.startswith("retry.skip")]


def test_a_job_that_can_not_be_stored_is_kept(
    cluster: Cluster, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    def set_up(name: str, value: str) -> None:
        admin.alter_configs("group", "poor", configs={f"share.{name}": value})

    cluster.create_topic("poor")
    set_up("release.backoff.ms", "100")
    set_up("auto.offset.reset", "by_duration:PT1H")
    admin.produce("poor", [Record("late", not_before=DAY)])
    with pytest.raises(ClientError, match=r"set group poor share.auto.offset.reset=earliest"):
        drain(cluster, "poor")
    set_up("auto.offset.reset", "earliest")
    admin.create_acls("*", operations="read", topics="retry.poor.*")
    with pytest.raises(NotAuthorized, match=r"read write create delete --topic .retry.poor.\*"):
        drain(cluster, "poor")

    caplog.clear()
    times: list[float] = []
    due_ms = int(time.time() * 1000) + 1500
    admin.produce("poor", [Record("soon", not_before=due_ms)])
    with working(cluster.bootstrap_servers, "poor", lambda _: times.append(time.time())):
        eventually(lambda: times and "may not store" in caplog.text)
        admin.create_acls("*", operations=["write", "create", "delete"], topics="retry.poor.*")
        eventually(lambda: admin.describe_group("poor").waiting == 1)
    assert [each >= due_ms / 1000 for each in times] == [True]
    assert caplog.text.count("may not store") == 1


@pytest.mark.parametrize("due_ms", [1, 1000, 86_400_000, 30 * 86_400_000])
def test_the_waits_of_a_job_end_at_its_time(due_ms: int) -> None:
    job = WaitingJob(Consumed("jobs", 0, 0, 0, None, None, []), due_ms)
    now_ms = 0
    for _ in range(25):
        headers = list(job.stored(now_ms=now_ms).headers)
        stored = Consumed("w", partition_for(due_ms - now_ms), 0, now_ms, None, None, headers)
        # A record from a clock that is ahead moves at once.
        assert wait_end_ms(stored, now_ms=now_ms - 5000) == now_ms - 5000
        now_ms = wait_end_ms(stored, now_ms=now_ms)
    assert now_ms == due_ms


def test_the_time_is_rounded_up_and_replaces_a_copied_one() -> None:
    when = datetime(2020, 1, 1, microsecond=1, tzinfo=UTC)
    record = Record("a", headers={"raftlog.not_before": "5"}, not_before=when)
    assert record.headers == (("raftlog.not_before", b"1577836800001"),)


@pytest.mark.parametrize(
    "when", [datetime(2020, 1, 1), 60, 1_700_000_000, 1.7e9, "1h", 31 * DAY, timedelta.max]
)
def test_a_doubtful_time_is_refused(when: Any) -> None:
    with pytest.raises(InvalidArgument, match="not_before must be"):
        Record("a", not_before=when)
