from __future__ import annotations

from itertools import count

import pytest

from raftlog import Admin
from raftlog.testing import Cluster
from tests.pipelines.jobs.query.runs import Pipeline
from tests.pipelines.tables.fixtures import admin, cluster, lake, old_tables, topic_with

__all__ = ["admin", "cluster", "lake", "old_tables", "topic_with"]

NUMBERS = count()


@pytest.fixture
def pipeline(cluster: Cluster, admin: Admin) -> Pipeline:
    """Its source has three partitions, and no records."""
    return Pipeline(cluster.bootstrap_servers, admin, f"clicks{next(NUMBERS)}").create()


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.query.steps.PAUSE_S", 0.01)
    monkeypatch.setattr("raftlog.pipelines.jobs.query.query.QUIET_S", 0.01)
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.retries.TRANSIENT_PAUSE_S_MAX", 0.01)
