"""`raftlog.work(..., ordered=True)` in the test kit."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from typing import Any

import pytest

import raftlog
from raftlog import Admin, ClientError, NotFound, Record, Refused, Reject
from raftlog.base.codes import Code
from raftlog.base.dead_letters import ENABLE, TOPIC_NAME
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin import holdups
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.records.due_times import NOT_BEFORE
from raftlog.ops.console.map.boxes import boxes_of
from raftlog.ops.console.map.survey import survey
from raftlog.ops.doctor import reading
from raftlog.ops.doctor.checks.clients import check_lag
from raftlog.ops.doctor.facts import Facts, Queue, Reading
from raftlog.ops.doctor.gathering import gather
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.workers.delays import SKIP_VARIABLE, Retry
from raftlog.pipelines.workers.handlers import Handlers
from raftlog.pipelines.workers.ordered import member, partition, worker
from raftlog.testing import Cluster
from raftlog.types import Finding
from tests.in_process import run_here
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.failover,
    pytest.mark.filterwarnings("ignore:Group .* in order:RuntimeWarning"),
]

NUMBERS = count()
STOPPED_TWICE = """
import signal, sys, time, raftlog
def handle(record):
    for _ in range(2):
        signal.raise_signal(signal.SIGTERM)
        time.sleep(0.5)
    print(record.offset)
