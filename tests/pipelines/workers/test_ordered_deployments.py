"""Random deployments of ordered workers, and bugs that their checker must notice."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from raftlog.pipelines.workers.ordered import partition, worker
from raftlog.pipelines.workers.ordered.group import OrderedGroup
from raftlog.pipelines.workers.ordered.member import Member
from raftlog.pipelines.workers.ordered.partition import Partition
from raftlog.testing import Cluster
from tests.pipelines.workers.deployments import check_deployments
from tests.seeds import seeds

APIS = ("ConsumerGroupHeartbeat", "OffsetCommit", "OffsetFetch", "Fetch")
BUGS = {
    "no-commit": (Member, "commit", lambda *_: None),
    "no-letter": (OrderedGroup, "write_letter", lambda *_: None),
    "no-retry": (Partition, "hold_up", lambda self, _: self.finish_record() or 0),
}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(worker, "SYNC_S", 0.1)
    monkeypatch.setattr(partition, "PAUSE_S_MAX", 0.01)
    with Cluster(1) as started:
        yield started


@pytest.mark.parametrize("seed", seeds(20, short=0, long=1))
def test_each_attempt_runs_once_and_in_order(cluster: Cluster, seed: int) -> None:
    def disturb(chance: random.Random) -> None:
        fault = chance.choice([cluster.lose_response, cluster.disconnect])
        fault(chance.choice(APIS), times=chance.randint(1, 2))

    check_deployments(cluster.bootstrap_servers, "events", seed, disturb)


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_noticed(
    cluster: Cluster, bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError, match=r"wrong history|wrong letters"):
        check_deployments(cluster.bootstrap_servers, "events", 0)
