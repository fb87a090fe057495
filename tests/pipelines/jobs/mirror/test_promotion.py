"""Groups follow the records, and a promotion loses and repeats nothing."""

from __future__ import annotations

import json

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog.clients.admin.queries.configs import SET, Change
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror import promotion, same_offsets
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    commit,
    committed,
    consumer_of,
    create,
    delete_records,
    offsets,
    read,
    send,
    transact,
    transactional,
)
from tests.waiting import PATIENT, WAIT_S, eventually


@pytest.fixture(autouse=True)
def short_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)


def join(consumer: Consumer, topic: str) -> None:
    consumer.subscribe([topic])
    assert consumer.poll(WAIT_S).error() is None


def produce_one(servers: str, topic: str):
    """Return the error, or the offset."""
    outcomes = []
    producer = Producer({"bootstrap.servers": servers})
    producer.produce(
        topic, "new", on_delivery=lambda error, sent: outcomes.append(error or sent.offset())
    )
    producer.flush(WAIT_S)
    return outcomes[0]


@pytest.fixture
def mirrored(pair: Pair, topic: str) -> str:
    create(pair.source, topic)
    send(pair.source, topic, 10)
    pair.copy(topic)
    return topic


def test_a_group_follows_in_both_directions_and_without_an_epoch(pair: Pair, mirrored: str) -> None:
    for offset in (7, 3):
        commit(pair.source, mirrored, offset)
        pair.copy(mirrored, "--groups")
        position = committed(pair.target, mirrored)
        assert (position.offset, position.leader_epoch) == (offset, None)


@pytest.mark.parametrize("kind", ["topics", "groups"])
def test_offsets_that_the_target_has_lost_return(pair: Pair, mirrored: str, kind: str) -> None:
    commit(pair.source, mirrored, 4)
    with pair.running(mirrored, copies_groups=True, interval_s=1):
        eventually(lambda: committed(pair.target, mirrored).offset == 4)
        run_here(kind, "delete", mirrored, "-y", "-b", pair.target)
        pair.wait_for(mirrored)
        eventually(lambda: committed(pair.target, mirrored).offset == 4)


def test_a_group_is_not_moved_past_the_end(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 50)
    pair.copy(mirrored, "--groups")
    assert committed(pair.target, mirrored).offset == 10


def test_a_group_that_has_moved_to_the_target_is_not_set_back(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 2)
    with consumer_of(pair.target, mirrored) as member:
        join(member, mirrored)
        assert "has members on the target" in pair.copy(mirrored, "--groups")
        assert "has members on the target" in pair.command("promote", mirrored, status=1)
        assert committed(pair.target, mirrored).offset < 0
    commit(pair.target, mirrored, 9)
    pair.copy(mirrored, "--groups")
    assert committed(pair.target, mirrored).offset == 9


def test_a_promotion_copies_the_rest_and_opens_the_topic(pair: Pair, mirrored: str) -> None:
    assert produce_one(pair.target, mirrored).name() == "POLICY_VIOLATION"
    transact(transactional(pair.source, mirrored), mirrored, ["last"])
    eventually(lambda: len(read(pair.source, mirrored)) == 11)
    commit(pair.source, mirrored, 12)  # After the marker.

    clusters = ("--from", pair.source, "--to", pair.target)
    result = json.loads(run_here("mirror", "promote", mirrored, *clusters, "--json")[0])
    assert result["partitions"] == [{"topic": mirrored, "partition": 0, "end_offset": 12}]
    assert result["missing"] == []
    pair.assert_same(mirrored)
    assert committed(pair.target, mirrored).metadata == "own"

    assert produce_one(pair.target, mirrored) == 12
    with consumer_of(pair.target, mirrored) as consumer:
        consumer.subscribe([mirrored])
        assert consumer.poll(WAIT_S).value() == b"new"
    assert "was promoted" in pair.copy(mirrored, status=1)
    assert "or it is promoted" in pair.command("promote", mirrored, status=1)


