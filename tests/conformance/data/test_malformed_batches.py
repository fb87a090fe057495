"""Sampled batches over real sockets, and the way past a malformed batch that was stored."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

import pytest

from raftlog import Admin
from raftlog.core.log.sampling import FIRST_BATCHES
from raftlog.errors import ErrorCode
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.odd_batches import ACCEPTED, GOOD, REFUSED, SMALL, batch_of, gzipped, produce, records
from tests.waiting import eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {"log.cleaner.backoff.ms": 100, "log.retention.ms": -1}) as running:
        yield running


def store_unopened(cluster: Cluster, topic: str, *, good: bytes, bad: bytes) -> None:
    """Create a topic with the bad batch at offsets 12 to 14, between good ones."""
    cluster.create_topic(topic, partitions=1, replicas=1)
    assert not any(produce(cluster.bootstrap_servers, topic, *[good] * FIRST_BATCHES, bad, good))


@pytest.mark.parametrize("name", ["gzip cut short", "gzip, too few records"])
def test_the_advice_for_a_stored_malformed_batch_works(cluster: Cluster, name: str) -> None:
    topic = re.sub(r"\W", "", name)
    store_unopened(cluster, topic, good=gzipped(SMALL), bad=REFUSED[name])
    servers = ("-b", cluster.bootstrap_servers)
    _, error = run_here("consume", topic, "--from-beginning", *servers, status=1)
    assert "scrub" not in error

    consume, reset = map(shlex.split, re.findall("`raftlog ([^`]*)`", error))
    assert len(run_here(*consume, "--json", *servers)[0].splitlines()) == 3
    run_here(*reset, *servers)
    output, _ = run_here("consume", topic, "--group", "GROUP", "--count", "1", "--json", *servers)
    assert re.search('"offset": ?15', output)


def test_stored_linked_lz4_blocks_are_read_and_compacted(cluster: Cluster) -> None:
    newer = batch_of(records(key=b"\2n", delta_ms=1000))
    good = ACCEPTED["lz4, large blocks"]
    store_unopened(cluster, "linked", good=good, bad=REFUSED["linked lz4 blocks"])
    with Admin(cluster.bootstrap_servers) as admin:
        assert len(list(admin.consume("linked"))) == 18
        configs = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}
        admin.alter_configs("topic", "linked", configs=configs)

        def is_compacted() -> bool:
            produce(cluster.bootstrap_servers, "linked", newer)  # This rolls the segment.
            return min(each.offset for each in admin.consume("linked")) == 17

        eventually(is_compacted)


def test_a_client_without_acks_may_disconnect_while_its_batch_is_opened(cluster: Cluster) -> None:
    cluster.create_topic("unacknowledged", partitions=1, replicas=1)
    produce(cluster.bootstrap_servers, "unacknowledged", *[ACCEPTED["large"], GOOD] * 3, acks=0)
    with Admin(cluster.bootstrap_servers) as admin:
        eventually(lambda: len(list(admin.consume("unacknowledged"))) == 18)


def test_the_setting_is_changed_at_run_time() -> None:
    batches = [GOOD] * FIRST_BATCHES + [REFUSED["value length"]]
    with Cluster(1) as cluster:
        servers = cluster.bootstrap_servers
        cluster.create_topic("t", partitions=1, replicas=1)
        run_here(
            "configs", "set", "broker", "default", "log.validate.all.batches=true", "-b", servers
        )
        eventually(lambda: produce(servers, "t", *batches)[-1] == ErrorCode.invalid_record)
