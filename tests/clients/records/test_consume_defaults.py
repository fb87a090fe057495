"""What `raftlog consume` and `Admin.consume` show and commit if no option is given."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer

from raftlog import Admin, InvalidArgument, Record, Refused
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import batches
from raftlog.base.system import pipes
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records import reading_notes
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.consuming import COMMAND, ConsumeOptions, Consumption
from raftlog.clients.records.record_reader import ranges
from raftlog.clients.records.record_reader.reader import Events, records_in
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S, eventually

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows what a pipe holds")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


@pytest.fixture
def name(admin: Admin, request: pytest.FixtureRequest) -> str:
    """The name of a new topic with one partition, and of the test's group."""
    topic = "".join(filter(str.isalnum, request.node.name))
    admin.create_topic(topic, partitions=1)
    return topic


def consume(cluster: Cluster, *words: str, status: int = 0) -> tuple[list[str], str]:
    options = "-b", cluster.bootstrap_servers, "--timeout", f"{WAIT_S:g}"
    output, errors = run_here(*options, "consume", *words, status=status)
    return output.splitlines(), errors


def values(admin: Admin, topic: str, **options: Any) -> list[str]:
    return [(record.value or b"").decode() for record in admin.consume(topic, **options)]


def begin(cluster: Cluster, topic: str, value: str) -> Producer:
    """Return a producer with an open transaction that has one record."""
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": topic + value}
    producer = Producer(settings)
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce(topic, value)
    assert producer.flush(WAIT_S) == 0
    return producer


@contextmanager
def following(cluster: Cluster, topic: str, events: Events, **given: Any) -> Iterator[Any]:
    """Yield the records of `consume --follow`. Its warnings go to `events`."""
    options = ConsumeOptions(behavior=COMMAND, follow=True, **given)
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        consumption = Consumption(brokers, [topic], options, warn=events.warn)
    with closing(consumption.open_reader(events, None)) as reader:
        yield records_in(consumption.chunks(reader))


class Warned(Exception):
    pass


class UntilWarning(Events):
    def warn(self, problem: str) -> None:
        raise Warned(problem)


def test_aborted_records_are_left_out_and_passed(cluster: Cluster, admin: Admin, name: str) -> None:
    begin(cluster, name, "kept").commit_transaction(WAIT_S)
    begin(cluster, name, "aborted").abort_transaction(WAIT_S)
    eventually(lambda: admin.describe_offsets(name)[name, 0].end_offset == 4)
    assert values(admin, name) == ["kept"]
    assert values(admin, name, read_committed=False) == ["kept", "aborted"]
    assert consume(cluster, name) == (["kept"], "")
    assert consume(cluster, name, "--isolation", "read_committed")[0] == ["kept"]
    assert consume(cluster, name, "--isolation", "READ_UNCOMMITTED")[0] == ["kept", "aborted"]
    assert consume(cluster, name, "--group", name)[0] == ["kept"]
    assert cluster.committed(name) == {(name, 0): 4}


