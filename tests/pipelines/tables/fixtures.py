"""One cluster for each file, and a new topic for each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import pytest

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.pipelines.tables.lakes import FORMATS, Lake

NUMBERS = count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started, pytest.MonkeyPatch.context() as patch:
        patch.setenv("KAFKA_BOOTSTRAP_SERVERS", started.bootstrap_servers)
        patch.delenv("RAFTLOG_CLIENT_CONFIG", raising=False)
        yield started


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


@pytest.fixture
def topic_with(cluster: Cluster, admin: Admin) -> Callable[..., str]:
    """Create a topic with records, and return its name."""

    def create(*records: Record | bytes | str, partitions: int = 1, name: str = "") -> str:
        name = name or f"t{next(NUMBERS)}"
        cluster.create_topic(
            name,
            partitions=partitions,
            config={"retention.ms": -1, "message.timestamp.after.max.ms": 2**63 - 1},
        )
        if records:
            admin.produce(name, records)
        return name

    return create


@pytest.fixture(params=FORMATS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path / "the lake" / "orders")


@pytest.fixture
def old_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    """A table with one row is too large to follow the types and names of a schema."""
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.appends.column_choice.YOUNG_ROWS_MAX", 1)