raftlog.work(sys.argv[2], handle, group=sys.argv[2], ordered=True, bootstrap_servers=sys.argv[1])
"""


class Service:
    """A topic and a group of the same name. `note` is a handler."""

    def __init__(self, admin: Admin, servers: str) -> None:
        self.name = f"events{next(NUMBERS)}x"
        self.admin = admin
        self.servers = servers
        self.seen: list[str] = []
        self.running = partial(working, servers, self.name, ordered=True)

    def send(self, *partitions: str) -> None:
        """Send one record for each character."""
        self.admin.create_topic(self.name, partitions=len(partitions), if_not_exists=True)
        records = [Record(each, partition=n) for n, text in enumerate(partitions) for each in text]
        self.admin.produce(self.name, records)

    def note(self, record: Any) -> None:
        self.seen.append(record.value.decode())

    def wait_for(self, values: str) -> None:
        eventually(lambda: len(self.seen) >= len(values))
        assert self.seen == list(values)

    def drain(self, handler: Callable[..., Any], **options: Any) -> None:
        options = {"ordered": True, "until_empty": True, "timeout_s": 30, **options}
        raftlog.work(self.name, handler, group=self.name, bootstrap_servers=self.servers, **options)

    def state(self) -> tuple[int, Holdup]:
        """Return what is committed in the first partition."""
        key = TopicPartition(self.name, 0)
        commit = eventually(lambda: commits_of(self.admin._brokers, self.name).get(key))
        return commit.offset, Holdup.parse(commit.metadata) or Holdup()

    def run(self, command: str, **options: Any) -> tuple[str, str]:
        return run_here(*shlex.split(command)[1:], "-b", self.servers, **options)

    def findings(self) -> list[Finding]:
        return [each for each in self.admin.diagnose() if f"group {self.name}" in each.subjects]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def service(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    monkeypatch.setattr(worker, "SYNC_S", 0.1)
    monkeypatch.setattr(worker, "SKIPS_S", 0.1)
    monkeypatch.setattr(partition, "PAUSE_S_MAX", 0.2)
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        yield Service(admin, cluster.bootstrap_servers)


def test_a_failing_record_holds_up_only_its_partition_and_visibly(
    service: Service, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "BUFFER_BYTES", 1)
    attempts = []

    def handle(record: Any) -> None:
        if record.value == b"!":
            attempts.append(record.attempt)
            raise KeyError("a secret")
        service.note(record)

    service.send("a!b", "")
    with service.running(handle):
        eventually(lambda: len(attempts) > 1)
        service.send("c", "xy")
        service.wait_for("axy")
    assert f"{service.name}-0@1 holds up its partition" in caplog.text
    (finding,) = service.findings()
    assert f"held up in partition {service.name}-0" in finding.text
    assert "KeyError: 'a secret'" in finding.meaning
    assert "secret" not in str(Pipeline(service.admin._brokers).commits[service.name])
    _, *words = shlex.split(finding.fixes[0].command)
    assert run_here(*words, "-b", service.servers) == ("!\n", "")

    failures = len(attempts)
    service.drain(lambda record: attempts.append(record.attempt))
    assert attempts == [*range(1, failures + 2), 1, 1]
    assert not service.findings()


def test_the_offset_of_a_quiet_partition_does_not_expire_between_runs() -> None:
    with (
        Cluster(1, {"offsets.retention.minutes": 60}) as own,
        Admin(own.bootstrap_servers) as admin,
    ):
        service = Service(admin, own.bootstrap_servers)
        service.send("a")
        for _ in range(4):
            service.drain(service.note)
            own.clock.advance(minutes=40)
        assert service.seen == ["a"]


def test_the_stored_form_of_a_holdup() -> None:
    assert Holdup.parse("raftlog work 1 3 it failed") == Holdup(3, "it failed")
    assert Holdup.parse("raftlog work 1 0 ") == Holdup()
    died = "its worker died or was cut off in attempt 1"
    assert Holdup.parse(f"raftlog work 1 1 {died}") == Holdup(1, died, has_worker_died=True)
    assert Holdup.parse("raftlog sink") is None
    for text, stored in {
        "02 it failed [hold=7 due=0 turn=1]": Holdup(2, "it failed", Presence.WORKING, 7, 0, 1),
        "0 [hold=7 due=9 turn=0]": Holdup(hold_id=7, due_ms=9),
    }.items():
        assert str(stored) == f"raftlog work 1 {text}"
        assert Holdup.parse(str(stored)) == stored
    for presence in Presence:
        for failures in (0, 10):
            holdup = Holdup(failures, presence=presence)
            assert Holdup.parse(str(holdup)) == holdup
            by_0_5_0 = re.fullmatch(r"raftlog work 1 (\d{1,18}) ", str(holdup))
            assert by_0_5_0 is not None
            assert int(by_0_5_0[1]) == failures


def test_a_worker_that_hangs_or_is_stopped_is_named_unlike_one_that_has_finished(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holdups, "STILL_S", 0.2)
    monkeypatch.setattr("raftlog.base.lateness.LATE_AFTER_S", 0)
    brokers = service.admin._brokers
    key = TopicPartition(service.name, 0)
    may_end = threading.Event()

    def codes() -> list[str]:
        return [each.code for each in service.findings()]

    service.send("a!")
    with service.running(lambda record: record.value == b"a" or may_end.wait(WAIT_S)):
        eventually(lambda: codes() == ["workers-stand-still"])
        while_running = commits_of(brokers, service.name)[key]
        may_end.set()
    service.send("b")
    assert codes() == ["no-worker"]  # A deployment stops a worker in the same way.

    service.drain(service.note)
    service.send("c")
    assert not codes()

    # A killed worker leaves this commit behind.
    commit_offsets(brokers, service.name, {key: while_running.offset}, while_running.metadata)
    assert codes() == ["no-worker"]


@pytest.mark.parametrize("ordered", [True, False])
def test_a_slow_worker_falls_behind(
    service: Service, monkeypatch: pytest.MonkeyPatch, ordered: bool
) -> None:
    monkeypatch.setattr("raftlog.base.lateness.LATE_AFTER_S", 0.5)
    monkeypatch.setattr("raftlog.base.lateness.GROWING_S", 2)
    for module in (
        "base.lateness",
        "pipelines.workers.ordered.worker",
        "node.broker.sharing.leader",
    ):
        monkeypatch.setattr(f"raftlog.{module}.DELAY_LOOK_S", 0.1)
    is_fast = threading.Event()

    def is_named() -> bool:
        service.send("abcdefghij")
        return [each.code for each in service.findings()] == ["falls-behind"]

    service.send("a")
    with service.running(lambda _: is_fast.wait(0.5), ordered=ordered):
        eventually(is_named)
    # From here on, only the last worker's growth can be the reason for the warning.
    monkeypatch.setattr("raftlog.base.lateness.LATE_AFTER_S", 600 if ordered else 0.5)
    monkeypatch.setattr("raftlog.pipelines.workers.ordered.worker.DELAY_LOOK_S", 600)
    has_begun = threading.Event()
    with service.running(lambda _: has_begun.set() or is_fast.wait(0.5), ordered=ordered):
        eventually(has_begun.is_set)
        eventually(is_named)
        is_fast.set()
        eventually(lambda: not service.findings())


def test_a_nightly_queue_is_idle_until_a_worker_fails(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.base.lateness.LATE_AFTER_S", 0)
    brokers = service.admin._brokers
    service.send("a")
    service.drain(service.note, ordered=False)
    service.send("bcdef")
    commit_offsets(brokers, "nightly", {TopicPartition(service.name, 0): 1})
    assert not service.findings()
    boxes = {box.name: box for box in boxes_of(survey(brokers, deque(), {})) if box.type == "group"}
    queue = boxes[service.name]
    assert (queue.state, queue.health, queue.lag) == ("ended", "idle", 5)
    assert queue.age_s
    assert boxes["nightly"].health == "idle"
    assert boxes["nightly"].waited_s

    def fail_after_a_job(_: object) -> None:
        if len(service.seen) > 1:
            raise NotAuthorized(29, "a lost right")

    monkeypatch.setattr("raftlog.pipelines.workers.handlers.Handlers.check", fail_after_a_job)
    with pytest.raises(NotAuthorized):
        service.drain(service.note, ordered=False, until_empty=False)
    service.send("g")
    assert [each.code for each in service.findings()] == ["no-worker"]


def test_a_queue_also_shows_the_exception_before_a_dead_letter(service: Service) -> None:
    service.send("x")
    with service.running(lambda record: int(record.value), ordered=False):
        eventually(
            lambda: any("ValueError: invalid" in each.meaning for each in service.findings())
        )


def test_a_rejected_record_is_a_letter_that_can_be_retried(
    service: Service, cluster: Cluster
) -> None:
    name = service.name
    service.send("1")
    service.admin.produce(name, [Record("no number", key="k", headers={"trace": "7"}), "3"])
    runs: list[Any] = []
    service.drain(runs.append, value_type=int)
    assert [each.data for each in runs] == [1, 3]
    (letter,) = cluster.records(f"dlq.{name}")
    assert dict(letter.headers).keys() >= {"trace", "__dlq.errors.exception", "__dlq.errors.host"}
    finding = service.findings()[0]
    assert "1 dead letter" in finding.text
    assert 'The last exception was "Reject' in finding.meaning
    assert (finding.code, finding.figures) == ("bad-records", {"records": 1})
    assert Pipeline(service.admin._brokers).topics[f"dlq.{name}"].kind == "dead-letters"
    listing = run_here("groups", "dismiss-dead-letters", name, "--dry-run", "-b", service.servers)
    assert "Reject" in listing[0]

    assert service.admin.retry_dead_letters(name, force=True).count == 1
    service.drain(runs.append, value_type=int)  # It is rejected again.
    with service.running(runs.append):
        eventually(lambda: service.admin.describe_group(name).members)
        run_here("groups", "retry-dead-letters", name, "--yes", "-b", service.servers)
        (again,) = eventually(lambda: runs[2:])
    assert (again.topic, again.offset, again.headers) == (name, 1, (("trace", b"7"),))
    assert not service.findings()


def test_a_replay_runs_a_retried_record_once(service: Service) -> None:
    service.send("a")
    service.drain(service.note, value_type=int)
    service.admin.retry_dead_letters(service.name)
    service.drain(service.note)
    service.seen.clear()
    service.admin.reset_offsets(service.name, to="latest")
    service.admin.reset_offsets(service.name, to="earliest")
    service.drain(service.note)
    assert service.seen == ["a"]


def test_the_letters_of_a_deleted_group_can_be_retried(service: Service) -> None:
    service.send("a")
    service.drain(service.note, value_type=int)
    run_here("groups", "delete", service.name, "--yes", "-b", service.servers)
    assert service.admin.retry_dead_letters(service.name).count == 1
    service.drain(service.note)
    assert service.seen == ["a", "a"]  # The new group also reads the original.


def test_no_record_is_skipped_without_its_letter(service: Service, cluster: Cluster) -> None:
    def handle(record: Any) -> None:
        service.note(record)
        if record.value == b"!":
            raise Reject

    letters = f"dlq.{service.name}"
    service.send("!a")
    with ExitStack() as stack:
        with cluster.fail("Produce", error="TOPIC_AUTHORIZATION_FAILED", topic=letters):
            stack.enter_context(service.running(handle))
            service.wait_for("!")
            assert "letter can't be written" in eventually(service.findings)[0].meaning
            assert service.seen == ["!"]
        service.wait_for("!a")
    assert len(cluster.records(letters)) == 1


def test_letters_go_only_to_the_groups_current_and_suitable_topic(
    service: Service, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    def choose(topic: str) -> None:
        service.admin.alter_configs("group", service.name, configs={TOPIC_NAME: topic})

    other = f"dlq.other-{service.name}"
    service.admin.create_topic(other, configs={ENABLE: True, "cleanup.policy": "compact"})
    service.send("!1")
    with service.running(service.note, value_type=int):
        service.wait_for("1")
        choose(service.name)
        service.send("?2")
        eventually(lambda: "this worker reads topic" in caplog.text)
        choose(other)
        eventually(lambda: "without cleanup.policy=delete" in caplog.text)
        service.admin.alter_configs("topic", other, configs={"cleanup.policy": "delete"})
        service.wait_for("12")
    assert [letter.value for letter in cluster.records(other)] == [b"?"]


def test_a_commit_beyond_the_end_is_not_taken_for_an_empty_topic(service: Service) -> None:
    service.send("a")
    service.drain(service.note)
    with Brokers(Session(service.servers, timeout_s=WAIT_S)) as brokers:
        commit_offsets(brokers, service.name, {TopicPartition(service.name, 0): 3})
    service.drain(service.note)
    service.send("bcd")
    service.drain(service.note)
    assert service.seen[-3:] == list("bcd")


def test_slow_records_run_side_by_side_and_keep_their_partitions(service: Service) -> None:
    release = threading.Event()

    def handle(record: Any) -> None:
        service.note(record)
        release.wait(WAIT_S)

    def members() -> Any:
        return service.admin.describe_group(service.name).members

    service.send("ab", "ab")
    with service.running(handle, threads=2, time_limit_s=0.05):
        service.wait_for("aa")
        with service.running(handle):
            eventually(lambda: [len(each.target) for each in members()] == [1, 1])
            assert "over time_limit_s" in eventually(service.findings)[0].meaning
            release.set()
            service.wait_for("aabb")
    assert not service.findings()


def test_a_coroutine_is_cancelled_at_its_limit_and_tried_again(service: Service) -> None:
    async def handle(record: Any) -> None:
        await asyncio.sleep(WAIT_S if (record.offset, record.attempt) == (1, 1) else 0)
        service.note(record)

    service.send("abc")
    service.drain(handle, time_limit_s=0.3)
    service.wait_for("abc")


def test_a_stop_ends_after_the_running_record_and_repeats_nothing(service: Service) -> None:
    stop = threading.Event()
    service.send("abcd")
    command = [sys.executable, "-c", STOPPED_TWICE, service.servers, service.name]
    assert subprocess.check_output(command, timeout=WAIT_S).split() == [b"0"]
    assert not service.admin.describe_group(service.name).members
    service.drain(lambda _: stop.set(), stop=stop)
    service.drain(service.note)
    service.wait_for("cd")


def test_it_follows_a_late_topic_new_partitions_and_a_reset(
    service: Service, cluster: Cluster
) -> None:
    service.drain(service.note)  # A missing topic is empty.
    with service.running(service.note):
        eventually(lambda: service.admin.describe_group(service.name).members)
        service.send("a")
        service.wait_for("a")
        service.admin.add_partitions(service.name, total=2, force=True)
        service.send("", "b")
        service.wait_for("ab")
        service.admin.delete_topics(service.name)
        service.send("cd")
        service.wait_for("abcd")
        cluster.reset()
        service.send("efg")
        service.wait_for("abcdefg")


def test_it_continues_a_consumer_and_passes_transaction_markers(service: Service) -> None:
    service.send("a")
    assert len(list(service.admin.consume(service.name, group=service.name))) == 1
    service.admin.produce(service.name, ["b", "c"], transactional_id=service.name)
    with service.running(service.note):
        service.wait_for("bc")
        eventually(lambda: service.admin.describe_group(service.name).partitions[0].committed == 4)


def test_without_heartbeats_no_record_begins(
    service: Service, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member, "LEASE_S", 0.4)
    service.send("a")
    with service.running(service.note):
        service.wait_for("a")
        with cluster.fail("ConsumerGroupHeartbeat", error="NOT_COORDINATOR") as fault:
            eventually(lambda: fault.hits > 5)
            service.send("b")
            hits = fault.hits
            eventually(lambda: fault.hits > hits + 3)
            assert service.seen == ["a"]
        service.wait_for("ab")


def test_quick_records_share_a_turn(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    turns = []
    start = Handlers.start
    monkeypatch.setattr(Handlers, "start", lambda *call: turns.append(start(*call)))
    monkeypatch.setattr(partition, "TURN_S", WAIT_S)
    service.send("a" * 2000)
    service.drain(service.note)
    assert (len(service.seen), len(turns)) == (2000, 4)


def test_a_queues_group_is_refused(service: Service) -> None:
    service.send("a")
    service.drain(service.note, ordered=False)
    with pytest.raises(NotFound, match=r"needs a consumer group.*raftlog groups delete"):
        service.drain(service.note)
    run_here("groups", "delete", service.name, "--yes", "-b", service.servers)
    service.drain(service.note)
    service.wait_for("aa")


def test_a_consumers_rights_are_enough_until_a_rejection(caplog: pytest.LogCaptureFixture) -> None:
    authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    settings = {"authorizer.class.name": authorizer, "allow.everyone.if.no.acl.found": True}
    with Cluster(1, settings) as own, Admin(own.bootstrap_servers, timeout_s=30) as admin:
        service = Service(admin, own.bootstrap_servers)
        group = "--group", service.name, "-b", service.servers
        run_here("acls", "allow", "*", "read", *group)
        letters = "--topic", f"dlq.{service.name}", "-b", service.servers
        run_here("acls", "allow", "*", "create", "describe", *letters)
        service.send("1!2")
        with service.running(service.note, value_type=int):
            eventually(lambda: "its dead letter can't be written" in caplog.text)
            assert service.seen == ["1"]
            run_here("acls", "allow", "*", "describe-configs", "alter-configs", *group)
            eventually(lambda: f"`write --topic dlq.{service.name}`" in caplog.text)
            run_here("acls", "allow", "*", "write", *letters)
            service.wait_for("12")


def test_an_invalid_record_waits_for_a_new_model_or_a_skip(
    service: Service, cluster: Cluster
) -> None:
    name = service.name
    options = {"value_type": int, "hold_invalid": True}
    service.send("!")
    service.admin.produce(name, ["1"], transactional_id=name)
    service.admin.produce(name, ["2.5", "3.5", "4"], transactional_id=name)
    with service.running(service.note, **options):
        eventually(lambda: service.state()[1].problem)
        (held,) = (each for each in service.findings() if each.code == "partition-held-up")
        assert f"At offset 3 of {name}-0, the value does not fit" in held.meaning
        skip = held.fixes[1].command
        assert json.loads(service.run(f"{skip} --json")[0])["passed"]
        eventually(lambda: service.state()[1].failures > 1)
        assert "does not hold up" in service.run(skip, status=1)[1]
    service.drain(service.note, value_type=float, hold_invalid=True)
    assert service.seen == ["1", "3.5", "4"]

    # The request does not apply to a replay.
    service.admin.reset_offsets(name, to=3)
    with service.running(service.note, **options):
        eventually(lambda: service.state()[1].failures > 2)
    assert [each.value for each in cluster.records(f"dlq.{name}")] == [b"!", b"2.5"]
    with pytest.raises(raftlog.InvalidArgument, match="needs ordered=True"):
        service.drain(service.note, ordered=False, **options)


def test_a_record_that_kills_its_worker_is_named_and_can_be_skipped(service: Service) -> None:
    service.send("a" * 25 + "!b")
    stop = threading.Event()
    left_behind = []

    def handle(record: Any) -> None:
        if record.value == b"!":
            left_behind.append(service.state())
            stop.set()

    for _ in range(4):
        stop.clear()
        service.drain(handle, stop=stop)
        # A kill leaves the commit that the record has seen.
        offset, holdup = left_behind[-1]
        commit_offsets(
            service.admin._brokers,
            service.name,
            {TopicPartition(service.name, 0): offset},
            str(holdup),
        )
    (held,) = service.findings()
    assert f"At offset 25 of {service.name}-0, its worker died" in held.meaning
    assert "will skip" in service.run(held.fixes[1].command)[0]
    service.drain(service.note)
    assert service.seen == ["b"]


def test_more_partitions_say_first_what_they_would_overtake(service: Service) -> None:
    name = service.name
    service.send("a")
    service.drain(service.note)
    service.send("bc")
    with pytest.raises(Refused, match="already"):
        service.admin.add_partitions(name, total=1)
    with pytest.raises(ClientError, match=r"2 records left.*stop the producers.*force=True"):
        service.admin.add_partitions(name, total=2)
    assert service.admin.add_partitions(name, total=2, force=True, validate_only=True) == [name]
    add = f"raftlog topics add-partitions {name} --to 2"
    assert "--yes" in service.run(add, status=2)[1]
    assert service.run(f"{add} --yes")[1].count("overtake") == 1
    service.drain(service.note)
    assert not service.run(f"raftlog topics add-partitions {name} --to 3")[1]


def test_a_retry_first_gives_the_steps_that_keep_the_order(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    service.send("1a23")
    service.drain(lambda _: None, value_type=int)
    assert "reset-offsets" in service.findings()[0].meaning
    with pytest.raises(ClientError, match=r"2 later offsets.*force=True.*--to-offset 1 "):
        service.admin.retry_dead_letters(service.name)
    assert service.admin.retry_dead_letters(service.name, force=True).count == 1
    service.drain(service.note, value_type=int)  # The new letter comes from the retry topic.
    retry = f"raftlog groups retry-dead-letters {service.name}"
    assert "--yes" in service.run(retry, status=2)[1]
    with monkeypatch.context() as terminal:
        terminal.setattr("raftlog_cli.terminal.output.is_at_terminal", lambda: True)
        _, said = service.run(retry, stdin="n\n", status=1)
    for step in re.findall(r"^raftlog groups .*", said, re.MULTILINE):
        service.run(f"{step} --yes" if "dismiss-dead-letters" in step else step)
    service.drain(service.note)
    assert service.seen == list("a23")
    assert not service.findings()


def test_no_replay_is_advised_for_a_deleted_original(service: Service) -> None:
    service.send("a1")
    service.drain(service.note, value_type=int)
    service.admin.delete_records(service.name, before_offset=1)
    with pytest.raises(ClientError, match="a replay would miss them"):
        service.admin.retry_dead_letters(service.name)
    assert service.admin.retry_dead_letters(service.name, force=True).count == 1


def test_a_retry_does_not_run_beside_a_waiting_record(service: Service) -> None:
    service.send("a")
    service.drain(service.note, value_type=int)
    service.send("1")
    with pytest.raises(ClientError, match="1 later offset"):
        service.admin.retry_dead_letters(service.name)


def test_a_stopping_worker_keeps_only_its_running_partition(
    service: Service, cluster: Cluster
) -> None:
    stop = threading.Event()
    release = threading.Event()

    def finish_slowly(record: Any) -> None:
        stop.set()
        release.wait(WAIT_S)
        service.note(record)

    service.send("ab", "")
    old = threading.Thread(target=service.drain, args=[finish_slowly], kwargs={"stop": stop})
    old.start()
    assert stop.wait(WAIT_S)
    with service.running(service.note):
        service.send("", "x")
        service.wait_for("x")
        # The running record also stays with its worker through an orderly restart.
        (node_id,) = cluster.running
        cluster.stop(node_id)
        cluster.restart(node_id)
        service.send("", "y")
        service.wait_for("xy")
        release.set()
        service.wait_for("xyab")
    old.join(WAIT_S)


def test_until_empty_leaves_a_far_record_and_a_later_run_can_skip_it(service: Service) -> None:
    def handle(record: Any) -> None:
        if record.attempt == 1 and record.value in b"ax":
            raise Retry(after_s=3600 if record.value == b"a" else 0.3)
        service.note(record)

    service.send("ab", "xy")
    service.drain(handle)
    assert service.seen == ["x", "y"]
    service.run(f"raftlog groups skip-record {service.name} -t {service.name} -p 0 --offset 0")
    service.drain(handle)
    assert service.seen == ["x", "y", "b"]


@pytest.mark.parametrize("error", [Retry(after_s=3600), KeyError()], ids=["waits", "fails"])
def test_rebalances_are_not_blamed_for_a_held_partition(
    service: Service, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def handle(record: Any) -> None:
        raise error

    monkeypatch.setattr(reading, "REBALANCES_MIN", 1)
    monkeypatch.setattr(reading, "REBALANCING_MS_MIN", 0)
    service.send("a")
    with service.running(handle):
        eventually(lambda: service.state()[1].is_held)
    with service.running(handle):
        eventually(lambda: service.state()[1].presence == Presence.WORKING)
        facts = gather(Session(service.servers, timeout_s=WAIT_S))
    assert facts.rebalances is not None
    assert facts.rebalances[service.name] == []


def test_skipping_needs_no_right_to_the_other_topics_of_a_group(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(record: Any) -> None:
        raise KeyError

    def hide(*_: object) -> None:
        raise NotAuthorized(Code.TOPIC_AUTHORIZATION_FAILED, "hidden")

    monkeypatch.setattr("raftlog.pipelines.job_state.skips.describe_group", hide)
    command = f"raftlog groups skip-record {service.name} -p 0 --offset 0 -t"
    service.send("a")
    with service.running(handle):
        eventually(lambda: service.state()[1].is_held)
        assert "topic other" in service.run(f"{command} other", status=1)[1]
        assert "has passed" in service.run(f"{command} {service.name}")[0]


def test_retry_does_not_lengthen_the_pause_after_a_failure(
    service: Service, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def handle(record: Any) -> None:
        if record.attempt < 4:
            raise KeyError if record.attempt == 3 else Retry(after_s=0)

    monkeypatch.setattr(partition, "FIRST_PAUSE_S", 0.01)
    service.send("a")
    service.drain(handle)
    assert "Trying again in 0.01 s" in caplog.text


def test_an_endless_retry_does_not_hang_a_test(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(record: Any) -> None:
        service.note(record)
        raise Retry(after_s=3600)

    service.send("a")
    monkeypatch.setenv(SKIP_VARIABLE, service.admin._brokers.cluster_id)
    monkeypatch.setattr(worker, "SKIPPED_WAITS_MAX", 3)
    service.drain(handle)
    assert service.seen == ["a"] * 3


@pytest.mark.parametrize("cause", ["not_before", "retry"])
@pytest.mark.parametrize("end", ["time", "kit"])
def test_a_partition_waits_for_its_time_across_workers(
    service: Service, monkeypatch: pytest.MonkeyPatch, cause: str, end: str
) -> None:
    def handle(record: Any) -> None:
        if cause == "retry" and (record.value, record.attempt) == (b"b", 1):
            raise Retry(after_s=3600)
        service.note(record)

    due_ms = wall_ms() + 3_600_000
    headers = {NOT_BEFORE: str(due_ms)} if cause == "not_before" else {}
    service.send("a", "")
    service.admin.produce(service.name, [Record("b", partition=0, headers=headers)])
    with service.running(handle):
        stored_ms = eventually(lambda: service.state()[1].due_ms)
    assert stored_ms >= due_ms
    if end == "kit":
        monkeypatch.setenv(SKIP_VARIABLE, service.admin._brokers.cluster_id)
        service.drain(handle)
        assert service.seen == ["a", "b"]
        return
    monkeypatch.setattr(partition, "wall_ms", lambda: stored_ms - 1)
    service.send("c", "x")
    with service.running(handle):
        service.wait_for("ax")
        assert not service.findings()
        assert service.seen == ["a", "x"]
        monkeypatch.setattr(partition, "wall_ms", lambda: stored_ms)
        service.wait_for("axbc")


def test_a_waiting_partition_is_not_far_behind() -> None:
    key = TopicPartition("events", 0)
    facts = Facts(readings=[Reading("devices", key, committed=1, start=0, end=9, recent=9)])
    assert list(check_lag(facts))
    facts.queues = [Queue(group="devices", now_ms=0, due_records={key: (1, 1000)})]
    assert not list(check_lag(facts))


def test_a_record_with_a_malformed_time_is_a_letter(service: Service, cluster: Cluster) -> None:
    service.send("a")
    service.admin.produce(service.name, [Record("!", headers={NOT_BEFORE: "tomorrow"}), "b"])
    service.drain(service.note)
    assert service.seen == ["a", "b"]
    assert len(cluster.records(f"dlq.{service.name}")) == 1


def test_the_first_error_after_a_retry_has_a_traceback(
    service: Service, caplog: pytest.LogCaptureFixture
) -> None:
    def handle(record: Any) -> None:
        if record.attempt < 4:
            raise Retry(after_s=0) if record.attempt == 1 else KeyError

    service.send("a")
    service.drain(handle)
    logged = [each for each in caplog.records if "holds up" in each.message]
    assert [bool(each.exc_info) for each in logged] == [True, False]


@pytest.mark.parametrize("cause", ["not_before", "retry"])
def test_a_wait_beyond_the_retention_is_refused_and_its_advice_keeps_the_job(
    service: Service, cause: str
) -> None:
    def handle(record: Any) -> None:
        if record.value == b"a":
            raise Retry(after_s=7200)
        service.note(record)

    admin = service.admin
    admin.create_topic(service.name, partitions=1, configs={"retention.ms": 3_600_000})
    due_ms = wall_ms() + 7_200_000 if cause == "not_before" else None
    admin.produce(service.name, [Record("a", not_before=due_ms), "b"])
    service.drain(handle)
    assert service.seen == ["b"]
    (letter,) = admin.consume(f"dlq.{service.name}")
    assert letter.value == b"a"
    reason = dict(letter.headers)["__dlq.errors.exception"].decode()
    assert "retention.ms=3600000" in reason

    allow, retry = re.findall("`(.*?)`", reason)
    service.run(f"{retry} --yes")  # The records behind it have overtaken it.
    service.run(allow)
    admin.produce(service.name, [Record("a", not_before=due_ms), "c"])
    service.drain(handle)
    assert service.seen == ["b"]
    assert len(list(admin.consume(f"dlq.{service.name}"))) == 1
    assert admin.describe_group(service.name).waiting == 3