def test_a_promotion_forgets_a_group_that_the_source_has_deleted(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 8, "")
    pair.copy(mirrored, "--groups")
    run_here("groups", "delete", mirrored, "-y", "-b", pair.source)
    pair.command("promote", mirrored)
    assert committed(pair.target, mirrored).offset < 0


def test_a_promotion_keeps_a_reader_that_looks_like_a_copy(pair: Pair, mirrored: str) -> None:
    with consumer_of(pair.target, mirrored) as reader:
        position = TopicPartition(mirrored, 0, 5, metadata="own")
        reader.commit(offsets=[position], asynchronous=False)
    assert f"the group {mirrored} is not on the source" in pair.command("promote", mirrored)
    assert committed(pair.target, mirrored).offset == 5


@pytest.mark.long
def test_a_promotion_refuses_groups_without_a_coordinator(pair: Pair, topic: str) -> None:
    with Cluster(3, PATIENT | {"offsets.topic.replication.factor": 1}) as source:
        pair = Pair(source.bootstrap_servers, pair.target)
        run_here("topics", "create", topic, "-p", "1", "-r", "3", "-b", pair.source)
        send(pair.source, topic, 10)
        commit(pair.source, topic, 8)
        pair.copy(topic)
        with Brokers(Session(pair.source)) as brokers:
            node_id, _, _ = brokers.coordinator(topic)
        source.stop(node_id)
        assert "its groups can't be read" in pair.command("promote", topic, status=1)
        source.restart(node_id)
        eventually(lambda: committed(pair.source, topic).offset == 8)
        eventually(lambda: pair.command("promote", topic), ignoring=AssertionError)
    assert committed(pair.target, topic).offset == 8


def test_a_promotion_does_not_guess_where_the_copy_ends(pair, mirrored, monkeypatch) -> None:
    failed = {(mirrored, 0): ClientError("not now")}
    monkeypatch.setattr(same_offsets, "bounds_in", lambda *_, **__: failed)
    assert "not now" in pair.command("promote", mirrored, "--force", "--yes", status=1)
    assert produce_one(pair.target, mirrored).name() == "POLICY_VIOLATION"


def test_a_controller_of_an_earlier_release_can_promote(pair, mirrored, monkeypatch) -> None:
    unknown = Change("mirror.of.a.later.release", SET, "1")
    monkeypatch.setattr(promotion, "closed_moves", lambda *_: {mirrored: [unknown]})
    pair.command("promote", mirrored, "--force", "--yes")
    assert produce_one(pair.target, mirrored) == 10


def test_a_promotion_names_the_offsets_that_it_removes(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 10, "")
    pair.copy(mirrored, "--groups")
    with consumer_of(pair.target, mirrored) as moved:
        moved.subscribe([mirrored])
        eventually(lambda: moved.poll(0.1) or moved.assignment())
    run_here("groups", "delete", mirrored, "-y", "-b", pair.source)
    printed = pair.command("promote", mirrored)
    assert committed(pair.target, mirrored).offset < 0
    assert f"the group {mirrored} has lost offsets" in printed


def test_a_promotion_names_a_policy_that_differs(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"cleanup.policy": "compact"})
    pair.copy(topic, "--topic-config", "cleanup.policy=delete")
    assert "does not have cleanup.policy=compact" in pair.command("promote", topic)


def test_a_mirror_does_not_advise_to_delete_a_promoted_topic(pair: Pair, mirrored: str) -> None:
    pair.command("promote", mirrored)
    assert "delete" not in pair.copy(mirrored, status=1)


def test_a_running_mirror_ends_at_the_promotion(pair: Pair, mirrored: str) -> None:
    with pair.running(mirrored, copies_groups=True) as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        assert "next: start the clients" in pair.command("promote", mirrored)
        eventually(lambda: mirror.outcome)
    assert mirror.outcome is True


