"""The search for the last record, with leaders that send as little as they may."""

from __future__ import annotations

import random

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import parse_header
from raftlog.clients.admin.queries.fetch import FetchedPartition
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.mirror import last_records as module
from raftlog.pipelines.jobs.mirror.batches import pieces_of
from raftlog.pipelines.jobs.mirror.last_records import last_records
from raftlog.pipelines.jobs.mirror.target import Chunk
from tests.pipelines.jobs.mirror.random_logs import KEY, random_log
from tests.seeds import seeds

ROUNDS_MAX = 200


@pytest.mark.parametrize("seed", seeds(200, short=20, long=40))
def test_the_last_record_is_found_before_any_gap(seed: int, monkeypatch) -> None:
    rng = random.Random(seed)
    logs, offsets, expected = {}, {}, {}
    for key in (TopicPartition("orders", number) for number in range(3)):
        log = random_log(rng)
        end = log.end_offset + rng.choice((0, 1, 1000, 2**33))
        chunk = Chunk(key, 0, 0, end, log.fetched(0).committed().batches)
        logs[key] = [piece.content for piece in pieces_of(chunk, size_bytes_max=1)]
        offsets[key] = range(rng.choice((0, 0, rng.randint(0, log.end_offset), end)), end)
        wanted = [each.offset for each in log.records if each.offset in offsets[key]]
        expected[key] = max(wanted, default=None)
    rounds = iter(range(ROUNDS_MAX))

    def fetch(_brokers, wanted, _limits, *, retry_s):
        next(rounds)
        found = {}
        for key, offset in wanted.items():
            assert offset in offsets[key]
            later = [each for each in logs[key] if parse_header(each).end_offset > offset]
            data = b"".join(later[: rng.choice((0, 1, 1, 3))])
            found[key] = FetchedPartition(1, data + later[-1][: rng.choice((0, 5))])
        return found

    monkeypatch.setattr(module, "fetch_partitions", fetch)
    found = last_records(None, offsets)
    assert {key: last and last.offset for key, last in found.items()} == expected


@pytest.mark.parametrize("answer", [FetchedPartition(1), ClientError("no leader")])
def test_a_silent_or_failing_leader_is_an_error_and_not_an_empty_log(answer, monkeypatch) -> None:
    monkeypatch.setattr(module, "fetch_partitions", lambda *_, **__: {KEY: answer})
    assert isinstance(last_records(None, {KEY: range(5)})[KEY], ClientError)
