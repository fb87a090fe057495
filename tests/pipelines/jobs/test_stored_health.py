"""The health of groups and jobs that do not run, from what the cluster stores about them."""

from __future__ import annotations

import json
import random
import shlex
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog import Admin, Record
from raftlog.base.ids import MIRROR_SOURCE_CONFIG, SINK_MARK, SQL_MARK, TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.admin.queries.offsets import delete_records
from raftlog.clients.admin.queries.shares import set_share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor import reading
from raftlog.pipelines.job_state import assessment, margins, status
from raftlog.pipelines.job_state.gaps import note_gap
from raftlog.pipelines.job_state.owners import Pipeline, Role
from raftlog.pipelines.jobs.query.position import Facts, Position
from raftlog.pipelines.jobs.runtime.health import Health
from raftlog.pipelines.jobs.runtime.removal import remove_job
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.testing import Cluster
from raftlog.types import Difference, Finding, JobStatus, Link
from tests.in_process import run_here
from tests.waiting import eventually

HOUR_S = 3600
WEEK_S = 7 * 24 * HOUR_S
SINK = Link("orders", "/lake/orders", "sink-delta-orders")
SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
}


class Site:
    """A cluster, into which a test writes what groups and jobs would leave there."""

    def __init__(self, cluster: Cluster, admin: Admin, brokers: Brokers) -> None:
        self.cluster = cluster
        self.admin = admin
        self.brokers = brokers

    def fill(self, topic: str, *, age_s: int = 0) -> None:
        self.admin.create_topic(topic, partitions=1)
        time_ms = int(time.time() - age_s) * 1000
        self.admin.produce(topic, [Record(value=b"1", timestamp_ms=time_ms)] * 10)

    def commit(self, group: str, topic: str, offset: int, mark: str = "") -> None:
        errors = commit_offsets(self.brokers, group, {TopicPartition(topic, 0): offset}, mark)
        assert not any(errors.values())

    def delete_before(self, topic: str, offset: int) -> None:
        delete_records(self.brokers, {TopicPartition(topic, 0): offset})

    def report(self, name: str, kind: str, state: Any, *links: Link, **more: Any) -> None:
        fields = {"host": "a", "reported_ms": 1, "links": links, **more}
        status.StatusWriter(self.brokers).write(
            JobStatus(name=name, kind=kind, state=state, **fields)
        )

    def job(self, name: str) -> JobStatus:
        return next(job for job in self.admin.list_jobs() if job.name == name)

    def findings(self) -> list[Finding]:
        found = self.admin.diagnose()
        checks = ("jobs", "lost-records", "beyond-end", "lag")
        assert not [each for each in found.skipped if each.check in checks]
        return [each for each in found if each.check in checks]

    def follow(self, finding: Finding, words: str, *more: str) -> None:
        (command,) = (fix.command for fix in finding.fixes if words in fix.command)
        run_here("-b", self.cluster.bootstrap_servers, *shlex.split(command)[1:], *more)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(status, "DEAD_AFTER_S", HOUR_S)
    with (
        Cluster(1, SETTINGS) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
    ):
        yield Site(cluster, admin, brokers)


def test_a_group_outlives_its_records_unless_it_is_a_throwaway(site: Site) -> None:
    site.fill("orders", age_s=WEEK_S - HOUR_S)
    for group in (
        "billing",
        "console-consumer-7",
        f"test-{uuid.UUID(int=5)}",
        "a-1767225600",
        str(uuid.UUID(int=10)).upper(),
    ):
        site.commit(group, "orders", 2)
    site.commit("finished", "orders", 10)
    (soon,) = site.findings()
    assert soon.text == "group billing will soon lose records of partition orders-0"

    site.cluster.clock.advance(days=10)
    eventually(lambda: [each.name for each in site.admin.list_groups()] == ["billing", "finished"])
    (lost,) = site.findings()
    assert lost.text == "group billing has lost 8 records of partition orders-0"


