"""The target stores a stop, and every mirror obeys it until it is cleared."""

from __future__ import annotations

import pytest

from raftlog import Admin
from raftlog.base.ids import MIRROR_CAUGHT_UP_CONFIG, MIRROR_STOP_CONFIG
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.mirror import copier, same_offsets
from raftlog.pipelines.jobs.mirror import mirror as mirror_module
from raftlog.pipelines.jobs.mirror.losses import Reason, Stop
from raftlog.pipelines.jobs.mirror.same_offsets import SameOffsets
from raftlog.pipelines.jobs.mirror.topics import MirroredPartition, wall_ms
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.testing import Cluster
from tests.pipelines.jobs.deciding import Attempts
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, create, delete_records, read, send
from tests.pipelines.jobs.mirror.test_lost_records import copy_directory, put_back
from tests.pipelines.jobs.mirror.test_mirroring import COMPACTED, compact_until
from tests.waiting import PATIENT, eventually

pytestmark = pytest.mark.long


def values(servers: str, topic: str, partition: int = 0) -> list[str]:
    return [value.decode() for _, _, value, *_ in read(servers, topic, partition)]


def test_a_stop_outlasts_its_evidence(pair: Pair, topic: str, tmp_path) -> None:
    with Cluster(1, PATIENT | {"log.cleaner.backoff.ms": 100}) as source:
        pair = Pair(source.bootstrap_servers, pair.target)
        create(pair.source, topic, **COMPACTED)
        copy_directory(source, tmp_path)
        send(pair.source, topic, 2, value="lost")
        pair.copy(topic)
        put_back(source, tmp_path)
        send(pair.source, topic, 3, value="new")
        assert "has lost records" in pair.copy(topic, status=1)

        send(pair.source, topic, 2, value="later")
        compact_until(pair, topic, lambda records: records[0][0] >= 2)
        assert "has lost records" in pair.copy(topic, status=1)
        assert "has lost records" in pair.copy(topic, "--accept-loss", status=1)
        assert "has lost records" in pair.command("promote", topic, status=1)
    assert values(pair.target, topic) == ["lost0", "lost1"]


@pytest.mark.parametrize("new_count", [1, 3], ids=["shorter", "longer"])
def test_new_offsets_repeat_rather_than_skip(pair, topic, tmp_path, monkeypatch, new_count) -> None:
    monkeypatch.setattr(mirror_module, "DOUBT_S", 0)
    into = (topic, "--into", topic)
    with Cluster(1, PATIENT) as source:
        pair = Pair(source.bootstrap_servers, pair.target)
        create(pair.source, topic, 2)
        send(pair.source, topic, 2, value="old")
        send(pair.source, topic, 1, value="intact", partition=1)
        delete_records(pair.source, topic, 1)
        send(pair.source, topic, 1, value="intact", partition=1)
        copy_directory(source, tmp_path)
        send(pair.source, topic, 2, value="lost")
        pair.copy(*into)
        put_back(source, tmp_path)
        send(pair.source, topic, new_count, value="new")

        if new_count > 1:  # The other run accepts a stop that is not stored yet.
            advice = pair.copy(*into, status=1)
            assert f"for only {topic}" in advice
            assert "topics delete" not in advice
        assert "repeats records" in pair.copy(*into, "--accept-loss")
        assert "copied 0 records" in pair.copy(*into)
    new = [f"new{number}" for number in range(new_count)]
    assert values(pair.target, topic) == ["old1", "lost0", "lost1", "old1", *new]
    assert values(pair.target, topic, 1) == ["intact0"]


def test_one_request_accepts_one_restore_of_all_partitions(pair, topic, tmp_path) -> None:
    with Cluster(1, PATIENT) as source:
        servers = source.bootstrap_servers
        job = Attempts(pair.target, mirror=topic, into=topic, to=pair.target, **{"from": servers})

        def fill(value: str) -> None:
            for partition in (0, 1):
                send(servers, topic, 1, value=value, partition=partition)

        create(servers, topic, 2)
        copy_directory(source, tmp_path)
        fill("a")
        shown = [job.run()]
        for value in "bc":
            put_back(source, tmp_path)
            fill(value)
            shown.append(job.run(*shown))
            assert "repeat records" in shown[-1].losses[0]
            assert "The partitions 0, 1 must" in shown[-1].losses[0]
            assert not job.run(*shown).losses
    assert values(pair.target, topic, 0) == values(pair.target, topic, 1) == ["a0", "b0", "c0"]


def test_a_partition_that_diverges_after_the_stop_is_not_accepted(pair, topic, tmp_path) -> None:
    with Cluster(1, PATIENT) as source:
        servers = source.bootstrap_servers
        job = Attempts(pair.target, mirror=topic, into=topic, to=pair.target, **{"from": servers})
        create(servers, topic, 2)
        for partition in (1, 0):
            copy_directory(source, tmp_path / str(partition))
            send(servers, topic, 1, value="lost", partition=partition)
        shown = job.run()
        for partition in (0, 1):
            put_back(source, tmp_path / str(partition))
            send(servers, topic, 1, value="new", partition=partition)
            shown = job.run(shown)
            assert shown.losses[0].startswith(f"{topic}-{partition}:")
            assert "The partitions" not in shown.losses[0]


@pytest.mark.parametrize("is_merged", [False, True], ids=["same offsets", "new offsets"])
def test_accepting_one_topic_clears_no_other(pair: Pair, topic: str, is_merged: bool) -> None:
    options = ("--into", f"all.{topic}") if is_merged else ()
    names = (f"{topic}.a", f"{topic}.b")
    for name in names:
        send(pair.source, name, 1)
    pair.copy(*names, *options)
    for name in names:
        send(pair.source, name, 3)
        delete_records(pair.source, name, 3)
    assert "2 topics have stopped" in pair.copy(*names, *options, status=1)
    assert "copied 1 record" in pair.copy(names[0], *options, "--accept-loss")
    printed = pair.copy(*names, *options, status=1)
    assert f"for only {names[1]}" in printed
    assert f"for only {names[0]}" not in printed


