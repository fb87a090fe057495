"""Runs a sink step by step in the process of a test."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest

from raftlog import Record
from raftlog.pipelines.jobs.runtime.work import Stopped
from raftlog.pipelines.jobs.sink import sink as sinks
from raftlog.pipelines.jobs.sink.stores import store as stores
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.jobs.sink.stores.iceberg import IcebergStore
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.pipelines.tables.lakes import Lake

STORES = {"delta": DeltaStore, "iceberg": IcebergStore}
# Three runs of a sink in which each field changes its type, and the columns that result.
MESSY_RUNS = [
    [Record(value, key=f"{run}.{index}") for index, value in enumerate(values)]
    for run, values in enumerate(
        [
            [
                {"code": 49, "sale": "", "id": 2**60 + 1, "any": "7", "at": {"x": [1]}},
                {"code": "NA", "sale": "n/a", "price": 10, "flag": True},
            ],
            [{"code": 7, "sale": 5, "price": "12.50", "any": 7, "at": {"x": [0.5, "n/a"]}}],
            [{"code": "DE", "sale": 2.5, "id": 0.5, "price": "free", "flag": 1, "any": [7]}],
        ]
    )
]
MESSY_COLUMNS = {
    "code": ["49", "NA", "7", "DE"],
    "sale": [None, None, 5, 2.5],
    "id": [2**60 + 1, None, None, Decimal("0.5")],
    "price": [None, "10", "12.50", "free"],
    "flag": [None, "true", None, "1"],
    "any": ['"7"', None, "7", "[7]"],
}


def numbered(*numbers: Any) -> list[str]:
    return [json.dumps({"n": n}) for n in numbers]


def follow(
    cluster: Cluster, topic: str, lake: Lake, *steps: Callable[[], object], **options: Any
) -> list[str]:
    """Run a sink that takes the next step whenever it would pause, and then stops.

    Return its warnings.
    """
    warnings: list[str] = []
    left = list(steps)

    def pause(*_: object) -> None:
        if not left:
            raise Stopped
        left.pop(0)()

    with TableClient(cluster.bootstrap_servers, timeout_s=30) as client:
        store = STORES[lake.form](str(lake.path))
        sink = sinks.Sink(
            client,
            topic,
            store,
            sinks.Options(**{"interval_s": 0} | options),
            report=lambda _: None,
            warn=warnings.append,
        )
        sink._pause = pause  # type: ignore[method-assign]
        with mock.patch("raftlog.pipelines.jobs.runtime.retries.pause", pause):
            assert not sink.run()
    return warnings


@contextmanager
def before_commit(
    lake: Lake, action: Callable[[], object], method: str = "_commit"
) -> Iterator[None]:
    """Run an action once, between a sink's last read of the main table and its write."""
    kind = STORES[lake.form]
    left = [action]
    original = getattr(kind, method)

    def late(store: stores.Store, *arguments: Any) -> None:
        if left and store.name == lake.path.name:
            left.pop()()
        original(store, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind, method, late)
        yield
    assert not left
