"""After an operator's mistake or an outage, the commands say what is wrong, and advise no loss."""

from __future__ import annotations

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror import targets
from raftlog.pipelines.jobs.mirror.checks import check_mirror
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    create,
    delete_records,
    send,
    transact,
    transactional,
)
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]


def test_a_topic_is_not_copied_into_itself(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    same = Pair(pair.source, pair.source)
    session = Session(pair.source, timeout_s=WAIT_S)
    (checked,) = check_mirror(session, session, MirrorOptions(patterns=(topic,)))
    copied = same.copy(topic, status=1)
    merged = same.copy(topic, "--into", topic, status=1)
    for printed in (checked, copied, merged):
        assert "the same cluster" in printed
        assert "delete" not in printed


def test_new_offsets_do_not_copy_their_own_copies(pair: Pair, topic: str, monkeypatch) -> None:
    monkeypatch.setattr(targets, "is_raftlog", lambda _: False)
    send(pair.source, topic, 1)
    same = Pair(pair.source, pair.source)
    command = (f"*{topic}", "--prefix", "copy.")
    assert "--exclude" in same.copy(*command, status=1)
    assert "copied 1 record" in same.copy(*command, "--exclude", "copy.*")


def test_the_wrong_cluster_is_noticed(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    pair.copy(topic)
    assert "may be swapped" in Pair(pair.target, pair.source).copy(topic, status=1)
    _, errors = run_here("produce", topic, "-b", pair.target, stdin="a\n", status=1)
    assert f"{topic} is a mirror topic" in errors


def test_a_lost_source_is_one_error_and_promote_names_the_way_out(pair: Pair, topic: str) -> None:
    with Cluster(1, PATIENT) as source:
        pair = Pair(source.bootstrap_servers, pair.target, timeout_s=2)
        create(pair.source, topic, 2)
        pair.copy(topic)
        with pair.running(topic) as mirror:
            eventually(lambda: mirror.report.lag_records == 0)
            source.kill(*source.node_ids)
            error = eventually(
                lambda: "unreachable" in str(mirror.report.error) and mirror.report.error
            )
            assert error.count("source:") == 1
        clusters = ("--from", pair.source, "--to", pair.target, "--timeout", "1")
        _, errors = run_here("mirror", "promote", *clusters, status=3)
    assert "If it is lost, --force" in errors


def test_the_doctor_reports_a_stop_until_the_promotion(pair: Pair, topic: str) -> None:
    def is_reported() -> bool:
        _, output, _ = outcome_of("doctor", "-b", pair.target)
        return f"{topic} has stopped at a possible loss" in output

    send(pair.source, topic, 1)
    pair.copy(topic)
    assert not is_reported()
    send(pair.source, topic, 3)
    delete_records(pair.source, topic, 3)
    pair.copy(topic, status=1)
    eventually(is_reported)
    run_here("mirror", "promote", topic, "--to", pair.target, "--force", "--yes")
    assert not is_reported()


def test_the_markers_of_a_promoted_topic_are_no_missing_offsets(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    producer = transactional(pair.source)
    for value in "ab":
        transact(producer, topic, [value])
    pair.copy(topic)
    pair.command("promote", topic)
    printed = Pair(pair.target, pair.source).copy(topic, "--prefix", "back.")
    assert "copied 2 records" in printed
    assert "no offsets" not in printed


def test_two_underscores_need_a_pattern_with_two(pair: Pair, topic: str) -> None:
    name = f"__heartbeat.{topic}"
    create(pair.source, name)
    send(pair.source, name, 2)
    # Old Java clients commit in the group with the empty name.
    with Brokers(Session(pair.source, timeout_s=WAIT_S)) as brokers:
        commit_offsets(brokers, "", {TopicPartition(name, 0): 1}, "")
    pair.copy(f"*{topic}", f"_*{topic}", status=1)
    assert "__consumer_offsets" not in pair.copy("__*", "--groups")
    assert f"promoted {name}\n" in pair.command("promote", name)
    pair.assert_same(name)
    assert "not checked" not in outcome_of("doctor", "-b", pair.target)[1]
    with Brokers(Session(pair.target, timeout_s=WAIT_S)) as brokers:
        offsets = {key: each.offset for key, each in commits_of(brokers, "").items()}
        assert offsets == {TopicPartition(name, 0): 1}