def test_an_open_transaction_is_named(
    cluster: Cluster, admin: Admin, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", 0)
    monkeypatch.setattr(reading_notes, "TRANSACTION_PATIENCE_S", 0.1)
    admin.produce(name, ["before"])
    producer = begin(cluster, name, "open")
    note = f"an open transaction hides the records of {name}-0 from offset 1 on"
    for options in ((), ("--group", name), ("--tail", "5"), ("--until", "2100-01-01")):
        printed, errors = consume(cluster, name, *options)
        assert (printed, note in errors) == (["before"], True), options
    assert consume(cluster, name, "--isolation", "read-uncommitted") == (["before", "open"], "")
    with pytest.warns(RuntimeWarning, match=note):
        assert values(admin, name) == ["before"]
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        assert values(admin, name, read_committed=True) == ["before"]
    with pytest.raises(Warned, match=note), following(cluster, name, UntilWarning()) as records:
        next(records)

    # It was open at the start, so its record is new.
    with following(cluster, name, Events()) as records, warnings.catch_warnings(action="ignore"):
        producer.commit_transaction(WAIT_S)
        assert next(records).value == b"open"


def test_a_transaction_that_ends_at_once_is_awaited(
    cluster: Cluster, admin: Admin, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    producers = [begin(cluster, name, "late")]
    known_offsets = ranges.known_offsets

    def commit_first(*arguments: Any, **options: Any) -> Any:
        while producers:
            producers.pop().commit_transaction(WAIT_S)
        return known_offsets(*arguments, **options)

    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", WAIT_S)
    monkeypatch.setattr(ranges, "known_offsets", commit_first)
    assert values(admin, name) == ["late"]


def test_times_select_by_timestamp(cluster: Cluster, admin: Admin, name: str) -> None:
    base_ms = 1_700_000_000_000
    admin.alter_configs("topic", name, configs={"retention.ms": -1})
    for minutes in ([5, 12, 3], [15], [25, 17], [19], [30]):
        admin.produce(name, [Record(str(each), timestamp_ms=base_ms + each) for each in minutes])
    since, until = ("--from", str(base_ms + 10)), ("--until", str(base_ms + 20))
    inside = ["12", "15", "17", "19"]
    assert values(admin, name, since=base_ms + 10, until=base_ms + 20) == inside
    assert consume(cluster, name, *since, *until)[0] == inside
    assert consume(cluster, name, *since, "--count", "2")[0] == ["12", "15"]
    assert consume(cluster, name, *since, "--count", "2", "--follow")[0] == ["12", "15"]
    assert consume(cluster, name, *until, "--tail", "2")[0] == ["17", "19"]
    assert consume(cluster, name, *until, "--offset", "-3")[0] == ["15", "17", "19"]


@pytest.mark.parametrize("size", [1, 100, 20_000])
@pytest.mark.parametrize("times", [[30, 40], [30, 40, 15], [5, 9], [9, 10, 19, 20]])
def test_only_batches_without_a_wanted_time_are_skipped(times: list[int], size: int) -> None:
    records = [batches.Record(at, time_ms, None, bytes(size)) for at, time_ms in enumerate(times)]
    fetched = Batches(TopicPartition("t", 0), bytes(batches.encode_batch(records)), 0)
    found = [record.timestamp_ms for run in fetched.runs(None, range(10, 20)) for record in run]
    assert found == [each for each in times if 10 <= each < 20]
    assert fetched.offset == len(times)


def test_a_field_that_no_record_has(
    cluster: Cluster, admin: Admin, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert consume(cluster, name, "--where", "stauts=paid") == ([], "")
    admin.produce(name, ["text"])
    assert "not JSON with fields" in consume(cluster, name, "--where", "a=1", status=2)[1]
    orders = [{"status": "paid", "user": {"first_name": "Ann"}}, {"status": "open", "rare": 1}]
    admin.produce(name, [Record(json.dumps(each), key=each["status"]) for each in orders])
    for condition, advice in {
        "stauts!=paid": "no field 'stauts' in the 3 records read; did you mean 'status'?",
        "Status=paid": "did you mean 'status'?",
        "first_name=Ann": "did you mean 'user.first_name'?",
    }.items():
        words = "--where", "status=lost", "--where", condition
        assert advice in consume(cluster, name, *words, status=2)[1]
    assert "the fields are status, user, user." in consume(cluster, name, "--where", "zip=1")[1]
    assert consume(cluster, name, "--where", "status=lost") == ([], "")
    assert consume(cluster, name, "--key", "paid", "--where", "rare=1") == ([], "")

    with pytest.raises(InvalidArgument, match="where: no field 'stauts'"):
        values(admin, name, where="stauts=paid", group=name)
    assert cluster.committed(name) == {(name, 0): 0}
    assert len(values(admin, name, where="rare=1", group=name)) == 1
    assert cluster.committed(name) == {(name, 0): 3}

    monkeypatch.setattr(reading_notes, "FIELD_PATIENCE_S", 0)
    with (
        pytest.raises(Warned, match="did you mean 'status'"),
        following(cluster, name, UntilWarning(), where=["stauts=a"], from_beginning=True) as found,
    ):
        next(found)


@pytest.mark.parametrize(
    ("where", "status"), [("error=timeout", 0), ("failed=timeout", 0), ("failed=True", 2)]
)
def test_a_group_passes_a_quiet_interval_but_no_mistake(
    cluster: Cluster, admin: Admin, name: str, where: str, status: int
) -> None:
    admin.produce(name, ['{"order": 1, "failed": false}'] * 3)
    assert consume(cluster, name, "--group", name, "--where", where, status=status)[0] == []
    assert cluster.committed(name) == {(name, 0): 0 if status else 3}


@pytest.mark.parametrize("from_beginning", [False, True])
def test_a_group_commits_its_start_in_a_quiet_partition(
    cluster: Cluster, admin: Admin, name: str, from_beginning: bool
) -> None:
    class UntilCommitted(Events):
        def polling(self) -> None:
            if cluster.committed(name) == {(name, 0): 1, (name, 1): 0}:
                raise Warned

    admin.add_partitions(name, total=2)
    admin.produce(name, [Record("old", partition=0)])
    options = {"group": name, "from_beginning": from_beginning}
    admin.reset_offsets(name, to=1, partitions=(name, 0))
    with pytest.raises(Warned), following(cluster, name, UntilCommitted(), **options) as records:
        next(records)
    admin.produce(name, [Record("between", partition=1)])
    assert consume(cluster, name, "--group", name, "--follow", "--count", "1")[0] == ["between"]


@on_linux
@pytest.mark.parametrize("option", ["--group", "--share-group"])
@pytest.mark.parametrize("ending", ["reads", "leaves", "interrupts"])
def test_records_in_a_pipe_are_not_committed(
    cluster: Cluster, admin: Admin, name: str, option: str, ending: str
) -> None:
    admin.produce(name, list("abc"))
    admin.alter_configs("group", name, configs={"share.auto.offset.reset": "earliest"})
    words = "-b", cluster.bootstrap_servers, "consume", name, option, name, "--count", "3"
    with subprocess.Popen(raftlog_command(*words), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            assert select.select([process.stdout], [], [], WAIT_S)[0]
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(1.5)
            if ending == "reads":
                assert process.stdout.read() == b"a\nb\nc\n"
            elif ending == "leaves":
                process.stdout.close()
            else:
                process.send_signal(signal.SIGINT)
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()
    eventually(lambda: cluster.lag(name) == (0 if ending == "reads" else 3))


@on_linux
def test_only_what_a_living_reader_has_taken_is_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    with open(writing, "w", encoding="utf-8") as pipe:
        monkeypatch.setattr(sys, "stdout", pipe)
        delivery = pipes.Delivery()
        os.write(writing, bytes(10))
        assert delivery.wait(10, wait_s=2 * pipes.ENDING_S) == 0
        os.read(reading, 4)
        eventually(lambda: delivery.wait(10) == 4)
        os.read(reading, 6)
        os.close(reading)
        assert delivery.wait(10, wait_s=WAIT_S) == 4
        assert delivery.wait(10, reader_may_end=True) == 10


def test_the_group_of_a_running_application_is_joined_only_by_force(
    cluster: Cluster, admin: Admin, name: str
) -> None:
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "client.id": "shop"}
    with closing(Consumer(settings | {"group.id": name})) as application:
        application.subscribe([name])
        eventually(lambda: application.poll(0.05) or application.assignment())
        _, errors = consume(cluster, name, "--group", name, status=1)
        assert f"group {name} is in use: it has 1 member of an application (client 'shop'" in errors
        assert "--force" in errors
        with pytest.raises(Refused, match="force=True"):
            admin.consume(name, group=name)
        admin.consume(name, group=name, force=True).close()


@pytest.mark.parametrize("kind", ["group", "share_group"])
def test_members_share_a_group_with_their_own_kind(
    cluster: Cluster, admin: Admin, name: str, kind: str
) -> None:
    admin.produce(name, ["a"])
    admin.alter_configs("group", name, configs={"share.auto.offset.reset": "earliest"})
    group: dict[str, Any] = {kind: name}
    with closing(admin.consume(name, **group)) as program:
        next(program)
        admin.consume(name, **group).close()
        with pytest.raises(Refused, match="in use"), following(cluster, name, Events(), **group):
            pass
        with following(cluster, name, Events(), force=True, **group):
            pass
    eventually(lambda: not admin.describe_group(name).members)
    with following(cluster, name, Events(), **group) as command, closing(command):
        next(command)
        with following(cluster, name, Events(), **group):
            pass
