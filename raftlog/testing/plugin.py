"""The pytest fixtures, and the state of the clusters in the report of a failed test.

raftlog_cluster           a new cluster for each test
raftlog_default_cluster   the same, and clients without an address use it
raftlog_shared_cluster    one cluster for the whole run, reset before each test that uses it
raftlog_cluster_factory   clusters of any size, closed after the test
raftlog_cluster_options   override it to choose the size and the settings of the first three

With pytest-xdist, each worker has its own clusters. pytest loads this module in every project where
raftlog is installed, so it imports the rest only when a fixture is used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftlog.testing.cluster import Cluster

_shared: pytest.StashKey[Cluster] = pytest.StashKey()


class _PlainImports(MetaPathFinder):
    """Imports the modules of raftlog without pytest's assertion rewriting.

    pytest rewrites all modules of a plugin's package. For the modules of a node, that takes 1 s
    in the first run and 0.1 s in each later one.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith("raftlog."):
            return None
        return PathFinder.find_spec(fullname, path, target)


sys.meta_path.insert(0, _PlainImports())


@pytest.fixture(scope="session")
def raftlog_cluster_options() -> dict[str, Any]:
    """Arguments of `Cluster`.

    Override this fixture in your `conftest.py`, for example to return `{"nodes": 1}`, or
    `{"apply": "cluster.toml"}`.
    """
    return {}


@pytest.fixture
def raftlog_cluster(raftlog_cluster_options: dict[str, Any]) -> Iterator[Cluster]:
    """A new cluster of three nodes, ready to serve."""
    from raftlog.testing.cluster import Cluster

    with Cluster(**raftlog_cluster_options) as cluster:
        yield cluster


@pytest.fixture
def raftlog_default_cluster(raftlog_cluster: Cluster) -> Iterator[Cluster]:
    """`raftlog_cluster`, as the cluster of each `Admin` and worker without `bootstrap_servers`.

    This includes an `Admin` that exists already. Workers skip their pauses and delays. With
    `until_empty`, they raise the error of a handler that keeps failing.
    """
    from raftlog.clients.admin.connected import redirect_default_clients
    from raftlog.clients.connection import default_cluster
    from raftlog.pipelines.workers.delays import SKIP_VARIABLE

    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(default_cluster.TEST_SERVERS_VARIABLE, raftlog_cluster.bootstrap_servers)
            patch.setenv(SKIP_VARIABLE, raftlog_cluster.cluster_id)
            # Commands and the program's other Kafka clients read these two.
            patch.setenv(default_cluster.BOOTSTRAP_VARIABLE, raftlog_cluster.bootstrap_servers)
            patch.delenv(default_cluster.CONFIG_VARIABLE, raising=False)
            redirect_default_clients()
            yield raftlog_cluster
    finally:
        redirect_default_clients()


@pytest.fixture(scope="session")
def raftlog_shared_cluster(
    raftlog_cluster_options: dict[str, Any], pytestconfig: pytest.Config
) -> Iterator[Cluster]:
    """A cluster for the whole run.

    Before each test that uses it, `Cluster.reset` removes what earlier tests have left.

    Clients can be shared too: create them in your own fixtures with `scope="session"`.
    """
    from raftlog.testing.cluster import Cluster

    with Cluster(**raftlog_cluster_options) as cluster:
        pytestconfig.stash[_shared] = cluster
        yield cluster
        del pytestconfig.stash[_shared]


@pytest.fixture
def raftlog_cluster_factory() -> Iterator[Callable[..., Cluster]]:
    """A function that starts clusters, which are closed after the test.

    For example: `raftlog_cluster_factory(nodes=1, settings={"num.partitions": 6})`.
    """
    from raftlog.testing.cluster import Cluster

    clusters: list[Cluster] = []

    def start(nodes: int = 3, settings: dict[str, Any] | None = None, **options: Any) -> Cluster:
        cluster = Cluster(nodes, settings, **options)
        clusters.append(cluster)
        cluster.start()
        return cluster

    yield start
    for cluster in clusters:
        cluster.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reset the shared cluster before the fixtures of the test use it."""
    cluster = item.config.stash.get(_shared, None)
    if cluster is not None and _uses_shared_cluster(item):
        cluster.reset()


def _uses_shared_cluster(item: pytest.Item) -> bool:
    return "raftlog_shared_cluster" in getattr(item, "fixturenames", ())


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the state of the running clusters to the report of a failed test."""
    report = (yield).get_result()
    # Do not import the module: if it is not loaded, no cluster can be running.
    clusters = sys.modules.get("raftlog.testing.cluster")
    if report.failed and report.when != "teardown" and clusters is not None:
        unused = None if _uses_shared_cluster(item) else item.config.stash.get(_shared, None)
        for cluster in clusters.running_clusters:
            if cluster is unused:
                continue
            for title, text in (
                ("Kafka", cluster.describe()),
                ("Kafka: the last requests", cluster.last_requests()),
            ):
                if text:
                    report.sections.append((title, text))
