"""A standby has one moment: after a failover, a program may repeat input, but never skips it."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog.pipelines.jobs.mirror import followers, groups
from raftlog.pipelines.jobs.mirror.source import Bounds
from raftlog.pipelines.jobs.mirror.topics import MirroredPartition
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    commit,
    committed,
    create,
    delete_records,
    offsets,
    read,
    send,
    transact,
    transactional,
)
from tests.seeds import seeds
from tests.waiting import WAIT_S, eventually

STREAM_TIME = "AQAAAZQAAAAA"  # Kafka Streams 2.8 does not start with other text than Base64.


def fail_over(pair: Pair, *topics: str) -> str:
    return "".join(run_here("mirror", "promote", *topics, "--to", pair.target, "--force", "--yes"))


@pytest.fixture
def invoices(pair: Pair, topic: str) -> str:
    """The output of the group `topic`, which has handled 4 of its 10 records."""
    name = f"{topic}.invoices"
    create(pair.source, topic)
    create(pair.source, name)
    send(pair.source, topic, 10)
    send(pair.source, name, 4)
    commit(pair.source, topic, 4)
    return name


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "LATE_S", 0.5)
    monkeypatch.setattr(followers, "LATE_S", 1)


@contextmanager
def open_transaction(pair: Pair, topic: str) -> Iterator[None]:
    """Keep the mirror from reaching the end of a topic."""
    producer = transactional(pair.source, topic)
    transact(producer, topic, ["open"], end=None)
    yield
    producer.commit_transaction(WAIT_S)


def is_held_by(mirror, topic: str) -> bool:
    return any(f"held back by the copy of {topic}" in text for text in mirror.report.warnings)


@pytest.mark.parametrize("metadata", [STREAM_TIME, ""])
def test_a_failover_keeps_the_metadata(pair: Pair, topic: str, invoices, metadata: str) -> None:
    commit(pair.source, topic, 5, metadata)
    pair.copy(topic, "--groups")
    fail_over(pair, topic)
    position = committed(pair.target, topic)
    assert (position.offset, position.metadata or "") == (5, metadata)


@pytest.mark.usefixtures("impatient")
def test_a_group_waits_for_its_output(pair: Pair, topic: str, invoices: str) -> None:
    with pair.running(topic, invoices, copies_groups=True) as mirror:
        eventually(lambda: committed(pair.target, topic).offset == 4)
        with open_transaction(pair, invoices):
            commit(pair.source, topic, 9)
            eventually(lambda: is_held_by(mirror, invoices))
            assert mirror.report.moment_age_s > groups.LATE_S
            assert committed(pair.target, topic).offset == 4
            # A reset needs no output, so it does not wait.
            commit(pair.source, topic, 2)
            eventually(lambda: committed(pair.target, topic).offset == 2)
            commit(pair.source, topic, 9)
        eventually(lambda: committed(pair.target, topic).offset == 9)
        eventually(lambda: not mirror.report.warnings)


@pytest.mark.usefixtures("impatient")
def test_a_group_without_a_moment_begins_at_the_start(pair: Pair, topic, invoices) -> None:
    delete_records(pair.source, topic, 2)
    with open_transaction(pair, invoices):
        assert f"held back by the copy of {invoices}" in pair.copy(topic, invoices, "--groups")
    assert committed(pair.target, topic).offset == 2


@pytest.mark.usefixtures("impatient")
def test_waiting_for_a_moment_costs_no_surveys(pair: Pair, topic, invoices, monkeypatch) -> None:
    asked = []
    right = groups.commits_by_name

    def noted(brokers, names):
        asked.append((brokers.session.bootstrap_servers, names))
        return right(brokers, names)

    monkeypatch.setattr(groups, "commits_by_name", noted)
    create(pair.target, f"{topic}.own")
    commit(pair.target, f"{topic}.own", 0)
    with open_transaction(pair, invoices):
        pair.copy(topic, invoices, "--groups", "--interval", "600")
    of_target = [names for servers, names in asked if servers == pair.target]
    assert 0 < len(of_target) <= 6
    # A centre may have many more groups than the edge, and a slow link.
    assert {name for names in of_target for name in names} <= {topic}


def test_a_moment_does_not_wait_for_records_that_the_source_has_lost() -> None:
    topic = SimpleNamespace(is_active=True)
    partition = MirroredPartition(("orders", 0), topic, offset=5, bounds=Bounds(0, 9, 9))
    moment = groups.Moment(0, groups.Groups({}, {}, ()), {partition: partition.bounds})
    assert moment.is_reachable()
    partition.observe(Bounds(0, 7, 7), time_ms=1)
    assert not moment.is_reachable()


def test_a_stopped_topic_holds_the_groups_until_it_is_excluded(pair: Pair, topic, invoices) -> None:
    pair.copy(f"{topic}*", "--groups")
    send(pair.source, invoices, 5)
    commit(pair.source, topic, 9)
    delete_records(pair.source, invoices, 9)
    assert f"held back by the copy of {invoices}" in pair.copy(f"{topic}*", "--groups", status=1)
    assert committed(pair.target, topic).offset == 4
    pair.copy(f"{topic}*", "--groups", "--exclude", "*.invoices")
    assert committed(pair.target, topic).offset == 9
    promotion = ("mirror", "promote", invoices, "--to", pair.target, "--force")
    _, before_question = run_here(*promotion, status=2)
    notes, _ = run_here(*promotion, "--yes")
    assert f"the copy of {invoices} had stopped" in before_question
    assert f"the copy of {invoices} had stopped" in notes


@pytest.mark.usefixtures("impatient")
def test_deletions_wait_for_the_moment(pair: Pair, topic: str, invoices: str) -> None:
    options = (topic, invoices, "--groups", "--deletions")
    pair.copy(*options)
    with open_transaction(pair, invoices):
        commit(pair.source, topic, 9)
        delete_records(pair.source, topic, 9)
        pair.copy(*options)
        assert (offsets(pair.target, topic).start, committed(pair.target, topic).offset) == (0, 4)
    pair.copy(*options)
    assert (offsets(pair.target, topic).start, committed(pair.target, topic).offset) == (9, 9)


def test_deletions_follow_a_moment_of_the_last_survey(pair, topic, invoices, monkeypatch) -> None:
    """The record of the moment arrives after the two surveys with which each run begins."""
    options = (topic, invoices, "--groups", "--deletions", "--interval", "1h")
    pair.copy(*options)
    send(pair.source, invoices, 1)
    delete_records(pair.source, topic, 4)
    surveys = []
    after_records = followers.Followers.after_records

    def count_survey(*arguments) -> None:
        surveys.append(after_records(*arguments))

    monkeypatch.setattr(followers.Followers, "after_records", count_survey)
    monkeypatch.setattr(
        followers.Followers, "before_write", lambda _: eventually(lambda: len(surveys) >= 2)
    )
    pair.copy(*options)
    assert offsets(pair.target, topic).start == 4


@pytest.mark.usefixtures("impatient")
def test_a_mirror_does_not_undo_a_later_moment(pair: Pair, topic: str, invoices: str) -> None:
    with pair.running(topic, invoices, copies_groups=True) as mirror:
        eventually(lambda: committed(pair.target, topic).offset == 4)
        with open_transaction(pair, invoices):
            commit(pair.source, topic, 9)
            pair.copy(topic, "--groups")
            age_s = mirror.report.moment_age_s
            eventually(lambda: mirror.report.moment_age_s > age_s + 1)
            assert committed(pair.target, topic).offset == 9


class Shop:
    """Writes orders, and bills them in transactions. An invoice has the key of its order.

    On a slow machine the invoices are larger, so that they have at least `bytes_per_s`.
    """

    def __init__(self, servers: str, topic: str, seed: int, *, bytes_per_s: int) -> None:
        self.topic = topic
        self.invoices = f"{topic}.invoices"
        self._servers = servers
        self._random = random.Random(seed)
        self._bytes_per_s = bytes_per_s
        self._ends = [0, 0]
        self._orders = Producer({"bootstrap.servers": servers})
        self._billing = transactional(servers, topic)
        with closing(Consumer({"bootstrap.servers": servers, "group.id": topic})) as consumer:
            self._group = consumer.consumer_group_metadata()
            starts = [TopicPartition(topic, number, 0) for number in (0, 1)]
            consumer.commit(offsets=starts, asynchronous=False)

    def run(self, is_lost: threading.Event) -> None:
        billed_s = time.monotonic()
        while not is_lost.wait(self._random.uniform(0, 0.05)):
            number = self._random.randrange(2)
            start = self._ends[number]
            self._ends[number] += self._random.randint(1, 4)
            keys = [f"{number}/{offset}" for offset in range(start, self._ends[number])]
            for key in keys:
                self._orders.produce(self.topic, "order", key, partition=number)
            assert self._orders.flush(WAIT_S) == 0
            due_bytes = int(min(time.monotonic() - billed_s, 2) * self._bytes_per_s)
            billed_s = time.monotonic()
            size_bytes = max(4000, due_bytes // len(keys))
            if self._random.random() < 0.2:
                self._bill(keys, number, size_bytes, end="abort")
            self._bill(keys, number, size_bytes, end="commit")

    def _bill(self, keys: list[str], number: int, size_bytes: int, *, end: str) -> None:
        self._billing.begin_transaction()
        for key in keys:
            invoice = self._random.randbytes(size_bytes)
            self._billing.produce(self.invoices, invoice, key, partition=self._random.randrange(2))
        position = TopicPartition(self.topic, number, self._ends[number], metadata=STREAM_TIME)
        self._billing.send_offsets_to_transaction([position], self._group, WAIT_S)
        getattr(self._billing, f"{end}_transaction")(WAIT_S)


@pytest.mark.parametrize("seed", seeds(20, short=0, long=1))
def test_each_order_gets_its_invoice_after_a_failover(pair: Pair, topic: str, seed: int) -> None:
    chance = random.Random(seed)
    create(pair.source, topic, 2)
    create(pair.source, f"{topic}.invoices", 2)
    rate = chance.choice([16, 32, 64]) * 1024
    shop = Shop(pair.source, topic, seed, bytes_per_s=2 * rate)
    is_lost = threading.Event()
    program = threading.Thread(target=shop.run, args=(is_lost,))

    def behind() -> int:
        ends = [
            sum(offsets(servers, shop.invoices, number).stop for number in (0, 1))
            for servers in (pair.target, pair.source)
        ]
        return ends[1] - ends[0]

    with pair.running(f"{topic}*", copies_groups=True, bytes_per_s_max=rate, interval_s=0.05):
        eventually(lambda: committed(pair.target, topic).offset == 0)
        program.start()
        try:
            # The groups must advance although the mirror never catches up.
            eventually(lambda: committed(pair.target, topic).offset > 0 and behind() > 20)
            is_lost.wait(chance.uniform(0, 2))
        finally:
            is_lost.set()
            program.join()
    fail_over(pair, topic, shop.invoices)

    billed = {key for number in (0, 1) for _, key, *_ in read(pair.target, shop.invoices, number)}
    for number in (0, 1):
        position = committed(pair.target, topic, number)
        assert position.offset >= 0
        assert position.metadata == STREAM_TIME or position.offset == 0
        # The program bills the later orders when it starts on the standby.
        orders = read(pair.target, topic, number)
        assert {key for offset, key, *_ in orders if offset < position.offset} <= billed
