"""A PostgreSQL server and a cluster for each file."""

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