@pytest.mark.parametrize("options", [(), ("--force",)])
def test_a_name_promotes_only_its_own_topic(pair: Pair, mirrored: str, options) -> None:
    copy = f"{mirrored}.copy"
    pair.copy(mirrored, "--as", copy)
    pair.command("promote", mirrored, *options, "--yes")
    assert produce_one(pair.target, mirrored) == 10
    assert produce_one(pair.target, copy).name() == "POLICY_VIOLATION"


def test_a_promotion_refuses_an_open_transaction(pair: Pair, mirrored: str) -> None:
    producer = transactional(pair.source, "forgotten")
    transact(producer, mirrored, ["open"], end=None)
    assert "transaction of forgotten is open" in pair.command("promote", mirrored, status=1)
    producer.abort_transaction(WAIT_S)


def test_a_promotion_refuses_a_member_that_has_not_committed(pair: Pair, mirrored: str) -> None:
    with consumer_of(pair.source, mirrored) as member:
        join(member, mirrored)
        assert "has members on the source" in pair.command("promote", mirrored, status=1)


@pytest.mark.parametrize(
    ("step", "is_promoted"), [("_require_same_ends", False), ("_open_topics", True)]
)
def test_a_forgotten_producer_is_noticed(pair, mirrored, monkeypatch, step, is_promoted) -> None:
    right = getattr(promotion, step)

    def after_a_record(*arguments):
        send(pair.source, mirrored, 1)
        return right(*arguments)

    monkeypatch.setattr(promotion, step, after_a_record)
    assert "has moved from 10 to 11" in pair.command("promote", mirrored, status=1)
    assert (produce_one(pair.target, mirrored) == 10) == is_promoted


def test_a_forced_promotion_says_what_may_be_missing(pair: Pair, mirrored: str) -> None:
    printed = run_here("mirror", "promote", mirrored, "--to", pair.target, "--force", "--yes")
    assert "lacks what the source had from offset 10 on" in "".join(printed)
    assert "share groups are not copied" in "".join(printed)
    assert produce_one(pair.target, mirrored) == 10


def test_the_advice_to_delete_a_topic_names_the_cluster(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    create(pair.target, topic)
    assert f"topics delete {topic} --profile TARGET`" in pair.copy(topic, status=1)


def test_the_way_back_is_a_new_mirror(pair: Pair, mirrored: str) -> None:
    pair.command("promote", mirrored)
    send(pair.target, mirrored, 5)
    back = Pair(pair.target, pair.source)
    assert "begins only in a new topic" in back.copy(mirrored, status=1)
    run_here("topics", "delete", mirrored, "-y", "-b", pair.source)
    back.copy(mirrored)
    back.command("promote", mirrored)
    back.assert_same(mirrored)
    assert offsets(pair.source, mirrored) == range(15)


def test_a_promotion_names_a_group_that_is_ahead_on_the_target(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 2)
    commit(pair.target, mirrored, 9)
    assert "at offset 9 on the target, and at 2" in pair.command("promote", mirrored)


def test_a_deleted_topic_does_not_keep_the_others_back(pair: Pair, mirrored: str) -> None:
    scratch = f"{mirrored}.scratch"
    create(pair.source, scratch)
    pair.copy(scratch)
    run_here("topics", "delete", scratch, "-y", "-b", pair.source)
    send(pair.source, mirrored, 5)
    advice = f"promote {scratch} --to TARGET --force"
    assert advice in pair.command("promote", f"{mirrored}*")
    pair.assert_same(mirrored)
    assert produce_one(pair.target, scratch).name() == "POLICY_VIOLATION"
    assert advice in pair.command("promote", scratch, status=1)


def test_a_promotion_names_each_refused_topic_and_can_exclude_it(pair: Pair, mirrored: str) -> None:
    others = [f"{mirrored}.{number}" for number in range(2)]
    for name in others:
        create(pair.source, name)
        send(pair.source, name, 1)
        pair.copy(name)
        send(pair.source, name, 2)
        delete_records(pair.source, name, 3)
    printed = pair.command("promote", f"{mirrored}*", status=1)
    assert all(text in printed for text in ("nothing was promoted", "--exclude", *others))
    printed = pair.command("promote", f"{mirrored}*", "--exclude", f"{mirrored}.*")
    assert f"did not include 2 topics of the source: {', '.join(others)}" in printed
    assert produce_one(pair.target, mirrored) == 10


def test_a_promotion_names_each_topic_if_all_are_refused(pair: Pair, topic: str) -> None:
    names = [f"{topic}.{number}" for number in range(2)]
    for name in names:
        create(pair.source, name)
        pair.copy(name)
        run_here("topics", "delete", name, "-y", "-b", pair.source)
        create(pair.source, name)
    printed = pair.command("promote", *names, status=1)
    assert all(f"{name} was deleted and created again" in printed for name in names)


def test_no_advice_deletes_the_mirror_of_another_source(pair: Pair, topic: str) -> None:
    for name in (topic, f"other.{topic}"):
        create(pair.source, name)
    pair.copy(topic)
    printed = pair.copy(f"other.{topic}", "--as", topic, status=1)
    assert f"is a mirror of {topic}" in printed
    assert "delete" not in printed


def test_a_topic_is_not_both_named_and_excluded(pair: Pair) -> None:
    assert "both named and excluded" in pair.copy("orders", "--exclude", "ord*", status=2)


def test_a_promotion_names_the_topics_with_underscores(pair: Pair, mirrored: str) -> None:
    names = [f"__heartbeat.{mirrored}", f"_connect.{mirrored}"]
    for name in names:
        create(pair.source, name)
    assert f"of the source: {', '.join(names)}" in pair.command("promote", f"*{mirrored}")


def test_a_promotion_names_the_configs_that_stay_behind(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"flush.messages": "7", "segment.ms": "99999"})
    pair.copy(topic)
    assert f"{topic} does not have flush.messages=7, unlike" in pair.command("promote", topic)


