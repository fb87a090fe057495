"""`Admin`'s methods for topics, offsets, elections and configs, checked with confluent-kafka."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions

from raftlog import Admin, AlreadyExists, ClientError, InvalidArgument, NotFound, Refused
from raftlog.testing import Cluster

TIMEOUT_S = 60
FIRST = datetime(2024, 1, 1, tzinfo=UTC)
FIRST_MS = 1_704_067_200_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, {"auto.leader.rebalance.enable": False}) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as opened:
        yield opened


def fill(cluster: Cluster, topic: str, *counts: int) -> None:
    """Write this many records to each partition, one for each second from FIRST on."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
    for partition, count in enumerate(counts):
        for number in range(count):
            producer.produce(topic, b"x", partition=partition, timestamp=FIRST_MS + 1000 * number)
    assert producer.flush(TIMEOUT_S) == 0


def test_a_topic_from_its_creation_to_its_deletion(cluster: Cluster, admin: Admin) -> None:
    assert admin.create_topic("orders", partitions=6, configs={"retention.ms": "7d"}) is True
    topic = admin.describe_topic("orders")
    assert (topic.name, topic.partition_count, topic.replication_factor, topic.configs) == (
        "orders",
        6,
        3,
        {"retention.ms": "604800000"},
    )
    assert [(each.partition, each.leader, each.end_offset) for each in topic.partitions] == [
        (n, cluster.leader_of("orders", n), 0) for n in range(6)
    ]
    witness = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    (configs,) = witness.describe_configs([ConfigResource("topic", "orders")]).values()
    assert configs.result(TIMEOUT_S)["retention.ms"].value == "604800000"

    with pytest.raises(AlreadyExists, match="orders"):
        admin.create_topic("orders")
    assert admin.create_topic("orders", if_not_exists=True) is False
    admin.add_partitions("orders", total=9, validate_only=True)
    admin.add_partitions("orders", total=7, assignment=[[3, 1, 2]])
    assert [each.replicas for each in admin.describe_topic("orders").partitions[6:]] == [(3, 1, 2)]
    assert [each.partition_count for each in admin.list_topics() if each.name == "orders"] == [7]

    admin.delete_topic("orders")
    for call in (
        admin.delete_topic,
        admin.describe_topic,
        admin.describe_topics,
        admin.describe_offsets,
        admin.elect_leaders,
    ):
        with pytest.raises(NotFound, match="orders"):
            call("orders")


def test_a_failure_is_raised_after_all_topics_were_tried(admin: Admin) -> None:
    assert admin.create_topic("many-0", validate_only=True)
    with pytest.raises(Refused, match=r"^topic bad name: "):
        admin.create_topics(["many-1", "bad name", "many-2"], replication_factor=1)
    assert list(admin.describe_topics("many-*")) == ["many-1", "many-2"]
    failed: dict[str, ClientError] = {}
    assert admin.delete_topics(["many-*", "many-1"], on_error=failed.__setitem__) == ["many-1"]
    assert {name: type(error) for name, error in failed.items()} == {"many-*": NotFound}
    assert admin.delete_topics([]) == []


