"""PostgreSQL judges views of its captured tables, through seeded changes, kills and compaction."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from raftlog_cli.main import run

from raftlog import Admin
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.jobs.query.target_topic import settled
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.contract.planted import Bug
from tests.contract.processes import Process
from tests.pipelines.jobs.capture.captures import Pipeline, read_messages
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]

TABLES = ("orders", "customers")
SCHEMA = (
    "CREATE TABLE customers (id int PRIMARY KEY, land int)",
    "CREATE TABLE orders (id int PRIMARY KEY, customer int, total int, note text, a int, b int)",
    "ALTER TABLE orders ALTER note SET STORAGE EXTERNAL",  # Updates then leave it out.
)
QUERY = (
    "select land, count(*) n, sum(total) revenue, max(o.id) newest, sum(length(note)) notes "
    "from {orders} o left join {customers} c on c.id = customer where total > 10 group by land"
)
EVENTS = (
    "TRUNCATE orders",
    "TRUNCATE customers",
    "ALTER TABLE orders ALTER total TYPE numeric(12,2) USING total * 1.25",
    "ALTER TABLE orders ADD c int DEFAULT 7, DROP a",
    "ALTER TABLE orders RENAME b TO d",
    "ALTER TABLE customers DROP land, ADD land int DEFAULT 9",
    "kill",
    "compact",
)
EAGER = {
    "delete.retention.ms": 1,
    "min.cleanable.dirty.ratio": 0,
    "min.compaction.lag.ms": 0,
    "segment.ms": 100,
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, PATIENT | {"log.cleaner.backoff.ms": 200, "num.partitions": 2}) as running:
        yield running


def random_change(random: Random) -> str:
    order = random.randrange(30)
    customer = random.randrange(8)
    total = random.randrange(100)
    insert = (
        f"INSERT INTO orders (id, customer, total, note) VALUES ({order}, {customer}, {total}, "
        f"repeat('x', {total * 40})) ON CONFLICT (id) DO UPDATE SET customer = {customer}"
    )
    others = [
        f"UPDATE orders SET total = total + {total} / 7.0 WHERE customer = {customer}",
        f"UPDATE orders SET id = (SELECT max(id) + 1 FROM orders) WHERE id = {order}",
        f"DELETE FROM orders WHERE id % 15 = {order}",
        f"DELETE FROM customers WHERE id = {order}",
        f"INSERT INTO customers VALUES ({customer}, {total % 4}) "
        "ON CONFLICT (id) DO UPDATE SET land = excluded.land",
    ]
    return insert if random.random() < 0.4 else random.choice(others)


class Shop:
    """Two captured tables, and their view in a process of its own."""

    def __init__(self, pipeline: Pipeline, folder: Path, seed: int, bug: Bug | None = None) -> None:
        self.pipeline = pipeline
        self.query = QUERY
        self._random = Random(seed)
        self._bug = bug
        self._log = folder / "view.log"
        self._target = f"{pipeline.database.name}_revenue"
        self._format = "avro" if seed % 2 else "json"
        pipeline.database.run(*SCHEMA)
        self.change()
        self.start()

    def start(self, *options: str) -> None:
        topics = {table: self.pipeline.topic(table) for table in TABLES}
        text = self.query.format(**{table: f'"{topic}"' for table, topic in topics.items()})
        words = ["sql", text, "--key=land", "--into", self._target, "-b", self.pipeline.servers]
        words += [f"--latest-rows={topic}" for topic in topics.values()]
        program = partial(run, [*words, f"--timeout={WAIT_S}", *options])
        self.view = Process()
        self.view.start(self._bug.wrap(program) if self._bug else program, self._log)

    def close(self) -> None:
        self.view.kill()

    def change(self) -> None:
        self.pipeline.database.run(*(random_change(self._random) for _ in range(25)))
        self.capture()

    def capture(self) -> None:
        self.pipeline.capture(*TABLES, "--format", self._format)

    def live_through(self, event: str) -> None:
        if event in ("kill", "compact"):
            self.change()
            self.view.kill()
            if event == "compact":
                self._compact()
            self.start()
        else:
            self.pipeline.database.run(event)
        self.change()
        self.judge()

    def _compact(self) -> None:
        """Let compaction remove deletes that the view has not seen."""

        def deletes() -> set[tuple[int, int]]:
            records = read_messages(self.pipeline.servers, topic)
            return {(each.partition(), each.offset()) for each in records if each.value() is None}

        def is_compacted() -> bool:
            self.change()  # The newest segment is not compacted.
            return not unseen <= deletes()

        topic = self.pipeline.topic("orders")
        seen = deletes()
        self.pipeline.database.run("DELETE FROM orders WHERE id % 3 > 0")
        self.capture()
        unseen = deletes() - seen
        with Admin(self.pipeline.servers) as admin:
            for name in (topic, self._target):
                admin.alter_configs("topic", name, configs=EAGER)
        eventually(is_compacted, "compaction")

    def judge(self) -> None:
        with TableClient(self.pipeline.servers, timeout_s=WAIT_S) as client:
            eventually(lambda: self._has_caught_up(client), "the view")
        expected = self.pipeline.database.run(self.query.format(**{each: each for each in TABLES}))
        records = read_messages(self.pipeline.servers, self._target)
        latest = {each.key(): each.value() for each in records}
        found = [_numbers_in(value) for value in latest.values() if value]
        assert Counter(found) == Counter(expected), f"PostgreSQL disagrees\n{self.view.output}"

    def _has_caught_up(self, client: TableClient) -> bool:
        assert not self.view.has_ended(0.1), self.view.output
        commits = commits_of(client.brokers, f"sql-{self._target}")
        ends = bounds_of(client.brokers, list(commits), is_committed=False)
        if not commits or any(commits[key].offset < end for key, (_, end) in ends.items()):
            return False
        settled(client, self._target, Events())
        return True


def _numbers_in(value: bytes) -> tuple[Any, ...]:
    row = json.loads(value, parse_float=Decimal)
    return tuple(each and Decimal(each) for each in row.values())


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 6))]
)
def test_a_view_has_the_answer_of_postgres(pipeline: Pipeline, tmp_path: Path, seed: int) -> None:
    with closing(Shop(pipeline, tmp_path, seed)) as shop:
        shop.judge()
        for event in Random(seed).sample(EVENTS, len(EVENTS)):
            shop.live_through(event)

        pipeline.database.run("ALTER TABLE orders RENAME total TO price")
        pipeline.database.run("UPDATE orders SET price = price + 1")
        shop.capture()
        assert shop.view.wait() == 1
        assert "--accept-change" in shop.view.output
        shop.close()
        shop.query = QUERY.replace("total", "price")
        shop.start("--accept-change")
        shop.judge()


@pytest.mark.parametrize(
    ("bug", "event"),
    [
        (Bug("raftlog.pipelines.tables.changes.change:NetChanges._truncate"), EVENTS[0]),
        (
            Bug("raftlog.pipelines.jobs.query.stored_rows:StoredRows.remove_distinct"),
            "DELETE FROM orders",
        ),
    ],
)
def test_a_planted_bug_is_noticed(pipeline: Pipeline, tmp_path: Path, bug: Bug, event: str) -> None:
    with closing(Shop(pipeline, tmp_path, 0, bug)) as shop:
        shop.judge()
        with pytest.raises(AssertionError, match="PostgreSQL disagrees"):
            shop.live_through(event)
