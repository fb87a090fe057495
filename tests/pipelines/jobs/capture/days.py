"""Lets days pass for the cluster, the jobs and `doctor`."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raftlog.ops.doctor import gathering
from raftlog.pipelines.jobs.capture import capture as capture  # Only loaded modules get the clock.
from raftlog.pipelines.jobs.sink.stores import delta
from raftlog.testing import Cluster


@pytest.fixture
def pass_days(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    real_ns = time.time_ns
    clock = cluster.clock.of_nodes
    jobs_time = SimpleNamespace(**vars(time))
    jobs_time.time_ns = lambda: real_ns() + clock.ahead_ms * 10**6
    jobs_time.time = lambda: jobs_time.time_ns() / 1e9
    for name, module in list(sys.modules.items()):
        if (
            name.startswith(
                ("raftlog.pipelines.jobs.", "raftlog.pipelines.job_state.", "pyiceberg.")
            )
            and vars(module).get("time") is time
        ):
            monkeypatch.setattr(module, "time", jobs_time)
    monkeypatch.setattr(gathering, "wall_ms", lambda: jobs_time.time_ns() // 10**6)
    # Delta's library has its own clock.
    monkeypatch.setattr(delta, "wall_ms", lambda: real_ns() // 10**6)
    for properties in (delta.PROPERTIES, delta.UPSERT_PROPERTIES):
        monkeypatch.setitem(properties, delta.RETENTION_PROPERTY, "interval 0 seconds")

    def advance(days: float) -> None:
        cluster.clock.advance(days=days)
        cluster.clock.advance(minutes=10)  # For the files of deleted segments.

    return advance
