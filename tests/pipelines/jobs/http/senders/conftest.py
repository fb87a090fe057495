"""One cluster for each file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftlog.testing import Cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {"num.partitions": 1}) as started:
        yield started
