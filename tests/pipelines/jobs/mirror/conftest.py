from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from raftlog.testing import Cluster
from tests.pipelines.jobs.mirror.mirror_helpers import Pair
from tests.waiting import PATIENT

NUMBERS = itertools.count()
CLEANING = {"log.cleaner.backoff.ms": 100, "log.retention.check.interval.ms": 500}


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    with Cluster(1, PATIENT | CLEANING) as source, Cluster(1, PATIENT) as target:
        yield Pair(source.bootstrap_servers, target.bootstrap_servers)


@pytest.fixture
def topic() -> str:
    """A name that no other test has."""
    return f"t{next(NUMBERS)}.orders"
