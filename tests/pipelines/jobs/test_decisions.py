"""A decision applies to the loss or the change that was shown, and to nothing else."""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.pipelines.job_state.positions import Loss, Reason
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.mirror.topics import MirroredPartition
from raftlog.pipelines.jobs.runtime.consent import Consent, Incident, incident_of
from raftlog.pipelines.jobs.runtime.work import Decisions, WorkReport
from raftlog.testing import Cluster

from .deciding import Attempts, ids_of


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


@pytest.fixture
def topic(cluster: Cluster) -> str:
    name = f"t{secrets.token_hex(4)}"
    cluster.create_topic(name, partitions=2, config={"retention.ms": -1})
    add(name, 1)
    return name


def add(topic: str, count: int) -> None:
    producer = Producer({"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"]})
    producer.list_topics(topic, 60)
    for partition in (0, 1):
        for n in range(count):
            producer.produce(topic, json.dumps({"n": n}), f"{partition}-{n}", partition)
    assert producer.flush(60) == 0


def delete(admin: Admin, topic: str, end: int) -> None:
    admin.delete_records({(topic, 0): end, (topic, 1): end})


def test_new_records_keep_a_restore_accepted_but_another_restore_does_not() -> None:
    def incident(reason: Reason, end: int, last: str = "a") -> Incident:
        return incident_of({0: Loss(reason, "", end)}, {0: 10}, last)

    consent = Consent(decisions=Decisions(frozenset([incident(Reason.SHORT, 5).id, "nonsense"])))
    assert consent.accepts(incident(Reason.SHORT, 7))
    assert consent.accepts(incident(Reason.REPLACED, 10))
    assert not consent.accepts(incident(Reason.SHORT, 4))
    assert not consent.accepts(incident(Reason.SHORT, 5, last="b"))
    assert not consent.accepts(incident(Reason.DELETED, 11))


@pytest.mark.parametrize("kind", ["sink", "pattern", "query", "view", "mirror", "into"])
def test_only_the_deletion_that_was_shown_is_accepted(
    cluster: Cluster, admin: Admin, topic: str, tmp_path: Path, kind: str
) -> None:
    servers = cluster.bootstrap_servers
    mirror = {"mirror": topic, "from": servers, "to": servers}
    into = {"into": f"of-{topic}"}
    keys = {
        "sink": {"sink": topic, "delta": str(tmp_path / topic)},
        "pattern": {"sink": f"{topic}*", "delta": str(tmp_path)},
        "query": {"sql": f"select n from {topic}", **into},
        "view": {"sql": f"select count(*) as c from {topic}", "latest": topic, **into},
        "mirror": {**mirror, "prefix": "of-"},
        "into": {**mirror, **into},
    }
    job = Attempts(servers, **keys[kind])
    assert not job.run().losses
    add(topic, 5)
    delete(admin, topic, 2)
    first = job.run()
    for text in (f"{topic}-0", f"{topic}-1", "`raftlog jobs resume copy --accept-loss`"):
        assert text in first.losses[0]
    add(topic, 1)
    assert ids_of(job.run()) == ids_of(first)

    delete(admin, topic, 3)
    grown = job.run(first)
    assert "gives up at most 8" in grown.losses[0]
    delete(admin, topic, 4)
    assert not job.run(first, grown).losses

    add(topic, 2)
    delete(admin, topic, 8)
    later = job.run(first, grown)
    assert "offsets 7 to 7" in later.losses[0]
    assert not job.run(later).losses


def test_a_change_is_accepted_with_its_loss_and_only_once(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    old, new = (
        Attempts(cluster.bootstrap_servers, sql=f"select {n} as n from {topic}", into=f"of-{topic}")
        for n in ("n", "n + 1")
    )
    old.run()
    add(topic, 2)
    delete(admin, topic, 2)
    both = new.run()
    assert both.problems[0].figures.keys() == {"loss", "change"}
    assert not new.run(both).losses
    undoing = old.run(both)
    assert "`raftlog jobs resume copy --accept-change`" in undoing.losses[0]
    assert not old.run(undoing).losses
    assert new.run(both, undoing).losses


def test_a_target_follows_the_size_limit_of_its_source(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    admin.produce(topic, ['{"note": "x"}'])
    job = Attempts(cluster.bootstrap_servers, sql=f"select note from {topic}", into=f"of-{topic}")
    job.run()
    admin.alter_configs("topic", topic, configs={"max.message.bytes": 3_000_000})
    admin.produce(topic, [json.dumps({"note": secrets.token_urlsafe(1_000_000)})])
    assert job.run().copied_count == 1


@pytest.mark.parametrize("suffix", ["", "*"])
def test_a_sink_repairs_on_request_and_continues(
    cluster: Cluster, admin: Admin, topic: str, tmp_path: Path, suffix: str
) -> None:
    column = f"{topic}:n" if suffix else "n"
    job = Attempts(
        cluster.bootstrap_servers,
        sink=topic + suffix,
        delta=str(tmp_path / topic),
        interval="0.1",
        types=f"{column}=int",
    )
    admin.produce(topic, ['{"n": 1.5}'])
    assert job.run().differences
    job.keys["types"] = f"{column}=double"
    counts_after_repair: list[int] = []

    def has_continued(report: WorkReport) -> bool:
        if report.repaired_count is not None and not counts_after_repair:
            counts_after_repair.append(report.copied_count)
            add(topic, 1)
        return counts_after_repair == [report.copied_count - 2]

    report = job.run(repairs=True, until=has_continued)
    assert report.repaired_count == 1
    assert not report.differences


def test_a_loss_has_the_same_id_while_running_and_at_the_next_start(
    cluster: Cluster, admin: Admin, topic: str, tmp_path: Path
) -> None:
    job = Attempts(cluster.bootstrap_servers, sink=topic, delta=str(tmp_path), interval="0.1")
    deleted_ends: list[int] = []

    def overtake(report: WorkReport) -> bool:
        if report.copied_count and report.is_idle and not deleted_ends:
            add(topic, 2)
            delete(admin, topic, 2)
            deleted_ends.append(2)
        return False

    shown = job.run(until=overtake)
    assert ids_of(shown)
    assert not job.run(shown).losses


@pytest.mark.parametrize("key", ["prefix", "into"])
def test_a_paused_mirror_sees_a_deletion_and_a_restarted_one_asks_once(
    cluster: Cluster, admin: Admin, topic: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = cluster.bootstrap_servers
    job = Attempts(servers, mirror=topic, to=servers, **{"from": servers, key: f"of-{topic}"})
    job.run()
    add(topic, 5)
    delete(admin, topic, 1)
    assert not job.task.measure(1).problems
    delete(admin, topic, 2)
    (lost,) = job.task.measure(1).problems
    assert lost.code is Cause.POSITION_LOST

    # From here on, the mirror never counts as caught up.
    monkeypatch.setattr(MirroredPartition, "_reach_mark", lambda _partition: None)
    assert not job.run(job.run()).losses
    assert not job.run().losses
    assert not job.task.measure(1).problems