def test_readers_are_warned_before_the_size_limit(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for topic in ("mails", "orders"):
        site.admin.create_topic(topic, partitions=1, configs={"retention.bytes": 11_000})
        site.admin.produce(topic, [random.Random(seed).randbytes(1000) for seed in range(10)])
    site.commit("billing", "mails", 3)
    site.commit(SINK.group, "orders", 1, SINK_MARK)
    site.report("lake", "sink", "running", SINK, lag_records=9, lag_s=5.0)
    assert site.findings() == []

    site.commit("billing", "mails", 1)
    with monkeypatch.context() as patch:
        patch.setattr(reading, "active_groups", lambda _: ["billing"])
        patch.setattr(reading, "stopped_groups", lambda *_: [])
        assert site.findings() == []
        patch.setattr(reading, "KEEPS_UP_MS", 0)
        assert len(site.findings()) == 1

    set_share_offsets(site.brokers, "send", {TopicPartition("mails", 0): 0})
    site.report("lake", "sink", "ended")
    found = {each.subjects[0]: each for each in site.findings()}
    assert found.keys() == {"group billing", "group send", "job lake"}
    assert "retention.ms" not in str(found)
    for finding in found.values():
        site.follow(finding, "retention.bytes")
    assert site.findings() == []


def test_the_size_is_unknown_without_the_right(site: Site) -> None:
    site.admin.create_topic("orders", partitions=1, configs={"retention.bytes": 100})
    site.admin.produce("orders", ["a"] * 10)
    site.commit(SINK.group, "orders", 0, SINK_MARK)
    site.commit("billing", "orders", 0)
    site.report("lake", "sink", "ended", SINK)
    assert len(site.findings()) == 2
    site.admin.create_acls("other", operations="describe", cluster=True)
    assert site.findings() == []
    assert site.job("lake").lag_records == 10


def test_a_query_that_stays_off_is_warned_of_deletes(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def findings_at(offset: int, *, hours_ago: int | None) -> list[Finding]:
        time_ms = hours_ago and int(time.time() - hours_ago * HOUR_S) * 1000
        facts = Facts(fingerprint="", source_id="", types="", caught_up_ms=time_ms)
        (commit,) = Position(facts, {0: offset}).commits("users").values()
        site.commit("sql-adults", "users", offset, commit.metadata)
        return site.findings()

    site.admin.create_topic("users", partitions=1, configs={"cleanup.policy": "compact"})
    site.admin.produce("users", [Record(key=b"a", value=b"1")] * 3)
    site.report("filter", "sql", "ended", Link("users", "adults", "sql-adults"))
    assert findings_at(1, hours_ago=23) == []
    monkeypatch.setattr(margins, "NIGHTLY_PAUSE_MS_MAX", 0)
    (soon,) = findings_at(1, hours_ago=23)
    assert "delete.retention.ms" in soon.text
    assert findings_at(1, hours_ago=12) == []
    assert findings_at(1, hours_ago=None) == []
    assert findings_at(3, hours_ago=23) == []


def test_a_deleted_transaction_marker_is_only_a_note(site: Site) -> None:
    site.admin.create_topic("orders", partitions=1)
    site.admin.produce("orders", ["a", "b"], transactional_id="shop")
    site.commit("billing", "orders", 2)
    eventually(lambda: site.admin.describe_topic("orders").partitions[0].end_offset == 3)
    site.delete_before("orders", 3)
    assert site.findings() == []
    assert any("billing has not read one" in note for note in site.admin.diagnose().notes)


def test_a_job_that_has_ended_has_a_lag_a_margin_and_then_a_loss(site: Site) -> None:
    site.fill("orders", age_s=WEEK_S - HOUR_S)
    site.commit(SINK.group, "orders", 2, SINK_MARK)
    site.report("lake", "sink", "running", SINK, lag_records=8, lag_s=5.0)
    assert site.findings() == []
    (reason,) = next(site.admin.watch_group(SINK.group)).reasons
    assert "position of a sink" in reason.text

    site.report("lake", "sink", "ended")
    job = site.job("lake")
    assert job.lag_records == 8
    assert 0 < job.retention_left_s <= HOUR_S
    (soon,) = site.findings()
    assert soon.text.startswith("retention may overtake job lake in")

    site.delete_before("orders", 5)
    (lost,) = site.findings()
    assert "were deleted before they were read" in lost.meaning
    site.follow(lost, "jobs remove")
    assert site.findings() == []

    site.commit(SINK.group, "orders", 2, SINK_MARK)  # A plain command.
    (of_group,) = site.findings()
    assert not any("reset-offsets" in fix.command for fix in of_group.fixes)
    site.follow(of_group, "groups delete", "-y")
    assert site.findings() == []


def test_a_removed_query_is_watched_until_its_target_is_deleted(site: Site) -> None:
    link = Link("orders", "paid", "sql-paid")
    for topic in ("orders", "paid"):
        site.fill(topic)
    site.commit("sql-paid", "orders", 2, SQL_MARK)
    site.report("filter", "sql", "ended", link)
    note_gap(site.brokers, link, "a record is missing", warn=pytest.fail)
    site.delete_before("orders", 5)
    (note,) = remove_job(site.brokers, "filter")
    assert note.endswith("raftlog groups delete sql-paid")
    assert {each.check for each in site.findings()} == {"jobs", "lost-records"}

    standby = Pipeline(site.brokers)
    standby.mirror_configs["paid"][MIRROR_SOURCE_CONFIG] = "main"
    assert not standby.can_continue("sql-paid")
    site.admin.delete_topic("paid")
    assert site.findings() == []


def test_a_sink_gets_neither_the_lag_nor_the_gap_of_another(site: Site) -> None:
    other = Link("orders", "orders", SINK.group)  # Its table has the name of the topic.
    site.fill("orders")
    site.commit(SINK.group, "orders", 10, SINK_MARK)
    site.report("lake", "sink", "ended", SINK)
    site.report("other", "sink", "ended", other)
    note_gap(site.brokers, other, "a record is missing", warn=pytest.fail)
    job = site.job("lake")
    assert (job.lag_records, job.lag_s, job.differences) == (None, None, ())
    assert "shares its group with other" in job.warnings[0]
    assert remove_job(site.brokers, "other") == []


def run_sink(site: Site, folder: Path, *options: str) -> None:
    """Copy the topics once. The sink of a pattern reports as a job."""
    servers = site.cluster.bootstrap_servers
    run_here("-b", servers, "sink", "order*", "--delta", str(folder), "--until-end", *options)


@pytest.mark.long
def test_sinks_that_share_a_group_have_their_own_warnings_and_losses(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = [Record(key=b"%d" % number, value=b'{"a": 1}') for number in range(3)]
    configs = {"cleanup.policy": "compact,delete"}
    site.admin.create_topic("orders", partitions=1, configs=configs)
    for folder in ("early", "late"):
        site.admin.produce("orders", records)
        run_sink(site, tmp_path / folder, "--upsert")
    late, early = sorted(site.admin.list_jobs(), key=lambda job: job.lag_records)
    assert late.links[0].group == early.links[0].group == SINK.group
    assert (late.lag_records, early.lag_records, early.warnings) == (0, 3, ())

    with monkeypatch.context() as patch:
        patch.setattr(assessment, "time", SimpleNamespace(time=lambda: time.time() + 19 * HOUR_S))
        assert "delete.retention.ms" in str(site.admin.diagnose().notes)
        assert site.findings() == []
        site.report(early.name, "sink", "retrying", *early.links)
        assert "delete.retention.ms" in str(site.findings())

    site.delete_before("orders", 5)
    assert "deleted before they were read" in site.job(early.name).differences[0].reason
    assert site.job(late.name).differences == ()


def test_plain_sinks_get_their_own_groups_and_are_warned_of_deletes(
    site: Site, tmp_path: Path
) -> None:
    def sink(folder: str, *options: str) -> str:
        command = ("sink", "orders", "--delta", str(tmp_path / folder / "orders"), "--until-end")
        return run_here("-b", site.cluster.bootstrap_servers, *command, *options)[1]

    configs = {"cleanup.policy": "compact", "delete.retention.ms": 1}
    site.admin.create_topic("orders", partitions=1, configs=configs)
    site.admin.produce("orders", [Record(key=b"a", value=b'{"a": 1}')])
    site.commit(SINK.group, "orders", 0, SINK_MARK)  # As earlier releases did.
    assert "group" not in sink("a", "--upsert")
    option = sink("b").partition("start this one with `")[2].split("`")[0]
    assert "group" not in sink("b", *shlex.split(option))
    sink("a", "--upsert")
    assert site.findings() == []

    site.admin.produce("orders", [Record(key=b"a", value=None)])
    (soon,) = site.findings()
    (job,) = (each for each in site.admin.list_jobs() if each.links[0].group == SINK.group)
    assert (soon.subjects, soon.code) == ((f"job {job.name}",), "deletes-expire")
    assert "group" not in sink("a", "--upsert")
    assert site.findings() == []


def test_the_job_decides_which_warnings_are_findings(site: Site) -> None:
    warnings = ("a is not copied", "b needs you")
    site.report("copy", "mirror", "running", warnings=warnings, alerts=warnings[1:])
    assert [each.text for each in site.findings()] == ["job copy: b needs you"]
    assert "job copy: a is not copied" in site.admin.diagnose().notes
    site.report("copy", "mirror", "ended", warnings=warnings, alerts=warnings[1:])
    assert site.findings() == []

    earlier = json.dumps({"version": 1, "state": "running", "warnings": warnings})
    site.admin.produce(status.job_topic("copy"), [Record(key=status.KEY, value=earlier.encode())])
    assert [each.text for each in site.findings()] == ["job copy: a is not copied"]


def test_a_job_that_has_ended_notices_a_shorter_topic_and_a_new_one(site: Site) -> None:
    site.fill("orders")
    site.commit(SINK.group, "orders", 12, SINK_MARK)
    site.report("lake", "sink", "ended", SINK)
    assert "ends at offset 10" in site.job("lake").differences[0].reason
    site.admin.delete_topic("orders")
    site.fill("orders")
    eventually(lambda: "created again" in str(site.job("lake").differences))


def test_a_gap_is_reported_until_the_user_clears_it(site: Site) -> None:
    note_gap(site.brokers, SINK, "3 records are missing", warn=pytest.fail)
    assert [each.subjects for each in site.findings()] == [("group sink-delta-orders",)]
    site.report("lake", "sink", "running", SINK)
    assert site.job("lake").state == "differs"
    site.follow(*site.findings(), "topics delete", "-y")
    assert site.findings() == []

    warnings: list[str] = []
    site.admin.create_acls("other", operations="read", topics="_gaps.sink-delta-orders")
    note_gap(site.brokers, SINK, "more are missing", warn=warnings.append)
    assert "needs CREATE and WRITE" in warnings[0]


def test_a_job_differs_if_one_before_it_does(site: Site) -> None:
    for topic in ("raw", "raw2", "orders"):
        site.fill(topic)
    site.commit("sql-orders", "raw", 10, SQL_MARK)  # A plain command, which has no status.
    site.report("lake", "sink", "running", SINK, lag_records=0)
    links = (Link("a", "raw"), Link("a2", "raw2"))
    for kind, state, more, expected in (
        ("capture", "stopped", {}, "differs"),
        ("capture", "running", {}, "running"),
        ("capture", "differs", {"differences": (Difference("a", "why"),)}, "differs"),
        ("capture", "differs", {"differences": (Difference("a2", "why"),)}, "running"),
        ("mirror", "stopped", {"last_error": "a-0: records were deleted"}, "differs"),
        ("mirror", "stopped", {"last_error": "a2-0: a record was deleted"}, "running"),
    ):
        site.report("first", kind, state, *links, **more)
        assert site.job("lake").state == expected, (kind, state, more)


def test_the_margin_of_a_mirror_counts_down_after_its_end() -> None:
    health = Health(now_s=0)
    health.note_report(WorkReport(retention_left_s=100), now_s=0)
    health.note_end()
    assert health.report(now_s=60).retention_left_s == 40


def test_roles_have_only_what_the_user_may_see(site: Site) -> None:
    for topic in ("raw", "orders", "orders_errors", "dlq.mail", "retry.mail.raw"):
        site.admin.create_topic(topic, partitions=1)
    site.commit("sql-orders", "raw", 0, SQL_MARK)
    site.commit("copy", "orders", 0, SINK_MARK)
    set_share_offsets(site.brokers, "mail", {TopicPartition("raw", 0): 0})
    letters = "errors.deadletterqueue.topic.name=dlq.mail"
    run_here("-b", site.cluster.bootstrap_servers, "configs", "set", "group", "mail", letters)
    site.report("filter", "sql", "running", Link("raw", "orders", "sql-orders"))
    site.report("lake", "sink", "running", Link("orders", "postgresql://a:secret@db/b", "copy"))

    pipeline = Pipeline(site.brokers)
    assert pipeline.groups == {
        "copy": Role("sink", "lake", ("orders",), ("postgresql://a:***@db/b",)),
        "mail": Role("queue", None, ("raw",), ("dlq.mail",)),
        "sql-orders": Role("sql", "filter", ("raw",), ("orders",)),
    }
    assert {name: role for name, role in pipeline.topics.items() if role.kind != "internal"} == {
        "raw": Role("plain"),
        "orders": Role("sql", "filter", ("raw",)),
        "orders_errors": Role("errors", "filter", ("raw",)),
        "dlq.mail": Role("dead-letters", None, ("mail",)),
        "retry.mail.raw": Role("retries", None, ("mail",)),
    }

    site.admin.create_acls("other", operations="read", topics=["raw", "_jobs.lake"], groups="mail")
    pipeline = Pipeline(site.brokers)
    assert pipeline.topics["orders"] == Role("sql", "filter")
    assert pipeline.groups["copy"] == Role("sink", None, ("orders",))
    assert site.findings() == []
