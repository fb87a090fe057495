"""The source deletes topics or old records. The mirror continues, and loses no only copy."""

from __future__ import annotations

import re

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.mirror import old_copies, promotion
from raftlog.pipelines.jobs.mirror.copier import Copier
from tests.in_process import outcome_of, run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    commit,
    committed,
    delete_records,
    offsets,
    read,
    send,
)
from tests.pipelines.jobs.mirror.test_failover import fail_over
from tests.waiting import eventually


def delete(servers: str, topic: str) -> None:
    run_here("topics", "delete", topic, "-y", "-b", servers)


def kept_topic(printed: str) -> str:
    return re.search(r"_deleted\.[\w.]+", printed)[0]


def test_a_standby_follows_a_recreated_topic_and_keeps_the_old_one(pair: Pair, topic: str) -> None:
    figures = f"{topic}.figures"
    send(pair.source, topic, 10)
    send(pair.source, figures, 3)
    old = read(pair.source, figures)
    with pair.running(f"{topic}*", copies_groups=True) as mirror:
        pair.wait_for(figures)
        delete(pair.source, figures)
        send(pair.source, figures, 5, value="new")
        commit(pair.source, topic, 9)
        eventually(lambda: committed(pair.target, topic).offset == 9)
        pair.assert_same(figures)  # The group has waited for its output.
        eventually(lambda: not mirror.report.warnings and not mirror.report.losses)
    assert read(pair.target, kept_topic(str(mirror.said))) == old
    assert "_deleted" not in fail_over(pair)


def test_an_emptied_source_leaves_the_standby_ready(pair: Pair, topic: str) -> None:
    names = (topic, f"{topic}.figures")
    for name in names:
        send(pair.source, name, 5)
    commit(pair.source, topic, 3)
    pair.copy(*names, "--groups")
    for name in names:
        delete(pair.source, name)
        send(pair.source, name, 1)
    assert "fail over" in pair.copy(*names, "--groups", status=1)
    assert "had stopped" not in fail_over(pair, *names)
    assert len(read(pair.target, topic)) == 5
    assert committed(pair.target, topic).offset == 3


def test_a_new_name_does_not_hide_that_the_source_was_emptied(pair: Pair, topic: str) -> None:
    send(pair.source, topic, 5)
    commit(pair.source, topic, 3)
    pair.copy(f"{topic}*", "--groups")
    delete(pair.source, topic)
    for name in (f"{topic}.new", topic):
        send(pair.source, name, 1)
        assert "once without --groups" in pair.copy(f"{topic}*", "--groups", status=1)
    assert len(read(pair.target, topic)) == 5
    assert committed(pair.target, topic).offset == 3

    pair.copy(f"{topic}*", status=1)  # It still refuses the recreated topic.
    assert len(read(pair.target, kept_topic(pair.copy(f"{topic}*", "--groups")))) == 5
    pair.assert_same(f"{topic}.new")


def test_an_interrupted_move_deletes_nothing(pair: Pair, topic: str, monkeypatch) -> None:
    def refuse(*_) -> None:
        raise ClientError("not now")

    send(pair.source, topic, 3)
    send(pair.source, f"{topic}.other", 1)
    pair.copy(f"{topic}*")
    old = read(pair.source, topic)
    delete(pair.source, topic)
    send(pair.source, topic, 1, value="new")
    monkeypatch.setattr("raftlog.pipelines.jobs.mirror.mirror.copy_within", lambda *_, **__: None)
    assert "does not have all" in pair.copy(f"{topic}*", "--groups", status=1)
    monkeypatch.undo()
    monkeypatch.setattr(old_copies, "delete_topic_by_id", refuse)
    assert "not now" in pair.copy(f"{topic}*", "--groups", status=1)
    assert read(pair.target, topic) == old
    monkeypatch.undo()
    assert read(pair.target, kept_topic(pair.copy(f"{topic}*", "--groups"))) == old
    pair.assert_same(topic)


def test_deleted_bad_records_do_not_block_the_next_ones(pair, topic, monkeypatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)
    errors = f"{topic}_errors"
    send(pair.source, topic, 1)
    send(pair.source, errors, 2)
    pair.copy(f"{topic}*")
    delete(pair.source, errors)
    assert len(read(pair.target, kept_topic(pair.command("promote", f"{topic}*")))) == 2
    send(pair.target, errors, 1)
    assert len(read(pair.target, errors)) == 1


@pytest.mark.parametrize("case", ["follows", "keeps", "later records"])
def test_retention_during_the_first_copy(pair: Pair, topic: str, case: str, monkeypatch) -> None:
    write = Copier._write

    def write_and_fall_behind(copier: Copier) -> None:
        write(copier)
        if copier.copied_count:
            monkeypatch.undo()
            send(pair.source, topic, 5)
            delete_records(pair.source, topic, 303 if case == "later records" else 290)

    def has_gap() -> bool:
        return f"{topic} differs" in outcome_of("doctor", "-b", pair.target)[1]

    send(pair.source, topic, 300, value="x" * 10_000, **{"batch.size": 20_000})
    monkeypatch.setattr(Copier, "_write", write_and_fall_behind)
    options = ("--rate", "256KiB", *["--topic-config", "retention.ms=-1"] * (case == "keeps"))
    if case == "later records":
        assert "before they were copied" in pair.copy(topic, *options, status=1)
        pair.copy(topic, "--accept-loss")
    else:
        assert "during the first copy" in pair.copy(topic, *options)
    assert offsets(pair.target, topic).start == (290 if case == "follows" else 0)
    assert has_gap() == (case != "follows")
    if case == "keeps":
        delete(pair.target, topic)
        pair.copy(topic)
        assert not has_gap()
