"""`Admin`'s methods for groups, checked with confluent-kafka."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from itertools import count
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog.api import Admin
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Refused,
)
from raftlog.testing import Cluster

TIMEOUT_S = 60
FIRST_MS = 1_700_000_000_000
NUMBERS = count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The topic `orders` has 10 records in partition 0, one each second, and 4 in partition 1."""
    with Cluster(
        1, {"offsets.topic.num.partitions": 1, "share.coordinator.state.topic.num.partitions": 1}
    ) as started:
        started.create_topic("orders", partitions=2, config={"retention.ms": -1})
        producer = Producer({"bootstrap.servers": started.bootstrap_servers})
        for partition, records in enumerate((10, 4)):
            for number in range(records):
                producer.produce(
                    "orders", b"x", partition=partition, timestamp=FIRST_MS + 1000 * number
                )
        assert producer.flush(TIMEOUT_S) == 0
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as opened:
        yield opened


def consumer_of(cluster: Cluster, group: str, **settings: str) -> closing[Consumer]:
    usual = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": group,
        "enable.auto.commit": False,
    }
    return closing(
        Consumer(usual | {name.replace("_", "."): value for name, value in settings.items()})
    )


@pytest.fixture
def group(cluster: Cluster) -> str:
    """A group without members that has committed offset 3 in partition 0."""
    name = f"billing-{next(NUMBERS)}"
    with consumer_of(cluster, name) as consumer:
        consumer.commit(offsets=[TopicPartition("orders", 0, 3)], asynchronous=False)
    return name


def test_the_lag_is_listed_and_described(admin: Admin, group: str) -> None:
    found = admin.describe_group(group)
    assert (
        found.name,
        found.state,
        found.coordinator,
        found.members,
        found.lag,
        found.lag_max,
    ) == (group, "empty", 1, (), 7, 11)
    assert [
        (each.partition, each.committed, each.end, each.lag, each.lag_max)
        for each in found.partitions
    ] == [
        (0, 3, 10, 7, 7),
        (1, None, 4, None, 4),
    ]
    (listed,) = (each for each in admin.list_groups(states="empty") if each.name == group)
    assert (listed.lag, listed.lag_max, listed.is_lag_complete) == (7, 11, False)
    assert group not in [each.name for each in admin.list_groups(states=["stable"])]
    assert admin.list_groups(states=[]) == admin.list_groups(types=[]) == []
    assert {each.lag for each in admin.list_groups(with_lag=False)} == {None}
    failed: dict[str, ClientError] = {}
    assert admin.describe_groups([group, "nobody"], on_error=failed.__setitem__) == {group: found}
    assert isinstance(failed["nobody"], NotFound)


def test_a_watched_group_says_why_it_lags(admin: Admin, group: str) -> None:
    samples = admin.watch_group(group, interval_s=0)
    assert [reason.text for reason in next(samples).reasons] == ["The group has no members."]
    admin.reset_offsets(group, to="latest", partitions="orders")
    progress = next(samples)
    assert (progress.group.lag, progress.reasons, progress.pace.catch_up_s) == (0, (), 0)


@pytest.mark.parametrize(
    ("target", "offset"),
    [
        pytest.param({"to": "earliest"}, 0, id="earliest"),
        pytest.param({"to": "latest"}, 10, id="latest"),
        pytest.param({"to": 99}, 10, id="beyond-the-end"),
        pytest.param({"shift_by": -1}, 2, id="shift"),
        pytest.param(
            {"to_time": datetime.fromtimestamp(FIRST_MS / 1000 + 5, UTC)}, 5, id="datetime"
        ),
        pytest.param({"to_time": "-1h"}, 10, id="relative-time"),
    ],
)
def test_offsets_are_reset(
    cluster: Cluster, admin: Admin, group: str, target: dict[str, Any], offset: int
) -> None:
    plan = admin.reset_offsets(group, **target, dry_run=True)
    assert [(change.partition, change.old, change.new) for change in plan.changes] == [
        (("orders", 0), 3, offset)
    ]
    assert cluster.committed(group) == {("orders", 0): 3}
    assert admin.reset_offsets(group, **target) == plan
    assert cluster.committed(group) == {("orders", 0): offset}


def test_offsets_are_set_and_deleted_and_then_the_group(
    cluster: Cluster, admin: Admin, group: str
) -> None:
    admin.alter_offsets(group, offsets={("orders", 1): 2})
    assert [
        change.old
        for change in admin.delete_offsets(group, partitions="ord*", dry_run=True).changes
    ] == [3, 2]
    admin.delete_offsets(group, partitions=("orders", 0))
    assert cluster.committed(group) == {("orders", 1): 2}
    with pytest.raises(NotFound, match="no committed offsets for these topics"):
        admin.delete_offsets(group, partitions=["orders:0"])
    admin.delete_group(group)
    assert group not in [each.name for each in admin.list_groups()]


