"""What the commands say about retention, and when a change of configs needs consent."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.config_losses import record_losses
from raftlog.clients.admin.queries.configs import parse_changes, parse_resource
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.retention import DAY_MS, Limits
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.testing import Cluster
from tests.in_process import run_here

HEADING = "this lets the cluster delete stored records:"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {"log.retention.hours": "-1"}) as started:
        yield started


def run(cluster: Cluster, line: str, *, stdin: str = "", status: int = 0) -> tuple[str, str]:
    return run_here("-b", cluster.bootstrap_servers, *line.split(), stdin=stdin, status=status)


def fill(cluster: Cluster, topic: str, *configs: str, age_days: int = 0) -> None:
    """Create a topic with three records."""
    run(cluster, " -c ".join([f"topics create {topic} -p 1", *configs]))
    time_ms = int(time.time() * 1000) - age_days * DAY_MS
    with Brokers(Session(cluster.bootstrap_servers)) as brokers:
        records = [Record(offset, time_ms, b"key", b"value", ()) for offset in range(3)]
        PartitionClient(brokers, TopicPartition(topic, 0)).write(records, Compression.NONE)


def losses(cluster: Cluster, kind: str, name: str, *changes: str) -> list[str]:
    """A change without `=` unsets the config."""
    settings = [each for each in changes if "=" in each]
    unset = [each for each in changes if "=" not in each]
    with Brokers(Session(cluster.bootstrap_servers)) as brokers:
        return record_losses(brokers, [parse_resource(kind, name)], parse_changes(settings, unset))


@pytest.mark.parametrize(
    ("policy", "age_ms", "size_bytes", "text"),
    [
        ("delete", -1, -1, "records without a limit of time or size"),
        ("delete", 7 * DAY_MS, -1, "records for 7 days"),
        ("delete", 90_000, 1024, "records for 1m 30s, up to 1.0 KiB in each partition"),
        ("compact", 1, 1, "the newest record of each key without a limit of time or size"),
        ("compact,delete", DAY_MS, -1, "the newest record of each key for 1 day"),
    ],
)
def test_limits_in_words(policy: str, age_ms: int, size_bytes: int, text: str) -> None:
    configs = {"cleanup.policy": policy, "retention.ms": age_ms, "retention.bytes": size_bytes}
    assert str(Limits.of({name: str(value) for name, value in configs.items()})) == text


def test_create_and_describe_say_how_long_records_stay(cluster: Cluster) -> None:
    assert run(cluster, "topics create plain")[0].splitlines() == [
        "created topic plain",
        "it keeps records without a limit of time or size",
    ]
    assert (
        "they keep records for 30 days" in run(cluster, "topics create a b -c retention.ms=30d")[0]
    )
    assert "records for 30 days" in run(cluster, "topics describe a")[0]
    with Admin(cluster.bootstrap_servers) as admin:
        assert admin.describe_topic("a").retention_ms == 30 * DAY_MS
        assert admin.describe_topic("plain").retention_ms is None


def test_if_not_exists_reports_what_differs(cluster: Cluster) -> None:
    create = "topics create accounts --if-not-exists"
    run(cluster, f"{create} -p 2 -c cleanup.policy=compact,delete -c retention.ms=86400000")
    same = "-c cleanup.policy=delete,compact -c retention.ms=1d -c min.cleanable.dirty.ratio=.50"
    assert run(cluster, f"{create} -p 2 -r 1 {same}") == ("", "")
    assert "2 partitions, not 1; partitions can't be removed" in run(cluster, f"{create} -p 1")[0]
    with Admin(cluster.bootstrap_servers) as admin, pytest.warns(RuntimeWarning, match="1 replica"):
        assert not admin.create_topic("accounts", replication_factor=3, if_not_exists=True)

    other = f"{create} -p 3 -c retention.ms=2d"
    lines = run(cluster, other)[0].splitlines()
    assert len(lines) == 2
    for line in lines:
        run(cluster, line.partition("run: raftlog ")[2])
    assert run(cluster, other) == ("", "")


def test_only_changes_that_make_records_deletable_have_losses(cluster: Cluster) -> None:
    fill(cluster, "old", age_days=30)
    fill(cluster, "new")
    fill(cluster, "table", "cleanup.policy=compact", "retention.ms=7d", age_days=30)
    fill(cluster, "history", "cleanup.policy=compact", "min.compaction.lag.ms=7d")
    run(cluster, "topics create empty")
    for topic, change in [
        ("old", "retention.ms=7d"),
        ("old", "retention.bytes=100"),
        ("new", "retention.ms=604800"),
        ("new", "cleanup.policy=compact"),
        ("new", "cleanup.policy+=compact"),
        ("table", "cleanup.policy=delete"),
        ("table", "cleanup.policy"),
        ("history", "min.compaction.lag.ms"),
    ]:
        heading, line = losses(cluster, "topic", topic, change)
        assert heading == HEADING
        assert line.startswith(f"  {topic}: up to 3 records, ")
    for topic, change in [
        ("old", "retention.ms=60d"),
        ("old", "retention.ms=9223372036854775807"),
        ("old", "retention.bytes=1GiB"),
        ("old", "retention.ms"),
        ("old", "retention.ms=soon"),
        ("old", "max.message.bytes=100"),
        ("new", "retention.ms=7d"),
        ("table", "retention.ms=1"),
        ("empty", "cleanup.policy=compact"),
        ("empty", "retention.ms=1"),
        ("missing", "retention.ms=1"),
    ]:
        assert losses(cluster, "topic", topic, change) == [], (topic, change)


def test_defaults_of_brokers_count() -> None:
    with Cluster(1, {"log.retention.hours": "24", "log.retention.check.interval.ms": "1h"}) as own:
        (node,) = map(str, own.node_ids)
        run(own, f"configs set broker {node} log.retention.ms=-1")
        fill(own, "follows", age_days=30)
        fill(own, "chosen", "retention.ms=-1", age_days=30)
        assert losses(own, "broker", "default", "log.retention.ms=7d") == []
        assert losses(own, "topic", "chosen", "retention.ms") == []
        assert losses(own, "broker", node, "log.retention.ms")[1:] == [
            "  follows: up to 3 records, which are older than 1 day, or soon will be"
        ]

        run(own, "configs set broker default log.retention.ms=-1")
        run(own, f"configs unset broker {node} log.retention.ms")
        (_, line) = losses(own, "broker", "default", "log.retention.ms=7d")
        assert line.startswith("  follows: ")
        assert len(losses(own, "broker", "default", "log.cleanup.policy=compact")) == 3


def test_a_change_with_losses_needs_consent(cluster: Cluster) -> None:
    fill(cluster, "visits")
    alter = "topics alter visits -c cleanup.policy=compact"
    _, errors = run(cluster, alter, status=2)
    assert HEADING in errors
    assert "--yes" in errors
    assert HEADING in run(cluster, f"{alter} --validate-only")[1]
    assert "newest record" not in run(cluster, "topics describe visits")[0]
    assert run(cluster, f"{alter} --yes") == ("altered topic visits: cleanup.policy\n", "")
