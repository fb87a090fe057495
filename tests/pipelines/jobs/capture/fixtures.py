"""A PostgreSQL server and a cluster for each file, and a new database for each test."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest
from clusters.postgres_server import VERSIONS, PostgresServer, installations

from raftlog import Admin
from raftlog.testing import Cluster
from tests.pipelines.jobs.sink.postgres.targets import Target
from tests.waiting import PATIENT

from .captures import Pipeline
from .databases import Database

NUMBERS = itertools.count()


def installed(version: int) -> int:
    if version not in installations():
        pytest.skip(f"PostgreSQL {version} is not installed; POSTGRES_PATH can name its programs")
    return version


@pytest.fixture(scope="module")
def version() -> int:
    """The newest version. A file that depends on the version overrides this with `each_version`."""
    return installed(max(installations(), default=VERSIONS[-1]))


@pytest.fixture(
    scope="module", params=[VERSIONS[0], pytest.param(VERSIONS[-1], marks=pytest.mark.long)]
)
def each_version(request: pytest.FixtureRequest) -> int:
    return installed(request.param)


@pytest.fixture(scope="session")
def template_of() -> Iterator[Callable[[int], PostgresServer]]:
    """A function that returns an empty and stopped server of a version."""

    @cache
    def template(version: int) -> PostgresServer:
        created = servers.enter_context(PostgresServer(version))
        created.stop()
        return created

    with ExitStack() as servers:
        yield template


@pytest.fixture(scope="module")
def server(version: int, template_of: Callable[[int], PostgresServer]) -> Iterator[PostgresServer]:
    with template_of(version).clone() as running:
        yield running


@pytest.fixture
def database(server: PostgresServer) -> Iterator[Database]:
    """An empty database, with a name that no other test has."""
    name = f"shop{next(NUMBERS)}"
    server.create_database(name)
    yield (created := Database(server, name))
    created.drop()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, PATIENT) as running:
        yield running


@pytest.fixture
def pipeline(database: Database, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Pipeline:
    """Its captures look at the catalog, and store their position, more often than usual."""
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.attempt.SURVEY_INTERVAL_S", 0.2)
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.stream.IDLE_COMMIT_INTERVAL_S", 0.2)
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.stream.STATUS_INTERVAL_S", 0.1)
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.start.SECOND_LOOK_AFTER_S", 0)
    return Pipeline(database, cluster.bootstrap_servers)


@pytest.fixture
def target(
    cluster: Cluster, database: Database, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Target]:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    with Admin(cluster.bootstrap_servers) as admin:
        found = Target(admin, database)
        cluster.create_topic(found.topic)
        yield found
