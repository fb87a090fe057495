"""After each commit, the target equals DuckDB's answer over the input up to its offsets."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import Producer

from raftlog import Record
from raftlog.clients.connection.errors import Unreachable
from raftlog.pipelines.jobs.query import step_header, steps, window_index, window_rows, windows
from raftlog.pipelines.jobs.query.target import Target
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import MINUTE_MS, SLOW, TOP_PAGES, Clicks, Pipeline
from tests.seeds import seeds
from tests.waiting import WAIT_S

# Its rows change, go, and come back with the same value. Some windows have none.
ODD_PAGES = "select page, count(*) // 6 n from {topic} group by page having count(*) % 2 = 1"
LIMITS = [
    (steps, "STEP_OFFSETS_MAX", (15, 40, 1000)),
    (windows, "CACHE_BYTES", (0, 0, 50_000, 2**20)),
    (windows, "CACHED_MIN", (1, 2)),
    (windows, "READ_OFFSETS_MAX", (1, 100, 10_000)),
    (windows, "PARTS_MAX", (1, 32)),
    (window_index, "WINDOWS_MAX", (2, 6, 5000)),
    (window_index, "GAP_OFFSETS_MAX", (0, 3, 2000)),
    (step_header, "TAIL_OFFSETS_FIRST", (2, 16)),
    (window_rows, "COMPARED_ROWS_MIN", (1, 1, 250)),
]
BY_PAGE = {"window_ms": MINUTE_MS, "key": ("page",)}
BURST_COUNT = 8
FAULTS = ("crash before", "crash after", "error before", "error after")


class Crash(BaseException):
    """Ends a query without an abort, as if its process had died."""


class Trial:
    """Runs a query. At each of its commits, it may plant a fault, and sends further records."""

    def __init__(
        self,
        pipeline: Pipeline,
        seed: int,
        patch: pytest.MonkeyPatch,
        query: str,
        *,
        has_retention: bool,
        **options: Any,
    ) -> None:
        self._pipeline = pipeline
        self._patch = patch
        self._query = query
        self._options = options
        self._random = Random(seed)
        self._clicks = Clicks(seed)
        self._has_retention = has_retention
        self._bursts_left = BURST_COUNT
        self._is_done = False
        self._source = {}  # All committed records, also those that were deleted since.
        self._producer = Producer(
            {"bootstrap.servers": pipeline.servers, "transactional.id": pipeline.source}
        )

    def run(self) -> None:
        commit = Target._write
        self._patch.setattr(Target, "_write", lambda *arguments: self._commit(commit, *arguments))
        self._producer.list_topics(self._pipeline.source, WAIT_S)
        self._producer.init_transactions(WAIT_S)
        self._send()
        while not self._is_done:
            self._choose_limits()
            with suppress(Crash):
                self._pipeline.follow(self._query, lambda: self._is_done, **self._options)
        assert self._pipeline.read()

    def set_aside(self) -> list[bytes]:
        """Return the values of the records that the result lacks."""
        pipeline = self._pipeline
        if pipeline.errors not in [each.name for each in pipeline.admin.list_topics()]:
            return []
        return [each.value() for each in pipeline.read(pipeline.errors)]

    def _choose_limits(self) -> None:
        for module, name, values in LIMITS:
            self._patch.setattr(module, name, self._random.choice(values))

    def _send(self) -> None:
        pipeline = self._pipeline
        self._bursts_left -= 1
        if self._random.random() < 0.1:
            self._clicks.partition_count += 1
            pipeline.admin.add_partitions(
                pipeline.source, total=self._clicks.partition_count, force=True
            )
        if self._random.random() < 0.3:
            self._send_aborted([each for each in self._clicks.take(5) if each.partition < 3])
        pipeline.send(*self._clicks.take(self._random.randint(1, 60)))
        for each in pipeline.read(pipeline.source):
            self._source[each.partition(), each.offset()] = each

    def _send_aborted(self, records: list[Record]) -> None:
        self._producer.begin_transaction()
        for each in records:
            self._producer.produce(
                self._pipeline.source,
                each.value,
                partition=each.partition,
                timestamp=each.timestamp_ms,
            )
        self._producer.flush(WAIT_S)
        self._producer.abort_transaction(WAIT_S)

    def _commit(self, commit: Any, target: Target, rows: Any, bad: Any, position: Any) -> None:
        fault = self._random.choice(FAULTS) if self._random.random() < 0.25 else "none"
        writer = target._transactions

        def fail(*_: object) -> None:
            writer.flush()
            if fault.startswith("crash"):
                writer._producer = Mock()  # So it can't abort.
                raise Crash
            raise Unreachable("a planted error")

        if fault.endswith("before"):
            writer.send_offsets = fail
        commit(target, rows, bad, position)
        self._check(position.offsets)
        if fault.endswith("after"):
            fail()

    def _check(self, offsets: dict[int, int]) -> None:
        read = [each for (n, offset), each in self._source.items() if offset < offsets.get(n, 0)]
        has_caught_up = len(read) == len(self._source)
        aside = self.set_aside()
        used = [each for each in read if each.value() not in aside]
        assert len(used) + len(aside) == len(read)
        judge.assert_equal(self._query, used, self._pipeline.read(), self._options.get("window_ms"))
        if self._has_retention and self._random.random() < 0.3:
            source = self._pipeline.source
            starts = {(source, number): offset // 2 for number, offset in offsets.items()}
            self._pipeline.admin.delete_records(starts)
        if not self._bursts_left:
            self._is_done = has_caught_up
        elif has_caught_up or self._random.random() < 0.5:
            self._send()


@pytest.mark.parametrize("seed", seeds(40, short=1, long=1))
def test_windows(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    query = TOP_PAGES if seed % 2 else ODD_PAGES
    trial = Trial(pipeline, seed, monkeypatch, query, has_retention=False, **BY_PAGE)
    trial.run()
    assert not trial.set_aside()


@pytest.mark.parametrize("seed", seeds(200, 220, short=0, long=1))
def test_windows_under_retention(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """A record is either in its window's whole total, or set aside because that window is cut."""
    trial = Trial(pipeline, seed, monkeypatch, TOP_PAGES, has_retention=True, **BY_PAGE)
    trial.run()
    if trial.set_aside():
        assert all("retention has deleted" in reason for reason in pipeline.reasons())


@pytest.mark.parametrize("seed", seeds(100, 120, short=1, long=1))
def test_a_filter(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    trial = Trial(pipeline, seed, monkeypatch, SLOW, has_retention=True)
    trial.run()
    assert not trial.set_aside()
