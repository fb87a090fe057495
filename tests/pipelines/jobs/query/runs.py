"""Sends records, and runs a continuous query in the process of the test."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from confluent_kafka import Message

from raftlog import Admin, Record
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.steps import ContinuousQuery, Signals
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.tables.client import TableClient
from tests.in_process import run_here
from tests.pipelines.jobs.query import judge
from tests.waiting import WAIT_S

MINUTE_MS = 60_000
TEN_MS = 1_767_261_600_000  # 2026-01-01T10:00:00Z
KEEPING = {"retention.ms": -1}
COUNT = "select count(*) n from {topic}"
SLOW = "select id, page from {topic} where ms > 300"
# Late records change these rows, and remove some.
TOP_PAGES = (
    "select page, count(*) n, sum(ms) total, median(ms) m from {topic} "
    "group by page order by total desc, page limit 3"
)
BY_MINUTE = ("--window", "1m")
BY_PAGE = (*BY_MINUTE, "--key", "page")


def at(minute: float, partition: int = 0, **fields: Any) -> Record:
    """Return a record of so many minutes after ten o'clock."""
    return Record(fields, timestamp_ms=TEN_MS + round(minute * MINUTE_MS), partition=partition)


class Clicks:
    """Makes seeded records. A fifth of them is late, and a few come from the future."""

    def __init__(self, seed: int, partition_count: int = 3) -> None:
        self.partition_count = partition_count
        self._random = Random(seed)
        self._count = 0

    def take(self, count: int) -> list[Record]:
        return [self._next() for _ in range(count)]

    def _next(self) -> Record:
        random = self._random
        self._count += 1
        minute = self._count / 25
        chance = random.random()
        if chance < 0.2:
            minute = random.uniform(0, minute)
        elif chance < 0.22:
            minute += random.uniform(1, 5)
        return at(
            minute,
            random.randrange(self.partition_count),
            id=self._count,
            page=f"/{random.randrange(6)}",
            ms=random.randrange(1000),
        )


class Pipeline:
    """A source and its target. Queries name the source `{topic}`."""

    def __init__(self, servers: str, admin: Admin, source: str) -> None:
        self.servers = servers
        self.admin = admin
        self.source = source
        self.target = f"{source}_out"
        self.errors = f"{self.target}_errors"
        self.group = f"sql-{self.target}"
        self.warnings: list[str] = []

    def create(self, partitions: int = 3, **configs: Any) -> Pipeline:
        self.admin.create_topic(self.source, partitions=partitions, configs=KEEPING | configs)
        return self

    def send(self, *records: Record | bytes | str) -> None:
        self.admin.produce(self.source, records)

    def arguments(self, query: str, *options: str) -> list[str]:
        text = query.replace("{topic}", self.source)
        connection = ["-b", self.servers, "--timeout", str(WAIT_S)]
        return ["sql", text, "--into", self.target, *connection, *options]

    def run(self, query: str, *options: str, status: int = 0) -> str:
        """Run the command to the end of the source, and return its messages on one line."""
        printed = run_here(*self.arguments(query, "--until-end", *options), status=status)[1]
        return " ".join(printed.split())

    def follow(
        self,
        query: str,
        is_stopped: Callable[[], bool],
        report: Callable[[WorkReport], object] = lambda _: None,
        **options: Any,
    ) -> None:
        """Run the query until `is_stopped`, which it calls often, returns True."""
        chosen = Options(text=query.format(topic=self.source), target=self.target, **options)
        signals = Signals(self.warnings.append)
        with TableClient(self.servers, timeout_s=WAIT_S) as client:
            target = Target(client, chosen, signals, self.warnings.append)
            ContinuousQuery(client, chosen, target, signals).run(is_stopped, report)

    def read(self, topic: str | None = None) -> list[Message]:
        return judge.read(self.servers, topic or self.target)

    def rows(self) -> list[judge.Row]:
        return judge.rows_in(self.read())

    def counts(self) -> dict[str, int]:
        """Return the column `n` of each window, by its time of day."""
        return {row["window_start"][11:16]: row["n"] for row in judge.latest_rows_in(self.read())}

    def reasons(self) -> list[str]:
        return [dict(each.headers())["raftlog.error"].decode() for each in self.read(self.errors)]

    def has_caught_up(self) -> bool:
        with TableClient(self.servers, timeout_s=WAIT_S) as client:
            commits = commits_of(client.brokers, self.group)
            ends = {n: each.stop for n, each in client.find(self.source).offsets.items()}
        return {key.partition: each.offset for key, each in commits.items()} == ends

    def assert_equal(
        self, query: str, window_ms: int | None = None, records: Sequence[Message] | None = None
    ) -> None:
        records = records or self.read(self.source)
        assert judge.assert_equal(query, records, self.read(), window_ms), "there are no rows"
