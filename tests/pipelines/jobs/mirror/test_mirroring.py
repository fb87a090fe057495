"""Records arrive once and at their own offsets, or their topic stops."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import Producer

from raftlog.clients.admin.queries.groups import may_list_all_groups
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror import reporting
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    create,
    delete_records,
    offsets,
    read,
    send,
    transact,
    transactional,
)
from tests.waiting import WAIT_S, eventually

COMPACTED = {
    "cleanup.policy": "compact",
    "min.cleanable.dirty.ratio": "0",
    "segment.ms": "1",
}


def config(servers: str, topic: str, name: str) -> str:
    return run_here("configs", "get", "topic", topic, name, "-b", servers)[0]


def compact_until(pair: Pair, topic: str, condition) -> None:
    """Roll the source's segments until the cleaner has done what the test needs."""
    producer = Producer({"bootstrap.servers": pair.source})

    def is_done() -> bool:
        producer.produce(topic, "roll", "roll", partition=0)
        producer.flush(WAIT_S)
        return condition(read(pair.source, topic))

    eventually(is_done, "compaction")


@pytest.mark.parametrize("codec", ["none", "gzip", "zstd", "lz4"])
def test_records_keep_all_their_fields(pair: Pair, topic: str, codec: str) -> None:
    create(pair.source, topic, 2)
    settings = {"compression.type": codec, "enable.idempotence": True}
    send(pair.source, topic, 300, partition=1, **settings)
    send(pair.source, topic, 3, value=None)
    printed = pair.copy(topic)
    assert f"mirroring {topic}, at the same offsets" in printed
    assert "copied 303 records" in printed
    pair.assert_same(topic, 0)
    pair.assert_same(topic, 1)
    assert "copied 0 records" in pair.copy(topic)


def test_append_times_are_those_of_the_source(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"message.timestamp.type": "LogAppendTime"})
    send(pair.source, topic, 5)
    pair.copy(topic)
    pair.assert_same(topic)


def test_only_committed_records_arrive_and_the_ends_are_equal(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    first, second = (transactional(pair.source, f"{topic}-{n}") for n in range(2))
    transact(first, topic, ["a", "b"], end=None)
    transact(second, topic, ["aborted"] * 3, end="abort")
    first.commit_transaction(WAIT_S)
    transact(second, topic, ["aborted"] * 500, end="abort")
    eventually(lambda: offsets(pair.source, topic).stop == 508)
    pair.copy(topic)
    assert offsets(pair.target, topic) == range(508)

    transact(first, topic, ["c"])
    eventually(lambda: len(read(pair.source, topic)) == 3)
    pair.copy(topic)
    pair.assert_same(topic)


def test_a_record_from_the_future_hides_no_lag(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    producer = transactional(pair.source, topic)
    producer.begin_transaction()
    producer.produce(topic, "early", timestamp=int(time.time() * 1000) + 3_000_000)
    producer.commit_transaction(WAIT_S)
    transact(producer, topic, ["held back"], end=None)
    with pair.running(topic) as mirror:
        eventually(lambda: mirror.report.copied_count == 1 and mirror.report.lag_s)
    producer.abort_transaction(WAIT_S)


def test_an_open_transaction_is_named(pair: Pair, topic: str, monkeypatch) -> None:
    monkeypatch.setattr(reporting, "HELD_BACK_S", 0)
    create(pair.source, topic)
    producer = transactional(pair.source, "slow")
    transact(producer, topic, ["a"], end=None)
    with pair.running(topic) as mirror:
        eventually(lambda: "the transaction of slow is open" in str(mirror.report.warnings))
        eventually(lambda: mirror.report.lag_records == 1)
        producer.commit_transaction(WAIT_S)
        eventually(lambda: mirror.report.lag_records == 0 and not mirror.report.warnings)
    pair.assert_same(topic)


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_deleted_records_of_the_first_batch_do_not_return(pair, topic, codec) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 200, **{"compression.type": codec})
    delete_records(pair.source, topic, 130)
    assert "copied 70 records" in pair.copy(topic)
    pair.assert_same(topic)
    assert offsets(pair.target, topic) == range(130, 200)


def test_later_deletions_are_copied_only_on_request(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 10)
    pair.copy(topic)
    delete_records(pair.source, topic, 4)
    pair.copy(topic)
    assert offsets(pair.target, topic) == range(10)
    pair.copy(topic, "--deletions")
    assert offsets(pair.target, topic) == range(4, 10)


def test_a_compacted_topic_keeps_its_gaps_and_tombstones(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **COMPACTED)
    send(pair.source, topic, 100, keys=10)
    send(pair.source, topic, 2, value=None)
    compact_until(pair, topic, lambda records: records[0][0] > 90)
    run_here("configs", "set", "topic", topic, "min.compaction.lag.ms=1000000", "-b", pair.source)
    pair.copy(topic)
    assert read(pair.target, topic)[:10] == read(pair.source, topic)[:10]
    assert [record[2] for record in read(pair.target, topic)[8:10]] == [None, None]


def test_new_topics_partitions_and_configs_follow(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"max.message.bytes": "3000000"})
    with pair.running(f"{topic}*", topic_configs={"retention.bytes": "12345678"}):
        create(pair.source, f"{topic}.late")
        send(pair.source, f"{topic}.late", 3)
        run_here("topics", "add-partitions", topic, "--to", "2", "-b", pair.source)
        run_here("configs", "set", "topic", topic, "retention.ms=-1", "-b", pair.source)
        send(
            pair.source,
            topic,
            1,
            value="x" * 2_000_000,
            partition=1,
            **{"message.max.bytes": 10**7},
        )
        pair.wait_for(f"{topic}.late")
        pair.wait_for(topic, 1)
        eventually(lambda: "-1" in config(pair.target, topic, "retention.ms"))
    pair.assert_same(topic, 1)
    assert "12345678" in config(pair.target, topic, "retention.bytes")
    assert "3000000" in config(pair.target, topic, "max.message.bytes")


