"""One cluster for each file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.testing import Cluster
from tests.pipelines.jobs.capture.fixtures import template_of

# Here, so that all folders share the templates of PostgreSQL. Each takes seconds to create.
__all__ = ["template_of"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started, pytest.MonkeyPatch.context() as patch:
        patch.setenv("KAFKA_BOOTSTRAP_SERVERS", started.bootstrap_servers)
        patch.delenv("RAFTLOG_CLIENT_CONFIG", raising=False)
        yield started


@pytest.fixture
def brokers(cluster: Cluster) -> Iterator[Brokers]:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=30)) as opened:
        yield opened