def test_a_complete_promotion_has_no_notes(pair: Pair, mirrored: str) -> None:
    commit(pair.source, mirrored, 3)
    assert "note:" not in pair.command("promote", mirrored)


@pytest.mark.parametrize(("offset", "status"), [(6, 0), (2, 1)])
def test_a_promotion_compares_the_starts(pair: Pair, mirrored: str, offset, status) -> None:
    commit(pair.source, mirrored, offset)
    delete_records(pair.target, mirrored, 5)
    printed = pair.command("promote", mirrored, status=status)
    assert "which the source still has" in printed
    assert (f"which group {mirrored} has not read" in printed) == bool(status)


def test_a_promotion_keeps_offsets_that_were_set_on_the_target(pair: Pair, mirrored: str) -> None:
    reset = ("reset-offsets", mirrored, "--topic", mirrored, "--to-offset", "3", "--execute")
    run_here("groups", *reset, "-b", pair.target)
    pair.command("promote", mirrored)
    assert committed(pair.target, mirrored).offset == 3


@pytest.mark.long
def test_replicas_that_a_copy_lacks_are_named(pair: Pair, topic: str) -> None:
    with Cluster(2, PATIENT) as source:
        options = ("-r", "2", "-p", "1", "-c", "min.insync.replicas=2")
        run_here("topics", "create", topic, *options, "-b", source.bootstrap_servers)
        smaller = Pair(source.bootstrap_servers, pair.target)
        smaller.copy(topic)
        printed = smaller.command("promote", topic)
    assert f"{topic} has 1 replica, and its source has 2" in printed
    assert "does not have min.insync.replicas=2" in printed


def test_a_passing_error_does_not_promote_without_the_ends(pair, mirrored, monkeypatch) -> None:
    def fail_once(_brokers, changes):
        monkeypatch.undo()
        return dict.fromkeys(changes, Unreachable("no broker answers"))

    monkeypatch.setattr(promotion, "alter_configs", fail_once)
    assert "try again" in pair.command("promote", mirrored, "--force", "--yes", status=1)