def test_the_configs_of_replication_are_the_target_s_own(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"min.insync.replicas": "345"})
    pair.copy(topic)
    assert "345" not in config(pair.target, topic, "min.insync.replicas")


def test_a_config_that_the_source_no_longer_sets_is_removed(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"segment.ms": "61234"})
    pair.copy(topic)
    run_here("configs", "unset", "topic", topic, "segment.ms", "-b", pair.source)
    eventually(lambda: "61234" not in config(pair.source, topic, "segment.ms"))
    pair.copy(topic)
    eventually(lambda: "61234" not in config(pair.target, topic, "segment.ms"))


def test_a_forgotten_topic_config_deletes_no_records(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"cleanup.policy": "compact", "retention.ms": "86400000"})
    archive = ("--topic-config", "cleanup.policy=delete", "--topic-config", "retention.ms=-1")
    pair.copy(topic, *archive)
    assert "keeps more records than its source" in pair.copy(topic)
    assert "-1" in config(pair.target, topic, "retention.ms")
    eventually(lambda: "delete" not in config(pair.target, topic, "cleanup.policy"))
    assert "compact" not in config(pair.target, topic, "cleanup.policy")

    chosen = ("--topic-config", "cleanup.policy=delete", "--topic-config", "retention.ms=7654321")
    assert "keeps more" not in pair.copy(topic, *chosen)
    eventually(lambda: "7654321" in config(pair.target, topic, "retention.ms"))


