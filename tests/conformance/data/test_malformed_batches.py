"""Malformed batches over real sockets, and the way past a malformed batch that was stored."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftlog import Admin
from raftlog.base.errors import ErrorCode
from raftlog.ops.doctor.bad_batches import SMALL_FETCH
from raftlog.testing import Cluster
from raftlog.types import Finding
from tests.in_process import run_here
from tests.odd_batches import ACCEPTED, GOOD, REFUSED, SMALL, batch_of, gzipped, produce, records
from tests.waiting import eventually

GOOD_COUNT = 4  # The batches before a bad one.
SETTING = "log.validate.all.batches"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A broker that stores malformed batches."""
    settings = {"log.cleaner.backoff.ms": 100, "log.retention.ms": -1, SETTING: "false"}
    with Cluster(1, settings) as running:
        yield running


def store_unopened(cluster: Cluster, topic: str, *, good: bytes, bad: bytes) -> None:
    """Create a topic with the bad batch at offsets 12 to 14, between good ones."""
    cluster.create_topic(topic, partitions=1, replicas=1)
    assert not any(produce(cluster.bootstrap_servers, topic, *[good] * GOOD_COUNT, bad, good))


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


def bad_batch_findings(cluster: Cluster, topic: str) -> list[Finding]:
    with Admin(cluster.bootstrap_servers) as admin:
        findings = admin.diagnose().findings
    return [
        each for each in findings if each.check == "bad-batches" and f"{topic}-0" in each.subjects
    ]


@pytest.mark.parametrize(
    ("good", "name"),
    [(GOOD, "a large batch with a byte too many"), (gzipped(SMALL), "gzip cut short")],
    ids=["large", "gzip"],
)
def test_doctor_names_the_batch_at_which_a_group_stands(
    cluster: Cluster, good: bytes, name: str
) -> None:
    topic = "stuck-" + re.sub(r"\W", "", name)
    servers = ("-b", cluster.bootstrap_servers)
    cluster.create_topic(topic, partitions=1, replicas=1)
    batches = [*[good] * GOOD_COUNT, REFUSED[name], REFUSED[name], good]
    assert not any(produce(cluster.bootstrap_servers, topic, *batches))
    with Admin(cluster.bootstrap_servers) as admin:
        for group, offset in (("before", 9), ("stuck", 13), ("after", 18)):
            admin.reset_offsets(f"{group}-{topic}", to=offset, partitions=topic)

    *ahead, finding = sorted(bad_batch_findings(cluster, topic), key=lambda each: each.text)
    if len(REFUSED[name]) < SMALL_FETCH.partition_bytes_max:
        (warning,) = ahead
        assert warning.text.startswith(f"group before-{topic} stands shortly before a malformed")
        assert warning.fixes[0].when.endswith("and also 9 to 11 unless they were processed")
    group = f"stuck-{topic}"
    assert finding.text == f"group {group} stands at a malformed batch in {topic}-0, at offset 12"
    assert finding.fixes[0].when == "only if its consumers fail there; skips the offsets 13 to 17"
    run_here(*shlex.split(finding.fixes[0].command)[1:], *servers)
    assert bad_batch_findings(cluster, topic) == ahead
    output, _ = run_here("consume", topic, "--group", group, "--count", "1", "--json", *servers)
    assert json.loads(output)["offset"] == 18


def test_doctor_names_a_batch_that_kafka_accepts_but_no_client_reads(cluster: Cluster) -> None:
    cluster.create_topic("lengths", partitions=1, replicas=1)
    assert not any(produce(cluster.bootstrap_servers, "lengths", gzipped(b"\x0e" + SMALL[1:])))
    with Admin(cluster.bootstrap_servers) as admin:
        admin.reset_offsets("lengths", to=0, partitions="lengths")
    (finding,) = bad_batch_findings(cluster, "lengths")
    assert "stands at a malformed batch" in finding.text


def test_doctor_names_wrong_offsets_in_a_compressed_batch(cluster: Cluster) -> None:
    offset_delta_of_63 = b"\x7e"
    bad = gzipped(SMALL[:3] + offset_delta_of_63 + SMALL[4:])
    store_unopened(cluster, "deltas", good=gzipped(SMALL), bad=bad)
    with Admin(cluster.bootstrap_servers) as admin:
        admin.reset_offsets("deltas", to=12, partitions="deltas")
    (finding,) = bad_batch_findings(cluster, "deltas")
    assert "stands at a malformed batch" in finding.text


def test_doctor_accepts_the_gaps_of_compaction(cluster: Cluster) -> None:
    cluster.create_topic("gaps", partitions=1, replicas=1)
    with Admin(cluster.bootstrap_servers) as admin:
        configs = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}
        admin.alter_configs("topic", "gaps", configs=configs)
        produce(cluster.bootstrap_servers, "gaps", gzipped(SMALL))
        eventually(lambda: len(list(admin.consume("gaps"))) == 1)
        admin.reset_offsets("gaps", to=0, partitions="gaps")
    assert bad_batch_findings(cluster, "gaps") == []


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
    with Admin(cluster.bootstrap_servers) as admin:
        cluster.create_topic("unacknowledged", partitions=1, replicas=1)
        # With this codec, the broker must open each batch.
        admin.alter_configs("topic", "unacknowledged", configs={"compression.type": "gzip"})
        produce(cluster.bootstrap_servers, "unacknowledged", *[ACCEPTED["large"], GOOD] * 3, acks=0)
        eventually(lambda: len(list(admin.consume("unacknowledged"))) == 18)


def test_librdkafka_reads_every_batch_that_is_accepted() -> None:
    from confluent_kafka import Consumer, TopicPartition

    offsets = []

    def has_read_all() -> bool:
        offsets.extend(each.error() or each.offset() for each in consumer.consume(100, 0.1))
        return len(offsets) >= 3 * len(ACCEPTED)

    with Cluster(1) as cluster:
        servers = cluster.bootstrap_servers
        cluster.create_topic("t", partitions=1, replicas=1)
        assert not any(produce(servers, "t", *ACCEPTED.values()))
        with closing(Consumer({"bootstrap.servers": servers, "group.id": "g"})) as consumer:
            consumer.assign([TopicPartition("t", 0, 0)])
            eventually(has_read_all)
    assert offsets == list(range(3 * len(ACCEPTED)))


def test_the_setting_is_changed_at_run_time() -> None:
    bad = REFUSED["value length"]
    with Cluster(1) as cluster:
        servers = cluster.bootstrap_servers
        cluster.create_topic("t", partitions=1, replicas=1)
        assert produce(servers, "t", GOOD, bad) == [ErrorCode.none, ErrorCode.invalid_record]
        run_here("configs", "set", "broker", "default", f"{SETTING}=false", "-b", servers)
        eventually(lambda: produce(servers, "t", bad) == [ErrorCode.none])
