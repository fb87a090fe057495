"""Delayed jobs, in a queue. tests/contract takes them through kills, failovers and restores."""

from __future__ import annotations

import re
import shlex
import threading
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, NotAuthorized, Record, Refused, Retry
from raftlog.clients.admin.queries.shares import ShareOffset, share_offsets
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import WAITS_MS, WaitingJob, partition_for, wait_end_ms
from raftlog.ops.console.pages.group import plan_of
from raftlog.ops.console.pages.readers import find_readers
from raftlog.ops.doctor import queues
from raftlog.ops.doctor.group_progress import GroupWatch
from raftlog.pipelines.workers.delays import SKIP_VARIABLE
from raftlog.pipelines.workers.later import mover
from raftlog.pipelines.workers.worker import Worker
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.workers.later import check_jobs_for_later
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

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
    with pytest.raises(Refused, match=r"50 delayed jobs.*topics delete retry.life.__due.life"):
        admin.delete_group("life")
    admin.delete_topics("retry.life.__waiting.life")
    with pytest.raises(
        Refused, match=r"finished delayed jobs.*topics delete retry.life.__due.life`"
    ):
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


def follow(cluster: Cluster, advice: str, *options: str) -> None:
    for command in set(re.findall(r"`raftlog (topics .*?)`", advice)):
        run_here(*shlex.split(command), *options, "-b", cluster.bootstrap_servers)


def risks(admin: Admin, group: str) -> list[str]:
    """Return the commands that doctor advises, and check that the group's page has the same."""
    commands = [
        each.fixes[0].command
        for each in admin.diagnose()
        if each.code == "waiting-jobs-at-risk" and f"group {group}" in each.subjects
    ]
    page = GroupWatch().look(admin._brokers, admin.describe_group(group))
    assert re.findall("`(raftlog topics .*?)`", str(page.reasons)) == commands
    return commands


