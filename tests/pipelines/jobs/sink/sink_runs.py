"""Runs a sink step by step in the process of a test."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest

from raftlog.pipelines.jobs.runtime.work import Stopped
from raftlog.pipelines.jobs.sink import sink as sinks
from raftlog.pipelines.jobs.sink.stores import store as stores
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.jobs.sink.stores.iceberg import IcebergStore
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.pipelines.tables.lakes import Lake

STORES = {"delta": DeltaStore, "iceberg": IcebergStore}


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