def test_a_running_mirror_continues_a_topic_that_another_has_accepted(pair, topic) -> None:
    into = f"all.{topic}"
    for name in (topic, f"{topic}.other"):
        send(pair.source, name, 1)
    pair.copy(f"{topic}*", "--into", into)
    send(pair.source, topic, 3)
    delete_records(pair.source, topic, 3)
    pair.copy(topic, "--into", into, status=1)
    with pair.running(f"{topic}*", into=into, interval_s=2) as mirror:
        eventually(lambda: mirror.report.losses)
        pair.copy(topic, "--into", into, "--accept-loss")
        send(pair.source, topic, 1, value="later")
        eventually(lambda: mirror.outcome or "later0" in values(pair.target, into))
        assert mirror.outcome is None
    assert values(pair.target, into) == ["v0", "v0", "v2", "later0"]


def test_a_stop_that_the_target_refuses_is_kept_and_stored_later(pair, topic, monkeypatch) -> None:
    other = f"{topic}.other"
    for name in (topic, other):
        send(pair.source, name, 1)
    pair.copy(f"{topic}*")
    send(pair.source, topic, 3)
    delete_records(pair.source, topic, 3)

    def refuse(*_) -> None:
        raise ClientError("not now")

    monkeypatch.setattr(SameOffsets, "note_stop", refuse)
    with pair.running(f"{topic}*") as mirror:
        eventually(lambda: "may miss the stop" in str(mirror.report.warnings))
        send(pair.source, other, 1)
        pair.wait_for(other)
        monkeypatch.undo()
        eventually(lambda: not mirror.report.warnings)
        assert mirror.report.losses


def test_a_topic_continues_on_a_target_that_stores_no_stop(pair, topic, monkeypatch) -> None:
    other = f"{topic}.other"
    for name in (topic, other):
        send(pair.source, name, 1)
    pair.copy(f"{topic}*")
    send(pair.source, topic, 3)
    delete_records(pair.source, topic, 3)
    monkeypatch.setattr(same_offsets, "MIRROR_STOP_CONFIG", "mirror.of.a.later.release")
    with pair.running(f"{topic}*") as mirror:
        eventually(lambda: "may miss the stop" in str(mirror.report.warnings))
        pair.copy(topic, "--accept-loss")
        send(pair.source, topic, 1)
        pair.wait_for(topic)


@pytest.mark.parametrize(("retention_ms", "status"), [("-1", 0), ("86400000", 1)])
def test_only_what_streams_has_purged_is_no_loss(pair, topic, retention_ms, status) -> None:
    name = f"{topic}-repartition"
    create(pair.source, name, **{"retention.ms": retention_ms})
    send(pair.source, name, 2)
    pair.copy(name)
    send(pair.source, name, 3)
    delete_records(pair.source, name, 4)
    pair.copy(name, status=status)
    assert [offset for offset, *_ in read(pair.target, name)] == [0, 1, *[4] * (1 - status)]


def test_each_refused_topic_is_named(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    for letter in "ab":
        create(pair.source, f"{topic}.{letter}")
        create(pair.target, f"{topic}_{letter}")  # Metrics can't tell these names apart.
    with pair.running(f"{topic}*") as mirror:
        error = eventually(lambda: mirror.report.error)
    for printed in (error, pair.copy(f"{topic}.?", status=1)):
        assert f"{topic}.a" in printed
        assert f"{topic}.b" in printed


def stopped_at_tombstones(pair: Pair, topic: str, monkeypatch) -> tuple[Attempts, WorkReport]:
    job = Attempts(pair.target, mirror=topic, to=pair.target, **{"from": pair.source})
    create(pair.source, topic, **COMPACTED)
    send(pair.source, topic, 1)
    job.run()
    stop = Stop(Reason.TOMBSTONES, 0, "too late")
    with Admin(pair.target) as admin:
        configs = {MIRROR_CAUGHT_UP_CONFIG: 1, MIRROR_STOP_CONFIG: stop.encode()}
        admin.alter_configs("topic", topic, configs=configs)
    # From here on, the mirror never counts as caught up.
    monkeypatch.setattr(MirroredPartition, "_reach_mark", lambda _partition: None)
    return job, eventually(lambda: (shown := job.run()).losses and shown)


def test_tombstones_that_are_lost_after_an_acceptance_stop_again(pair, topic, monkeypatch) -> None:
    job, shown = stopped_at_tombstones(pair, topic, monkeypatch)
    for _ in range(2):
        send(pair.source, topic, 1)
    compact_until(pair, topic, lambda records: records[0][0] >= 2)
    check = copier.Copier._check_tombstones

    def check_two_days_later(self, partition: MirroredPartition) -> None:
        eventually(lambda: partition.topic.accepted is None)
        monkeypatch.setattr(copier, "wall_ms", lambda: wall_ms() + 2 * 86_400_000)
        check(self, partition)

    monkeypatch.setattr(copier.Copier, "_check_tombstones", check_two_days_later)
    assert "delete.retention.ms" in "".join(job.run(shown).losses)


def test_lost_tombstones_stay_accepted_after_a_restart(pair, topic, monkeypatch) -> None:
    job, shown = stopped_at_tombstones(pair, topic, monkeypatch)
    assert not job.run(shown).losses
    for _ in range(2):
        send(pair.source, topic, 1)
    compact_until(pair, topic, lambda records: records[0][0] >= 2)
    assert not job.run().losses