def test_a_source_that_keeps_all_for_a_while_deletes_no_archive(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": "86400000"})
    pair.copy(topic, "--topic-config", "retention.ms=-1")
    with pair.running(topic) as mirror:
        eventually(lambda: mirror.report.warnings)
        run_here("configs", "set", "topic", topic, "retention.ms=-1", "-b", pair.source)
        eventually(lambda: not mirror.report.warnings)
        run_here(
            "configs", "set", "topic", topic, "retention.ms=86400000", "--yes", "-b", pair.source
        )
        eventually(lambda: mirror.report.warnings)
    assert "86400000" not in config(pair.target, topic, "retention.ms")


def test_a_running_mirror_follows_a_shorter_retention(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 1)
    with pair.running(topic):
        pair.wait_for(topic)
        run_here(
            "configs", "set", "topic", topic, "retention.ms=7654321", "--yes", "-b", pair.source
        )
        eventually(lambda: "7654321" in config(pair.target, topic, "retention.ms"))


def test_a_second_mirror_does_no_harm(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    with pair.running(topic) as first, pair.running(topic) as second:
        for _ in range(10):
            send(pair.source, topic, 20, **{"linger.ms": 0})
        pair.wait_for(topic)
    assert (first.outcome, second.outcome) == (False, False)
    pair.assert_same(topic)


def test_a_cluster_does_not_mirror_its_own_mirrors(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 3)
    itself = Pair(pair.source, pair.source)
    for _ in range(2):
        assert itself.copy(f"*{topic}", "--prefix", "a.").count("mirroring") == 1
    assert read(pair.source, f"a.{topic}") == read(pair.source, topic)


def test_a_long_interval_hides_no_lag(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 1)
    with pair.running(topic, interval_s=600, bytes_per_s_max=2000) as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        send(pair.source, topic, 300, value="x" * 1000, **{"batch.size": 2000})
        eventually(lambda: mirror.report.lag_records)


def test_the_rate_is_limited(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 150, value="x" * 1000, **{"batch.size": 5000})
    started_s = time.monotonic()
    pair.copy(topic, "--rate", "100KiB")
    assert time.monotonic() - started_s > 0.5
    pair.assert_same(topic)


# --- what stops a topic ---


def test_a_mirror_begins_only_in_a_new_topic(pair: Pair, topic: str) -> None:
    for servers in (pair.source, pair.target):
        create(servers, topic)
    send(pair.source, topic, 3)
    assert "begins only in a new topic" in pair.copy(topic, status=1)
    pair.copy(topic, "--as", f"{topic}.copy")
    assert read(pair.target, f"{topic}.copy") == read(pair.source, topic)


@pytest.mark.parametrize("copied_count", [0, 5])
def test_deleted_records_stop_only_their_topic(pair: Pair, topic: str, copied_count: int) -> None:
    other = f"{topic}.other"
    for name in (topic, other):
        create(pair.source, name)
    send(pair.source, topic, copied_count)
    pair.copy(f"{topic}*")
    for name in (topic, other):
        send(pair.source, name, 10)
    delete_records(pair.source, topic, 8)

    with pair.running(f"{topic}*") as mirror:
        (loss,) = eventually(lambda: mirror.report.losses)
        assert f"deleted the offsets {copied_count} to 7" in loss
        assert mirror.report.lag_records is None
        pair.wait_for(other)
        assert offsets(pair.target, topic).stop == copied_count

        assert "after a loss" in pair.copy(topic, "--accept-loss")
        eventually(lambda: not mirror.report.losses)
        send(pair.source, topic, 1)
        pair.wait_for(topic)
    assert read(pair.target, topic)[copied_count:] == read(pair.source, topic)


def test_a_run_that_stored_no_time_hides_no_tombstone(pair: Pair, topic: str, monkeypatch) -> None:
    create(pair.source, topic, **COMPACTED, **{"delete.retention.ms": "2000"})
    send(pair.source, topic, 2)
    with monkeypatch.context() as patch:
        patch.setattr(
            "raftlog.pipelines.jobs.mirror.same_offsets.SameOffsets.note_caught_up", lambda *_: None
        )
        pair.copy(topic)
    send(pair.source, topic, 1, value=None)
    compact_until(pair, topic, lambda records: all(key != b"k0" for _, key, *_ in records))
    assert "delete.retention.ms" in pair.copy(topic, status=1)


def test_a_clock_that_was_ahead_hides_no_tombstone(pair: Pair, topic: str, monkeypatch) -> None:
    create(pair.source, topic, **COMPACTED, **{"delete.retention.ms": "200"})
    send(pair.source, topic, 2)
    with monkeypatch.context() as patch:
        for module in ("mirror", "topics"):
            patch.setattr(
                f"raftlog.pipelines.jobs.mirror.{module}.wall_ms", lambda: 4_000_000_000_000
            )
        pair.copy(topic)
    send(pair.source, topic, 1, value=None)
    compact_until(pair, topic, lambda records: all(key != b"k0" for _, key, *_ in records))
    assert "a clock has been wrong" in pair.copy(topic, status=1)
    pair.copy(topic, "--accept-loss")
    assert "4000000000000" not in config(pair.target, topic, "mirror.caught.up.ms")


def test_a_missed_tombstone_is_stored_at_once(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **COMPACTED, **{"delete.retention.ms": "200"})
    create(pair.source, f"{topic}.other")
    send(pair.source, topic, 2)
    pair.copy(f"{topic}*")
    send(pair.source, topic, 1, value=None)
    compact_until(pair, topic, lambda records: all(key != b"k0" for _, key, *_ in records))
    with pair.running(f"{topic}*", interval_s=3600):
        eventually(lambda: "1" in config(pair.target, topic, "mirror.caught.up.ms").split())


@pytest.mark.parametrize("pattern", ["{}._definitions", "_capture.{}"])
def test_an_outage_does_not_stop_the_topic_of_a_job(pair: Pair, topic: str, pattern: str) -> None:
    name = pattern.format(topic)
    create(pair.source, name, **COMPACTED, **{"delete.retention.ms": "1"})
    send(pair.source, name, 2)
    pair.copy(name)
    send(pair.source, name, 3, keys=1)
    compact_until(pair, name, lambda records: all(offset != 2 for offset, *_ in records))
    assert "may soon delete" not in pair.copy(name)


def test_a_missed_tombstone_stops(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **COMPACTED, **{"delete.retention.ms": "200"})
    send(pair.source, topic, 2)
    pair.copy(topic)
    send(pair.source, topic, 1, value=None)
    compact_until(pair, topic, lambda records: all(key != b"k0" for _, key, *_ in records))
    with pair.running(topic) as mirror:
        eventually(lambda: mirror.outcome)
    assert isinstance(mirror.outcome, PossibleLoss)
    assert "delete.retention.ms" in str(mirror.outcome)
    assert offsets(pair.target, topic).stop == 2

    run_here("configs", "set", "topic", topic, "delete.retention.ms=100000000", "-b", pair.source)
    eventually(lambda: "100000000" in config(pair.source, topic, "delete.retention.ms"))
    assert "delete.retention.ms" in pair.copy(topic, status=1)
    pair.copy(topic, "--accept-loss")
    pair.copy(topic)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("__consumer_offsets",), "internal topics"),
        (("a*", "--as", "b"), "the name of one topic"),
        (("a", "--as", "b", "--prefix", "c"), "only one of"),
        (("a", "--rate", "fast"), "--rate"),
        (("a", "--force"), "only an option of promote"),
        (("a", "--into", "b", "--groups"), "need the same offsets"),
    ],
)
def test_wrong_options_get_one_error(pair: Pair, arguments: tuple[str, ...], problem: str) -> None:
    assert problem in pair.copy(*arguments, status=2)


def test_a_mirror_without_its_topics_does_not_look_healthy(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    with pair.running(f"{topic}*", "misspelled") as mirror:
        eventually(lambda: "misspelled is not copied" in str(mirror.report.warnings))
        assert mirror.report.error is None
        run_here("topics", "delete", topic, "-y", "-b", pair.source)
        eventually(lambda: f"{topic} is not copied" in str(mirror.report.warnings))
        eventually(lambda: mirror.report.error)


def test_a_missing_topic_is_an_error(pair: Pair) -> None:
    assert "no topic of the source matches nothing" in pair.copy("nothing", status=1)


def test_the_offsets_of_markers_are_not_reported_as_lost(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    producer = transactional(pair.source, topic)
    for value in "abc":
        transact(producer, topic, [value])
    pair.copy(topic)
    query = ("sql", f'select count(*) from "{topic}"', "-b", pair.target)
    assert "lost" not in "".join(run_here(*query))
    pair.command("promote", topic, "-y")
    assert "lost" not in "".join(run_here(*query))


def test_a_source_that_has_never_had_a_group_answers_in_time() -> None:
    with Cluster(1) as source, Brokers(Session(source.bootstrap_servers, timeout_s=4)) as brokers:
        assert may_list_all_groups(brokers)