def test_a_change_does_not_fail_silently(cluster: Cluster, admin: Admin, group: str) -> None:
    with pytest.raises(NotFound, match="missing-0: "):
        admin.alter_offsets(group, offsets={("missing", 0): 1})
    failed: dict[Any, ClientError] = {}
    done = admin.alter_offsets(
        group, offsets={("missing", 0): 1, ("orders", 0): 4}, on_error=failed.__setitem__
    )
    assert [change.partition for change in done.changes] == [("orders", 0)]
    assert list(failed) == [("missing", 0)]
    with (
        cluster.fail("OffsetCommit", error="GROUP_AUTHORIZATION_FAILED"),
        pytest.raises(NotAuthorized),
    ):
        admin.reset_offsets(group, to="earliest")
    assert cluster.committed(group) == {("orders", 0): 4}


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("describe_group", {}),
        ("delete_group", {}),
        ("remove_members", {"all_members": True}),
        ("reset_offsets", {"to": 0}),
        ("delete_offsets", {"partitions": "*"}),
    ],
)
def test_a_missing_group_is_not_found(admin: Admin, method: str, arguments: dict[str, Any]) -> None:
    with pytest.raises(NotFound, match="group nobody"):
        getattr(admin, method)("nobody", **arguments)


def test_wrong_arguments_change_nothing(cluster: Cluster, admin: Admin, group: str) -> None:
    wrong: list[dict[str, Any]] = [
        {},
        {"to": 0, "shift_by": 1},
        {"to": "start"},
        {"to": -1},
        {"to": True},
        {"shift_by": "1"},
    ]
    wrong += [
        {"to_time": datetime(2026, 1, 1)},
        {"to": 0, "partitions": []},
        {"to": 0, "partitions": [7]},
    ]
    for arguments in wrong:
        with pytest.raises(InvalidArgument):
            admin.reset_offsets(group, **arguments)
    with pytest.raises(InvalidArgument):
        admin.alter_offsets(group, offsets={("orders", 0): -1})
    with pytest.raises(InvalidArgument):
        admin.remove_members(group)
    assert cluster.committed(group) == {("orders", 0): 3}


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_members_protect_the_offsets_until_they_are_removed(
    cluster: Cluster, admin: Admin, group: str, protocol: str
) -> None:
    with consumer_of(
        cluster, group, group_protocol=protocol, group_instance_id="pod-1", client_id="biller"
    ) as consumer:
        consumer.subscribe(["orders"])
        assert consumer.poll(TIMEOUT_S) is not None
        found = admin.describe_group(group)
        (member,) = found.members
        assert (found.type, member.client_id, member.assigned) == (
            protocol,
            "biller",
            (("orders", 0), ("orders", 1)),
        )
        assert [each.members for each in found.partitions] == [(member,), (member,)]
        assert "stop its members first" in (
            admin.reset_offsets(group, to="earliest", dry_run=True).warning or ""
        )
        for change in (
            lambda: admin.reset_offsets(group, to="earliest"),
            lambda: admin.delete_group(group),
        ):
            with pytest.raises(Refused, match=f"group {group}.* stop"):
                change()
        with pytest.raises(NotFound, match="has no member 'pod-2'"):
            admin.remove_members(group, instance_ids=["pod-1", "pod-2"])
        assert admin.remove_members(group, all_members=True, dry_run=True) == [member]
        assert admin.remove_members(group, instance_ids="pod-1") == [member]
        if protocol == "classic":  # The others join again at once, in the background.
            assert admin.describe_group(group).members == ()


@pytest.mark.skipif(
    not hasattr(confluent_kafka, "ShareConsumer"),
    reason="this version of confluent-kafka has no share consumer",
)
def test_a_share_group(cluster: Cluster, admin: Admin) -> None:
    worker = confluent_kafka.ShareConsumer(
        {"bootstrap.servers": cluster.bootstrap_servers, "group.id": "workers"}
    )
    worker.subscribe(["orders"])

    def is_reading() -> bool:
        worker.poll(0.05)
        return any(
            each.name == "workers" and each.lag == 0 and each.is_lag_complete
            for each in admin.list_groups(types="share")
        )

    cluster.wait_until(is_reading)
    assert [len(each.members) for each in admin.describe_group("workers").partitions] == [1, 1]
    worker.close()
    cluster.wait_until(lambda: admin.describe_group("workers").state == "empty")
    assert [
        change.new for change in admin.reset_offsets("workers", to=2, partitions="orders").changes
    ] == [2, 2]
    found = admin.describe_group("workers")
    assert (found.type, found.lag, [each.committed for each in found.partitions]) == (
        "share",
        cluster.lag("workers"),
        [2, 2],
    )
    assert found.lag == 10
    with pytest.raises(InvalidArgument, match="whole topics"):
        admin.delete_offsets("workers", partitions="orders:0")
    assert len(admin.delete_offsets("workers", partitions="orders").changes) == 2
    assert admin.describe_group("workers").partitions == ()
    admin.delete_group("workers")
    assert admin.list_groups(types="share") == []
