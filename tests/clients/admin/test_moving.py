"""`Admin` moves replicas between brokers and disks, and leaves no throttle behind."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound, Unreachable
from raftlog.clients.connection.progress import Progress
from raftlog.testing import Cluster

WAIT_S = 30
SLOWLY = 1000  # Bytes per second: no filled partition arrives during a test.


class Witness:
    """Looks at a cluster with confluent-kafka.

    The topic `t` starts with three partitions on broker 1.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._client = AdminClient({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
        self._client.create_topics([NewTopic("t", 3, replica_assignment=[[1], [1], [1]])])[
            "t"
        ].result(WAIT_S)
        self.wait_for([[1], [1], [1]])

    def fill(self) -> None:
        """Write more than one fetch returns, because a throttle does not limit the first one."""
        producer = Producer({"bootstrap.servers": self.cluster.bootstrap_servers})
        for partition in [0, 1, 2] * 5:
            producer.produce("t", os.urandom(600_000), partition=partition)
        assert producer.flush(WAIT_S) == 0

    def replicas(self) -> list[list[int]]:
        topic = self._client.list_topics(timeout=WAIT_S).topics.get("t")
        return (
            []
            if topic is None
            else [topic.partitions[number].replicas for number in sorted(topic.partitions)]
        )

    def wait_for(self, replicas: list[list[int]]) -> None:
        self.cluster.wait_until(lambda: self.replicas() == replicas)

    def is_throttled(self) -> bool:
        resources = [
            ConfigResource("topic", "t"),
            *(ConfigResource("broker", str(node)) for node in self.cluster.running),
        ]
        configs = (
            entry
            for each in resources
            for entry in self._client.describe_configs([each])[each].result(WAIT_S).values()
        )
        return any(
            "replication.throttled" in entry.name and not entry.is_default for entry in configs
        )

    def wait_until_unthrottled(self) -> None:
        self.cluster.wait_until(lambda: not self.is_throttled())


@pytest.fixture
def witness() -> Iterator[Witness]:
    with Cluster(nodes=3) as cluster:
        yield Witness(cluster)


@pytest.fixture
def admin(witness: Witness) -> Iterator[Admin]:
    with Admin(witness.cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        yield admin


def test_a_cluster_is_rebalanced_and_a_broker_leaves(
    admin: Admin, witness: Witness, capsys: pytest.CaptureFixture[str]
) -> None:
    witness.fill()
    plan = admin.rebalance(dry_run=True)
    assert [(load.replicas, load.replicas_after) for load in plan.brokers] == [
        (3, 1),
        (0, 1),
        (0, 1),
    ]
    assert plan.copy_bytes > 6_000_000
    assert plan.duration_s == 1
    assert witness.replicas() == [[1], [1], [1]]
    assert admin.rebalance(throttle="20MiB", progress=print).moves == plan.moves
    assert capsys.readouterr().out.splitlines()[-1].startswith("2 of 2 partitions")
    witness.cluster.wait_until(lambda: sorted(witness.replicas()) == [[1], [2], [3]])
    witness.wait_until_unthrottled()

    with pytest.raises(NotFound):
        admin.decommission_broker(9)
    with pytest.raises(ClientError, match="node 3 is also a controller"):
        admin.decommission_broker(3)
    admin.remove_voter(3)

    def stop_when_empty(progress: Progress) -> None:
        if "stop it now" in progress.text:
            witness.cluster.stop(3)

    assert [
        move.removing
        for move in admin.decommission_broker(3, throttle=None, progress=stop_when_empty).moves
    ] == [(3,)]
    witness.cluster.wait_until(
        lambda: (
            [broker.id for broker in admin.list_brokers()] == [1, 2]
            and [3] not in witness.replicas()
        )
    )


@pytest.mark.parametrize("ending", [KeyboardInterrupt, SystemExit, ZeroDivisionError])
def test_a_rebalance_that_ends_early_leaves_no_throttle(
    admin: Admin, witness: Witness, ending: type[BaseException]
) -> None:
    def end(_progress: Progress) -> None:
        witness.cluster.wait_until(witness.is_throttled)
        raise ending

    witness.fill()
    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(ending):
        admin.rebalance(throttle=SLOWLY, progress=end)
    witness.wait_until_unthrottled()
    assert signal.getsignal(signal.SIGINT) is handler
    admin.rebalance(throttle=None)
    witness.cluster.wait_until(lambda: sorted(witness.replicas()) == [[1], [2], [3]])


def test_moves_are_started_listed_cancelled_and_awaited(admin: Admin, witness: Witness) -> None:
    witness.fill()
    plan = admin.plan_reassignment("t:0-1", to_brokers=[2])
    assert plan == {("t", 0): (2,), ("t", 1): (2,)}
    started = admin.reassign(plan, throttle=SLOWLY, wait=False)
    assert [(move.partition, move.replicas, move.adding) for move in started] == [
        (0, (1,), (2,)),
        (1, (1,), (2,)),
    ]
    assert admin.list_reassignments() == started
    assert admin.list_reassignments(("t", 2)) == []
    assert [each.state for each in admin.verify_reassignments().partitions] == ["moving", "moving"]
    assert admin.cancel_reassignments([]) == []
    assert admin.cancel_reassignments([("t", 0)]) == started[:1]
    witness.cluster.wait_until(witness.is_throttled)
    assert admin.cancel_reassignments() == started[1:]
    witness.wait_until_unthrottled()
    witness.wait_for([[1], [1], [1]])
    assert (
        admin.verify_reassignments(plan).partitions[0].problem
        == "on 1 instead of 2, and not moving"
    )

    assert len(admin.reassign({("t", 2): [3, 2]}, throttle="1GiB")) == 1
    witness.wait_for([[1], [1], [3, 2]])
    witness.wait_until_unthrottled()


def test_moves_that_have_ended_or_vanished_do_not_spoil_a_cancellation(
    admin: Admin, witness: Witness
) -> None:
    witness.fill()
    started = admin.reassign({("t", 0): [2]}, throttle=SLOWLY, wait=False)
    failed: dict[tuple[str, int], ClientError] = {}
    assert (
        admin.cancel_reassignments([("deleted", 0), ("t", 0)], on_error=failed.__setitem__)
        == started
    )
    assert list(failed) == [("deleted", 0)]
    assert isinstance(failed["deleted", 0], NotFound)
    witness.wait_until_unthrottled()

    for node, partitions in ((2, [("t", 1)]), (3, None)):
        admin.reassign({("t", 1): [node]}, throttle="1GiB", wait=False)
        witness.wait_for([[1], [node], [1]])
        witness.cluster.wait_until(witness.is_throttled)
        assert admin.cancel_reassignments(partitions) == []
        witness.wait_until_unthrottled()


def test_no_plan_names_a_broker_that_has_just_stopped(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster still lists broker 3, but its port is closed."""
    connect = Brokers._connect_to

    def refuse(brokers: Brokers, node_id: int) -> object:
        if node_id == 3:
            raise Unreachable("connection refused")
        return connect(brokers, node_id)

    monkeypatch.setattr(Brokers, "_connect_to", refuse)
    for plan in (
        admin.rebalance,
        lambda: admin.decommission_broker(1, only_empty=True),
        lambda: admin.plan_reassignment("t"),
    ):
        with pytest.raises(
            ClientError, match="broker 3 is down, or does not answer: connection refused"
        ):
            plan()
    with pytest.raises(ClientError, match="broker 3 is not available; available are 1, 2"):
        admin.plan_reassignment("t", to_brokers=[2, 3])
    assert set(admin.plan_reassignment("t", to_brokers=[2]).values()) == {(2,)}


def test_a_user_who_may_not_see_the_disks_gets_a_plan_that_knows_the_machines(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftlog.clients.admin.moves.survey.directories_of",
        mock.Mock(side_effect=ClientError("not authorized")),
    )
    monkeypatch.setattr(
        "raftlog.clients.admin.moves.survey.machines_of",
        lambda _, nodes: {node: "north" if node < 3 else "south" for node in nodes},
    )
    assert all(
        3 in replicas for replicas in admin.plan_reassignment("t", replication_factor=2).values()
    )


def test_mistakes_change_nothing(admin: Admin, witness: Witness) -> None:
    def refuse(_plan: object) -> None:
        raise PermissionError

    with pytest.raises(PermissionError):
        admin.rebalance(on_plan=refuse)
    for throttle in ("20MB", -1, 1.5, True):
        with pytest.raises(InvalidArgument, match="throttle"):
            admin.rebalance(throttle=throttle)
    for plan in (["t"], {"t": [2]}, {("t", 0): "23"}, {("t", 0): []}, {("t", 0): [2, 2]}):
        with pytest.raises(InvalidArgument):
            admin.reassign(plan)
    for dry_run in (True, False):
        with pytest.raises(NotFound, match="missing-0"):
            admin.reassign({("missing", 0): [2]}, dry_run=dry_run)
    failed = {}
    assert admin.reassign({("t", 0): [9]}, throttle=SLOWLY, on_error=failed.__setitem__) == []
    assert list(failed) == [("t", 0)]
    witness.wait_until_unthrottled()
    assert witness.replicas() == [[1], [1], [1]]


def test_replicas_move_to_another_disk(tmp_path: Path) -> None:
    first = str(tmp_path / "a")
    second = str(tmp_path / "b")
    with (
        Cluster(1, {"log.dirs": f"{first},{second}"}, directory=str(tmp_path)) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        cluster.create_topic("t", partitions=4)
        with pytest.raises(NotFound, match="is not a log directory of broker 1"):
            admin.move_replicas(1, directory="/elsewhere")
        assert admin.move_replicas(1, directory=second, partitions=[]) == []
        assert len(admin.move_replicas(1, directory=second)) == 2
        cluster.wait_until(
            lambda: (
                {each.directory: len(each.replicas) for each in admin.describe_log_dirs()[1]}
                == {first: 0, second: 4}
            )
        )
