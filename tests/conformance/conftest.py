"""The cluster for the tests of the command line."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from command_line import CommandLine, Served, outside_cluster

from raftlog.testing import Cluster
from tests.waiting import PATIENT


@pytest.fixture(scope="module")
def admin_cluster() -> Iterator[Served]:
    """Yield a cluster of three nodes in this process, or the one in CLI_BOOTSTRAP_SERVERS."""
    outside = outside_cluster()
    if outside is not None:
        yield outside
        return
    with Cluster(3, PATIENT) as started:
        yield started


@pytest.fixture
def cli(admin_cluster: Served, capfd: pytest.CaptureFixture[str]) -> CommandLine:
    return CommandLine(admin_cluster, capfd)
