"""Replaces ordered workers while records fail, and checks the history of the handler's calls.

The seed chooses the records, their failures and the deployments, but not the timing of threads.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from raftlog import Admin, Record, Reject
from tests.pipelines.workers.workers import working
from tests.waiting import eventually

PARTITIONS = 4
ROUNDS = 3
# The outcomes of a record's attempts. Each round has all of them in each partition.
FATES = (*["ok"] * 6, "fail ok", "fail fail ok", "reject", "fail reject")


class Event(NamedTuple):
    offset: int
    what: str  # `begin`, or an outcome.


def check_deployments(
    servers: str, name: str, seed: int, disturb: Callable[[random.Random], object] = id
) -> None:
    chance = random.Random(seed)
    fates: list[list[str]] = [[] for _ in range(PARTITIONS)]
    histories: list[list[Event]] = [[] for _ in range(PARTITIONS)]

    def handle(record: Any) -> None:
        history = histories[record.partition]
        outcomes = record.value.decode().split()
        outcome = outcomes[min(record.attempt, len(outcomes)) - 1]
        history.append(Event(record.offset, "begin"))
        time.sleep(0.02)
        history.append(Event(record.offset, outcome))
        if outcome != "ok":
            raise Reject if outcome == "reject" else ConnectionError

    def has_done(share: float) -> bool:
        expected = list(map(_history_of, fates))
        for history, right in zip(map(list, histories), expected, strict=True):
            assert history == right[: len(history)], f"seed {seed}: a wrong history"
        return sum(map(len, histories)) >= share * sum(map(len, expected))

    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic(name, partitions=PARTITIONS)
        with ExitStack() as stack:
            workers: list[ExitStack] = []
            for _ in range(ROUNDS):
                for number, sent in enumerate(fates):
                    new = chance.sample(FATES, len(FATES))
                    sent.extend(new)
                    admin.produce(name, [Record(each, partition=number) for each in new])
                threads = chance.randint(2, PARTITIONS)
                workers.append(stack.enter_context(ExitStack()))
                workers[-1].enter_context(
                    working(servers, name, handle, ordered=True, threads=threads)
                )
                disturb(chance)
                eventually(lambda: has_done(0.8))
                if len(workers) > 1:
                    workers.pop(0).close()
            eventually(lambda: has_done(1))
        assert has_done(1)
        assert admin.describe_group(name).lag == 0
        letters = [dict(each.headers) for each in admin.consume(f"dlq.{name}")]

    origins = [
        (int(each["__dlq.errors.partition"]), int(each["__dlq.errors.offset"])) for each in letters
    ]
    assert sorted(origins) == [
        (number, event.offset)
        for number, history in enumerate(histories)
        for event in history
        if event.what == "reject"
    ], f"seed {seed}: wrong letters"


def _history_of(fates: list[str]) -> list[Event]:
    """Return the only right history of a partition: nothing overlaps, repeats or is left out."""
    return [
        Event(offset, what)
        for offset, fate in enumerate(fates)
        for outcome in fate.split()
        for what in ("begin", outcome)
    ]
