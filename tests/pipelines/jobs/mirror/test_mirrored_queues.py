"""A standby has the finished jobs, the settings and the dead letters of each queue."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest

import raftlog
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.admin.queries.shares import set_share_offsets, share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.dead_letters.letters import OpenLetters, open_letters
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.server.apis import share_groups
from raftlog.pipelines.jobs.mirror import promotion
from raftlog.pipelines.workers.delays import SKIP_VARIABLE
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, create, send
from tests.pipelines.jobs.mirror.test_failover import fail_over, impatient, open_transaction  # noqa: F401
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.failover

# Job 2 has failed three times, and the jobs 3 to 7 are done.
WAITING = (2, [StateBatch(2, 2, 0, 3), StateBatch(3, 7, 2, 1)])
LIMIT = "share.delivery.count.limit"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)


@pytest.fixture
def queue(pair: Pair, topic: str) -> str:
    """The name of a topic with ten jobs, and of its share group."""
    send(pair.source, topic, 10)
    place(pair.source, topic, *WAITING)
    return topic


def brokers_of(servers: str) -> Brokers:
    return Brokers(Session(servers, timeout_s=WAIT_S))


def place(servers: str, queue: str, start: int, batches=()) -> None:
    key = TopicPartition(queue, 0)
    with brokers_of(servers) as brokers:
        set_share_offsets(brokers, queue, {key: start}, {key: batches})


def state(servers: str, queue: str) -> tuple:
    with brokers_of(servers) as brokers:
        (found,) = share_offsets(brokers, [queue], with_batches=True)[queue].values()
    return found.start, found.batches


def settings(servers: str, queue: str) -> dict[str, str]:
    with raftlog.Admin(servers) as admin:
        configs = admin.describe_configs("group", queue)
    return {name: each.value for name, each in configs.items() if each.source == "group"}


def work(servers: str, queue: str, count: int, *, rejected=(), **options) -> list[int]:
    seen = []
    stop = threading.Event()

    def handle(job) -> None:
        seen.append(job.offset)
        if len(seen) == count:
            stop.set()
        if job.offset in rejected:
            raise raftlog.Reject("no")

    raftlog.work(queue, handle, group=queue, bootstrap_servers=servers, stop=stop, **options)
    return sorted(seen)


def letter_count(servers: str, queue: str) -> int:
    with brokers_of(servers) as brokers:
        letters = list(open_letters(brokers, queue))
    assert all(("__dlq.errors.exception", b"Reject: no") in each.headers for each in letters)
    return len(letters)


@pytest.mark.parametrize("how", [(), ("--force", "--yes")], ids=["move", "failover"])
def test_only_unfinished_jobs_run_on_the_target(pair: Pair, queue: str, how) -> None:
    own = {LIMIT: "7", "share.release.backoff.mode": "fixed", "share.release.backoff.ms": "100"}
    run_here("configs", "set", "group", queue, *map("=".join, own.items()), "-b", pair.source)
    pair.copy(queue, *(["--groups"] if how else []))
    printed = pair.command("promote", queue, *how)
    assert ("has 3 jobs left" if how else "continues where it was") in printed
    assert state(pair.target, queue) == WAITING
    assert settings(pair.target, queue) == own
    assert work(pair.target, queue, 3) == [2, 8, 9]


def test_jobs_for_later_follow_only_their_own_topic(pair: Pair, topic: str, monkeypatch) -> None:
    jobs = []
    options = {"group": topic, "until_empty": True, "timeout_s": WAIT_S}
    with raftlog.Admin(pair.source, timeout_s=WAIT_S) as admin:
        admin.create_topic(topic)
        for value in ("old", "new"):
            run_here("topics", "delete", topic, "--yes", "-b", pair.source)
            admin.create_topic(topic, partitions=1)
            admin.produce(topic, [raftlog.Record(value, not_before=timedelta(days=1))])
            raftlog.work(topic, jobs.append, bootstrap_servers=pair.source, **options)
    pair.copy(f"*{topic}", "--groups")
    pair.command("promote", f"*{topic}")
    with brokers_of(pair.target) as brokers:
        monkeypatch.setenv(SKIP_VARIABLE, brokers.metadata().cluster_id)
    raftlog.work(topic, jobs.append, bootstrap_servers=pair.target, **options)
    assert [job.value for job in jobs] == [b"new"]


@pytest.mark.parametrize("verb", ["dismiss", "retry"])
def test_closed_letters_stay_closed(pair: Pair, topic: str, verb: str, monkeypatch) -> None:
    send(pair.source, topic, 3)
    work(pair.source, topic, 3, rejected=[1])
    eventually(lambda: letter_count(pair.source, topic) == 1)
    pair.copy(f"*{topic}", "--groups")
    assert letter_count(pair.target, topic) == 1
    assert f"group {topic}" not in outcome_of("doctor", "-b", pair.target)[1]

    if verb == "retry":  # It is killed, so only the retry topic has the position.
        monkeypatch.setattr(OpenLetters, "store_position", lambda _: None)
    run_here("groups", f"{verb}-dead-letters", topic, "--yes", "-b", pair.source)
    pair.copy(f"*{topic}", "--groups")
    fail_over(pair, f"*{topic}")
    assert letter_count(pair.target, topic) == 0


def test_an_ordered_group_keeps_its_letters_and_its_position(pair: Pair, topic: str) -> None:
    setting = f"errors.deadletterqueue.topic.name=dlq.own.{topic}"
    run_here("configs", "set", "group", topic, setting, "-b", pair.source)
    # The group has run on the target before, as on the way back after a failover.
    raftlog.work(
        topic, print, group=topic, ordered=True, until_empty=True, bootstrap_servers=pair.target
    )
    send(pair.source, topic, 4)
    work(pair.source, topic, 3, rejected=[1], ordered=True)
    pair.copy(f"*{topic}", "--groups")
    assert f"group {topic}" not in outcome_of("doctor", "-b", pair.target)[1]
    with raftlog.Admin(pair.source) as admin:
        admin.reset_offsets(topic, to=2)
    pair.copy(f"*{topic}", "--groups")
    fail_over(pair, f"*{topic}")
    assert letter_count(pair.target, topic) == 1
    assert work(pair.target, topic, 1, ordered=True) == [2]


def test_an_ordered_group_keeps_the_time_of_a_retry(pair: Pair, topic: str) -> None:
    key = TopicPartition(topic, 0)
    waiting = Holdup(1, presence=Presence.WORKING, hold_id=7, due_ms=4_102_444_800_000)
    send(pair.source, topic, 2)
    with brokers_of(pair.source) as source, brokers_of(pair.target) as target:
        commit_offsets(source, topic, {key: 1}, str(waiting))
        pair.copy(topic, "--groups")
        assert commits_of(target, topic)[key].has_mirror_mark
        fail_over(pair, topic)
        promoted = commits_of(target, topic)[key]
    assert Holdup.parse(promoted.metadata) == waiting._replace(presence=Presence.LEFT)


@pytest.mark.usefixtures("impatient")
def test_a_queue_waits_for_its_output_but_a_reset_does_not(pair: Pair, queue: str) -> None:
    output = f"{queue}.output"
    create(pair.source, output)
    with pair.running(queue, output, copies_groups=True) as mirror:
        eventually(lambda: state(pair.target, queue) == WAITING, ignoring=ValueError)
        with open_transaction(pair, output):
            place(pair.source, queue, 10)
            eventually(lambda: mirror.report.warnings)
            assert state(pair.target, queue) == WAITING
            place(pair.source, queue, 2)
            eventually(lambda: state(pair.target, queue) == (2, []))
            place(pair.source, queue, 10)
        eventually(lambda: state(pair.target, queue) == (10, []))


def test_workers_of_the_target_keep_their_progress(pair: Pair, queue: str) -> None:
    place(pair.source, queue, 8)
    pair.copy(queue, "--groups")
    assert work(pair.target, queue, 2) == [8, 9]
    assert "is 2 jobs ahead on the target" in pair.command("promote", queue)
    assert state(pair.target, queue) == (10, [])


def test_promote_counts_the_jobs_that_repeat(pair: Pair, queue: str, monkeypatch) -> None:
    monkeypatch.setattr(share_groups, "_batches", lambda _: {})  # As Apache Kafka answers.
    pair.copy(queue, "--groups")
    monkeypatch.setattr("raftlog_cli.terminal.output.piped_answer", lambda: False)  # No question.
    assert "repeats up to 5 finished jobs" in pair.command("promote", queue)


def test_several_brokers_take_the_state_and_the_settings_that_they_allow(pair, queue) -> None:
    wanted = (f"{LIMIT}=9", "share.auto.offset.reset=earliest")
    run_here("configs", "set", "group", queue, *wanted, "-b", pair.source)
    with Cluster(3, PATIENT | {"group.share.max.delivery.count.limit": 6}) as cluster:
        pair = Pair(pair.source, cluster.bootstrap_servers)
        assert LIMIT in pair.copy(queue, "--groups")
        assert state(pair.target, queue) == WAITING
        eventually(lambda: list(settings(pair.target, queue).values()) == ["earliest"])
        run_here("configs", "unset", "group", queue, "share.auto.offset.reset", "-b", pair.source)
        pair.copy(queue, "--groups")
        eventually(lambda: not settings(pair.target, queue))


def test_invalid_batches_change_nothing(pair: Pair, queue: str) -> None:
    for batches in ([(1, 3, 2, 1)], [(4, 3, 2, 1)], [(3, 3, 1, 1)], [(3, 5, 2, 1), (5, 6, 2, 1)]):
        with pytest.raises(raftlog.ClientError, match="must follow the start offset"):
            place(pair.source, queue, 2, [StateBatch(*each) for each in batches])
    assert state(pair.source, queue) == WAITING
