"""The tools with a node that is cut off from the others, or has vanished."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftlog import Admin, Record
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries import cluster as cluster_queries
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.connection.async_brokers import AsyncBrokers
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.survey import NO_CONTROLLER, Survey
from raftlog.testing import Cluster
from tests.in_process import outcome_of
from tests.waiting import WAIT_S, catch_up, eventually

pytestmark = pytest.mark.failover

ENDLESS_S = 100_000  # A client that waits for this timeout fails the test.


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Node N leads partition N - 1 of the topic t."""
    with Cluster(3, {"offsets.topic.num.partitions": 1}) as cluster:
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.create_topic("t", assignment=[[1, 2, 3], [2, 3, 1], [3, 1, 2]])
        catch_up(cluster)
        yield cluster


def address_of(cluster: Cluster, node: int) -> str:
    return cluster.bootstrap_servers.split(",")[node - 1]


def wait_until_isolated(cluster: Cluster, node: int) -> None:
    """Wait until a node sends away the consumers of its partition, which must be empty."""
    key = TopicPartition("t", node - 1)
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:

        def is_refused() -> bool:
            fetched = fetch_partitions(brokers, {key: 0}, FetchLimits(1, 1), retry_s=0)
            return isinstance(fetched[key], Refused)

        eventually(is_refused)


def doctor_at(address: str, *, until: str) -> str:
    """Return the first output that has this text."""

    def ask() -> str | None:
        status, output, _ = outcome_of("-b", address, "--timeout", "2", "doctor")
        return output if status and until in output else None

    return eventually(ask, f"doctor says {until!r}") or ""


def test_doctor_names_a_cut_off_node_whichever_node_it_asks(cluster: Cluster) -> None:
    other = cluster.active_controller()
    node = other % 3 + 1
    with cluster.cut_off(node):
        eventually(lambda: cluster.leader_of("t", node - 1) != node, "a new leader")
        for asked in (node, other):
            output = doctor_at(address_of(cluster, asked), until=f"node {node} runs, but its link")
            for untrue in ("quorum recover", "no active controller", "is down"):
                assert untrue not in output


def test_a_client_does_not_believe_its_only_address_if_that_is_cut_off(cluster: Cluster) -> None:
    node = cluster.active_controller() % 3 + 1

    def has_new_leader() -> bool:
        with Admin(address_of(cluster, node), timeout_s=WAIT_S) as admin:
            return admin.describe_topic("t").partitions[node - 1].leader != node

    with cluster.cut_off(node):
        eventually(has_new_leader)


def test_doctor_offers_no_recovery_if_it_cannot_ask_the_majority(cluster: Cluster) -> None:
    with cluster.pause(2, 3):
        output = doctor_at(address_of(cluster, 1), until="no active controller")
    assert "nodes 2 and 3 can't be asked" in output
    assert "quorum recover" not in output


def hide_voters(monkeypatch: pytest.MonkeyPatch, cluster: Cluster) -> None:
    """Let the brokers show the settings of a dynamic quorum."""
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        addresses = cluster_queries.configured_voters(brokers, 1).values()
    settings = {"controller.quorum.bootstrap.servers": ",".join(addresses)}
    monkeypatch.setattr(cluster_queries, "static_configs", lambda *_: settings)


def test_doctor_offers_no_recovery_if_it_may_not_ask_a_dynamic_quorum(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_voters(monkeypatch, cluster)
    monkeypatch.setattr(Survey, "_view_of", lambda *_: NO_CONTROLLER)
    monkeypatch.setattr(Survey, "_ask_controller", lambda *_: None)
    assert "quorum recover" not in doctor_at(address_of(cluster, 1), until="no active controller")


@pytest.mark.parametrize("is_dynamic", [False, True])
def test_doctor_asks_the_controllers_if_no_broker_reaches_them(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_dynamic: bool
) -> None:
    if is_dynamic:
        hide_voters(monkeypatch, cluster)
    monkeypatch.setattr(Survey, "_view_of", lambda *_: NO_CONTROLLER)
    session = Session(cluster.bootstrap_servers, timeout_s=WAIT_S)

    def finds_quorum() -> bool:
        facts = Facts()
        with closing(Survey(session, facts, connections=1)) as survey:
            survey.find_brokers(with_fenced=True)
            survey.find_quorum()
        return facts.quorum is not None and facts.quorum.leader > 0 and facts.cut_off == {1, 2, 3}

    eventually(finds_quorum)


def test_a_client_leaves_a_vanished_coordinator_that_is_its_only_address(cluster: Cluster) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.alter_offsets("g", offsets={("t", 0): 0})
    node = cluster.leader_of("__consumer_offsets")
    session = Session(address_of(cluster, node), timeout_s=ENDLESS_S)
    with Brokers(session) as brokers, Brokers(session) as later:
        commits = commits_of(brokers, "g")
        assert list(commits) == [TopicPartition("t", 0)]
        with cluster.pause(node):
            assert commits_of(brokers, "g") == commits
            assert commits_of(later, "g") == commits


def test_consume_ends_although_isolated_brokers_refuse_empty_partitions(cluster: Cluster) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.produce("t", [Record(b"a", partition=0)])
    with cluster.cut_off(1), cluster.cut_off(2):
        wait_until_isolated(cluster, 3)
        for options in ((), ("--offset", "-1")):
            status, output, _ = outcome_of("-b", address_of(cluster, 1), "consume", "t", *options)
            assert (status, output) == (0, "a\n")


@pytest.mark.parametrize("fault", ["cut_off", "pause"])
def test_the_client_of_the_registry_leaves_its_only_address(cluster: Cluster, fault: str) -> None:
    node = cluster.active_controller() % 3 + 1
    key = TopicPartition("t", node - 1)
    # It must leave a vanished broker without the help of its timeout.
    timeout_ms = 1000 * ENDLESS_S if fault == "pause" else 3000
    address = address_of(cluster, node)
    brokers = AsyncBrokers(address, client_id="c", timeout_ms=timeout_ms, login=None)

    async def reads_from_another_node() -> bool:
        await brokers.fetch(key, 0, size_bytes=1)
        return await brokers.leader(key) != node

    with asyncio.Runner() as runner, closing(brokers):
        eventually(lambda: runner.run(reads_from_another_node()) is False, ignoring=RaftlogError)
        with getattr(cluster, fault)(node):
            eventually(lambda: runner.run(reads_from_another_node()), ignoring=RaftlogError)