def test_an_ordered_wait_is_no_lag_and_warns_of_retention(
    cluster: Cluster, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    admin.create_topic("row", partitions=1, configs={"retention.bytes": 10**10})
    admin.produce("row", [Record("late", not_before=6.9 * DAY), "behind"])
    with working(cluster.bootstrap_servers, "row", id, ordered=True):
        eventually(lambda: "can delete the waiting jobs" in caplog.text)
    group = admin.describe_group("row")
    assert (group.lag, group.waiting) == (0, 2)
    assert [each.lag for each in admin.list_groups() if each.name == "row"] == [0]
    assert cluster.lag("row") == 0
    with pytest.raises(TimeoutError, match="has not consumed: 2 of"):
        cluster.wait_until_consumed("row", timeout=0.2)
    (command,) = risks(admin, "row")
    assert re.search(r"retention.ms=\d+ --config retention.bytes=-1", command)
    follow(cluster, caplog.text)
    eventually(lambda: not risks(admin, "row"), ignoring=AssertionError)


def test_retention_of_stored_jobs_is_reported_before_and_after_a_loss(
    cluster: Cluster, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    def is_loss_found() -> bool:
        return any(each.text == "group cut has lost up to 2 jobs" for each in admin.diagnose())

    waiting = "retry.cut.__waiting.cut"
    cluster.create_topic("cut")
    admin.produce("cut", [Record("late", not_before=DAY)] * 2)
    with working(cluster.bootstrap_servers, "cut", id):
        eventually(lambda: any(each.start for each in waiting_positions(admin, "cut")))
    for topic in (waiting, "retry.cut.__due.cut"):
        admin.alter_configs("topic", topic, configs={"retention.ms": 3_600_000})
    assert len(risks(admin, "cut")) == 2
    last = cluster.records(waiting)[-1]
    admin.delete_records((waiting, last.partition), before_offset=last.offset + 1)
    assert is_loss_found()
    with working(cluster.bootstrap_servers, "cut", id):
        eventually(lambda: not any(each.lag for each in waiting_positions(admin, "cut")))
    assert caplog.text.count("group cut has lost 2 delayed jobs") == 1
    assert is_loss_found()
    follow(cluster, caplog.text)
    eventually(lambda: not risks(admin, "cut"), ignoring=AssertionError)


def test_doctor_shows_due_jobs_that_were_deleted(cluster: Cluster, admin: Admin) -> None:
    def losses() -> list[str]:
        return [each.text for each in admin.diagnose() if "group ripe has lost" in each.text]

    def block(_: object) -> None:
        busy.set()
        released.wait(WAIT_S)

    def lose_two() -> None:
        admin.produce(due, ["lost"] * 2)
        admin.delete_records((due, 0), before_offset=cluster.records(due)[-1].offset + 1)

    busy = threading.Event()
    released = threading.Event()
    due = "retry.ripe.__due.ripe"
    cluster.create_topic("ripe")
    admin.produce("ripe", [Record("late", not_before=DAY)])
    assert drain(cluster, "ripe") == []
    admin.produce(due, ["first"])
    assert drain(cluster, "ripe") == [b"first"]
    lose_two()
    assert losses() == ["group ripe has lost up to 2 jobs"]

    admin.produce(due, ["kept"])
    assert drain(cluster, "ripe") == [b"kept"]
    assert losses() == ["group ripe has lost up to 2 jobs"]

    admin.produce("ripe", ["long"])
    with working(cluster.bootstrap_servers, "ripe", block):
        assert busy.wait(WAIT_S)
        lose_two()
        found = losses()
        released.set()
    assert f"group ripe has lost 2 records of partition {due}-0" in found


def waiting_positions(admin: Admin, group: str) -> list[ShareOffset]:
    positions = share_offsets(admin._brokers, [group], with_waiting=True)[group]
    return [each for key, each in positions.items() if "__waiting" in key.topic]


def test_a_replay_first_says_how_to_run_waiting_jobs_once(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.create_topic("twice")
    admin.produce("twice", [Record("late", not_before=DAY)])
    drain(cluster, "twice")
    reset = ("groups", "reset-offsets", "twice", "--to-earliest", "-b", cluster.bootstrap_servers)
    _, advice = run_here(*reset)
    assert plan_of(admin._brokers, "twice", {"to": "start"})[1] == advice.strip()
    with pytest.raises(ClientError, match=r"1 delayed job.*force=True"):
        admin.reset_offsets("twice", to="earliest")
    assert "--yes" in run_here(*reset, "--execute", status=2)[1]
    assert admin.describe_group("twice").lag == 0
    assert admin.reset_offsets("twice", to="earliest", force=True).replay_warning
    admin.reset_offsets("twice", to="latest")
    follow(cluster, advice, "--yes")
    assert run_here(*reset, "--execute")[1] == ""
    monkeypatch.setenv(SKIP_VARIABLE, admin.describe_cluster().id)
    assert drain(cluster, "twice") == [b"late"]


def test_a_group_that_starts_at_latest_moves_all_its_jobs_in_small_steps(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_all = mover.Mover._write_all
    sizes = []
    runs: list[Any] = []

    def count_and_write(self: mover.Mover, jobs: list[WaitingJob]) -> None:
        sizes.append(len(jobs))
        write_all(self, jobs)

    def handle(job: Any) -> None:
        if job.attempt == 1:
            raise Retry(after_s=1)
        runs.append(job.offset)

    monkeypatch.setattr(mover.Mover, "_write_all", count_and_write)
    monkeypatch.setattr(mover, "UNACCEPTED_MAX", 2)
    cluster.create_topic("new")
    admin.alter_configs("group", "new", configs={"share.auto.offset.reset": "latest"})
    admin.produce("new", ["skipped"])
    drain(cluster, "new", handle)
    admin.produce("new", [Record("late", not_before=DAY)])
    drain(cluster, "new", handle)
    admin.produce("new", ["soon"] * 7)
    drain(cluster, "new", handle)
    assert sorted(runs) == list(range(2, 9))
    assert admin.describe_group("new").waiting == 1
    assert max(sizes) <= 2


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
        free.wait(2 * WAIT_S)  # The test must fail before this frees a thread.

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


def test_the_jobs_of_a_deleted_topic_are_named_and_never_run(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.create_topic("gone")
    admin.produce("gone", [Record("old", not_before=DAY)])
    drain(cluster, "gone")
    with pytest.warns(RuntimeWarning, match="retry.gone.__waiting.gone"):
        admin.delete_topic("gone")
    cluster.create_topic("gone")
    admin.produce("gone", [Record("new", not_before=DAY)])
    drain(cluster, "gone")
    monkeypatch.setenv(SKIP_VARIABLE, admin.describe_cluster().id)
    assert drain(cluster, "gone") == [b"new"]
    (letter,) = cluster.records("dlq.gone", count=1, timeout=WAIT_S)
    assert letter.value == b"old"
    assert "topic gone was deleted" in str(letter.headers)

    _, advice = run_here("topics", "delete", "gone", "--yes", "-b", cluster.bootstrap_servers)
    follow(cluster, advice, "--yes")
    assert not [name for name in cluster.newest_image().topics if name.startswith("retry.gone")]


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_job_that_runs_during_the_deletion_of_all_its_topics_does_not_run_again(
    cluster: Cluster, admin: Admin
) -> None:
    runs = []

    def poll(job: Any) -> None:
        runs.append(job.value)
        if len(runs) == 2:  # It has been stored once.
            admin.delete_topics(
                ["purged", "retry.purged.__waiting.purged", "retry.purged.__due.purged"]
            )
            cluster.create_topic("purged")
        raise Retry(1)

    cluster.create_topic("purged")
    admin.produce("purged", ["old"])
    with working(cluster.bootstrap_servers, "purged", poll):
        (letter,) = cluster.records("dlq.purged", count=1, timeout=WAIT_S)
    assert "topic purged was deleted" in str(letter.headers)
    assert runs == [b"old", b"old"]


@pytest.mark.parametrize(("after", "after_s"), [(DAY, 86_400), (-DAY, 0), (-0.01, 0), (2, 2)])
def test_a_retry_takes_a_timedelta_and_the_past_means_now(after: Any, after_s: int) -> None:
    assert Retry(after).after_s == after_s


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
    cluster.create_topic("poor")
    admin.alter_configs("group", "poor", configs={"share.release.backoff.ms": 100})
    admin.produce("poor", [Record("late", not_before=DAY)])
    admin.create_acls("*", operations="read", topics="retry.poor.*")
    with pytest.raises(NotAuthorized, match=r"write create delete \S+ --topic .retry.poor.\*"):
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
