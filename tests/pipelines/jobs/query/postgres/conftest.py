"""A PostgreSQL server and a cluster for each file."""

import pytest

from tests.pipelines.jobs.capture.fixtures import (
    cluster,
    database,
    each_version,
    pipeline,
    server,
    target,
    version,
)

__all__ = ["cluster", "database", "each_version", "pipeline", "server", "target", "version"]


@pytest.fixture(autouse=True)
def short_pauses() -> None:
    """Keep the usual pauses, unlike the tests in the folder above."""