def test_offsets_and_the_deletion_of_records(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("log", partitions=2, configs={"retention.ms": -1})
    fill(cluster, "log", 10, 4)
    assert (
        admin.list_partitions("lo*")
        == admin.list_partitions([("log", 1), "log:0"])
        == [("log", 0), ("log", 1)]
    )
    found = admin.find_offsets("log", at=FIRST + timedelta(seconds=5))
    assert [(each.offset, each.timestamp_ms) for each in found.values()] == [
        (5, FIRST_MS + 5000),
        (None, None),
    ]
    assert admin.find_offsets(("log", 1), at="max-timestamp")["log", 1].offset == 3

    assert admin.delete_records([], before_offset="latest") == {}
    assert admin.delete_records({("log", 0): 1, ("log", 1): 2}) == {("log", 0): 1, ("log", 1): 2}
    with pytest.raises(Refused, match=r"^log-1: offset out of range"):
        admin.delete_records("log", before_offset=5)
    assert [
        (each.start_offset, each.end_offset) for each in admin.describe_offsets("log").values()
    ] == [(5, 10), (2, 4)]
    reports: list[Any] = []
    assert admin.delete_records(
        "log", before_time=FIRST + timedelta(seconds=7), progress=reports.append
    ) == {("log", 0): 7, ("log", 1): 4}
    assert [str(report) for report in reports] == ["2 of 2 partitions"]
    assert [record.offset for record in cluster.records("log")] == [7, 8, 9]
    assert admin.delete_records(("log", 0), before_offset="latest") == {("log", 0): 10}


def test_configs(admin: Admin) -> None:
    admin.create_topic(
        "tuned",
        configs={
            "segment.ms": timedelta(hours=1),
            "preallocate": False,
            "cleanup.policy": ["compact"],
        },
    )
    admin.alter_configs(
        "topic",
        "tuned",
        configs={"retention.bytes": "1GiB"},
        unset="preallocate",
        append={"cleanup.policy": "delete"},
    )
    admin.alter_configs("topic", "tuned", subtract={"cleanup.policy": "delete"}, validate_only=True)
    with pytest.raises(Refused, match=r"^topic tuned: .*nonsense"):
        admin.alter_configs("topic", "tuned", configs={"nonsense": 1}, unset="segment.ms")
    assert admin.describe_topic("tuned").configs == {
        "segment.ms": "3600000",
        "retention.bytes": "1073741824",
        "cleanup.policy": "compact,delete",
    }
    (config,) = admin.describe_configs(
        "topic", "tuned", keys="segment.ms", with_documentation=True
    ).values()
    assert (config.source, config.type, config.synonyms[0].value, bool(config.documentation)) == (
        "topic",
        "long",
        "3600000",
        True,
    )
    for name, keys in (("tuned", "nonsense"), ("missing", None)):
        with pytest.raises(NotFound):
            admin.describe_configs("topic", name, keys=keys)

    admin.alter_configs("broker", [2, 3], configs={"log.cleaner.backoff.ms": "20s"})
    assert [
        admin.describe_configs("broker", node)["log.cleaner.backoff.ms"].source == "broker"
        for node in (1, 2, 3)
    ] == [False, True, True]
    assert [resource.name for resource in admin.list_config_resources("broker")] == ["1", "2", "3"]


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda admin: admin.create_topic(["a", "b"]), id="name-as-list"),
        pytest.param(lambda admin: admin.create_topic("\udc80"), id="surrogate-in-name"),
        pytest.param(lambda admin: admin.create_topic("a", partitions=0), id="zero-partitions"),
        pytest.param(
            lambda admin: admin.create_topic("a", partitions="6"), id="partitions-as-string"
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs=["retention.ms=1"]), id="configs-as-list"
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs={"retention.ms": None}),
            id="config-is-none",
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs={"retention.ms": "7x"}), id="unknown-unit"
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", assignment=[1, 2]), id="flat-assignment"
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", assignment=[[1]], partitions=1),
            id="assignment-and-partitions",
        ),
        pytest.param(lambda admin: admin.delete_records("a"), id="no-limit"),
        pytest.param(lambda admin: admin.delete_records(None, before_offset=1), id="no-topic"),
        pytest.param(
            lambda admin: admin.delete_records("a", before_offset=-1), id="negative-offset"
        ),
        pytest.param(
            lambda admin: admin.delete_records("a", before_time=datetime(2024, 1, 1)),
            id="naive-time",
        ),
        pytest.param(
            lambda admin: admin.delete_records("a", before_time=FIRST_MS * 1000),
            id="time-in-microseconds",
        ),
        pytest.param(lambda admin: admin.describe_offsets([("a", "0")]), id="partition-as-string"),
        pytest.param(lambda admin: admin.alter_configs("topic", "a"), id="no-change"),
        pytest.param(
            lambda admin: admin.alter_configs(
                "topic", "a", configs={"segment.ms": 1}, unset="segment.ms"
            ),
            id="set-and-unset",
        ),
        pytest.param(
            lambda admin: admin.describe_configs("table", "a"), id="unknown-resource-type"
        ),
    ],
)
def test_wrong_arguments(admin: Admin, call: Callable[[Admin], object]) -> None:
    with pytest.raises(InvalidArgument):
        call(admin)


def test_elections(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("led", assignment=[[3, 1], [1, 2]])
    admin.create_topic("lonely", assignment=[[3]])
    assert admin.list_leaderless_partitions() == []
    cluster.stop(3)
    cluster.wait_until(lambda: admin.list_leaderless_partitions("lonely"))
    (lost,) = admin.list_leaderless_partitions("lonely")
    assert (lost.topic, lost.logs, lost.unreachable, lost.most_complete) == (
        "lonely",
        (),
        (3,),
        None,
    )
    with pytest.raises(Refused, match=r"^lonely-0: "):
        admin.elect_leaders("lonely", unclean=True)
    cluster.restart(3)
    cluster.wait_until(lambda: 3 in cluster.in_sync_replicas("led"))
    assert admin.elect_leaders([]).elected == ()
    elections = admin.elect_leaders("led:0-1")
    assert (elections.elected, elections.unchanged) == ((("led", 0),), (("led", 1),))
    assert admin.describe_topic("led").partitions[0].leader == 3


@pytest.mark.parametrize(
    "name", ["__consumer_offsets", "__transaction_state", "__share_group_state"]
)
def test_no_client_can_add_partitions_to_a_coordinators_topic(
    admin: Admin, cluster: Cluster, name: str
) -> None:
    witness = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    admin.create_topic(name, partitions=1, if_not_exists=True)
    with pytest.raises(KafkaException, match=r"POLICY_VIOLATION.*would lose their"):
        witness.create_partitions([NewPartitions(name, 64)])[name].result(TIMEOUT_S)


def test_admin_itself_refuses_partitions_that_would_break_a_topic(admin: Admin) -> None:
    admin.create_topic("growing", partitions=1)
    fixed = ["__consumer_offsets", "__remote_log_metadata", "_schemas"]
    failed: dict[str, ClientError] = {}
    changed = admin.add_partitions([*fixed, "growing"], total=2, on_error=failed.__setitem__)
    assert changed == ["growing"]
    assert all("it can't get more partitions" in str(failed[name]) for name in fixed)
