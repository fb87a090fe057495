"""`raftlog doctor` with real clusters. What each check finds is tested in tests/ops/doctor."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable

import pytest
from command_line import CommandLine, output, produce, unique
from share_member import ShareMember

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import wall_ms
from raftlog.base.version import RELEASE
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor import reading as doctor_reading
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.diagnosis import jobs_and_diagnosis
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.gathering import gather
from raftlog.ops.doctor.reading import readings_of
from raftlog.testing import Cluster
from tests.arrivals import forget_arrivals
from tests.in_process import run_here
from tests.waiting import eventually

pytestmark = pytest.mark.failover

WAIT_S = 60.0
# Its disk may be full, and the test kit does not flush.
OF_THIS_MACHINE = ("--ignore", "disk-space", "--ignore", "durability")


def test_a_healthy_cluster_and_one_without_a_broker(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    topic = unique("healthy")
    cli("topics", "create", topic, "-p", "3", "-r", "3", "--config", "retention.ms=1d")
    # Kafka Streams creates this for a window store.
    window = ("--config", "cleanup.policy=compact,delete", "--config", "retention.ms=90000000")
    cli("topics", "create", "app-hours-changelog", "-r", "3", *window)
    produce(cluster, topic, {0: 5})
    cli("groups", "reset-offsets", unique("group"), "-t", topic, "--to-earliest", "--execute")
    notes = [f"checked with {RELEASE}", f"brokers 1, 2, 3 run {RELEASE}"]
    healthy = {"findings": [], "skipped": [], "notes": notes}
    eventually(lambda: cli.json("doctor", *OF_THIS_MACHINE) == healthy, ignoring=AssertionError)
    eventually(
        lambda: cli("doctor", *OF_THIS_MACHINE).splitlines() == ["nothing is wrong"],
        ignoring=AssertionError,
    )

    gone = next(node_id for node_id in (1, 2, 3) if node_id != cluster.active_controller())
    cluster.kill(gone)
    cluster.wait_until(
        lambda: (
            {item["broker"]: item["state"] for item in cli.json("cluster", "brokers")}[gone]
            == "fenced"
        )
    )
    found = cli.json("doctor", *OF_THIS_MACHINE, status=1)
    assert found["skipped"] == []
    (down,) = [finding for finding in found["findings"] if finding["check"] == "brokers"]
    assert (down["level"], down["subjects"]) == ("problem", [f"broker {gone}"])
    assert down["finding"].startswith(f"broker {gone} (")
    assert down["finding"].endswith(") is down")
    assert down["meaning"]
    assert {frozenset(fix) for fix in down["cures"]} == {frozenset({"command", "when"})}
    assert cli("doctor", *OF_THIS_MACHINE, status=1).startswith(
        f"PROBLEM (brokers): broker {gone} ("
    )


def test_a_growing_backlog_without_members_is_only_a_note(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(raftlog_cluster_factory(nodes=1), capfd)
    for topic, age_s in {"orders": 600, "retired": 7200, "fresh": -600}.items():
        cli("topics", "create", topic, "-p", "1")
        produce(cli.cluster, topic, {0: 5}, first_ms=int(time.time() - age_s) * 1000)
    forget_arrivals(cli.cluster)
    for group, topic, position in (
        ("invoices", "orders", "--to-earliest"),
        ("console-consumer-1", "orders", "--to-earliest"),
        ("finished", "orders", "--to-latest"),
        ("abandoned", "retired", "--to-earliest"),
        ("deploying", "fresh", "--to-earliest"),
    ):
        cli("groups", "reset-offsets", group, "-t", topic, position, "--execute")
    # Sinks and mirrors commit without being members, also while they run.
    with Brokers(Session(cli.cluster.bootstrap_servers)) as brokers:
        for group, mark in {"sink-delta-orders": "raftlog sink", "copy": "raftlog mirror"}.items():
            errors = commit_offsets(brokers, group, {TopicPartition("orders", 0): 0}, mark)
            assert not any(errors.values())
    note, of_sink, summary = cli("doctor", *OF_THIS_MACHINE, status=0).splitlines()
    assert "sink-delta-orders is unknown: 5 records wait in orders" in of_sink
    assert summary == "no problem was found, but the state of 1 stage is unknown"
    _, diagnosis = jobs_and_diagnosis(Session(cli.cluster.bootstrap_servers))
    assert of_sink in diagnosis.notes
    assert note.startswith("group invoices (5 records) has a growing backlog and no members")
    assert "invoices" not in cli("doctor", *OF_THIS_MACHINE, "--ignore", "lag")


@pytest.mark.long
def test_metadata_hides_a_backlog_only_in_a_mirror_topic(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(raftlog_cluster_factory(nodes=1), capfd)
    servers = cli.cluster.bootstrap_servers
    cli("topics", "create", "orders", "-p", "1")
    produce(cli.cluster, "orders", {0: 5}, first_ms=int(time.time() - 600) * 1000)
    clusters = ("--from", servers, "--to", servers)
    run_here("mirror", *clusters, "orders", "--as", "copy", "--until-end")
    forget_arrivals(cli.cluster)
    with Brokers(Session(servers, timeout_s=WAIT_S)) as brokers:
        for group, topic in {"billing": "orders", "copied": "copy"}.items():
            errors = commit_offsets(brokers, group, {TopicPartition(topic, 0): 0}, "AQAA")
            assert not any(errors.values())
    note, _summary = cli("doctor", *OF_THIS_MACHINE, status=0).splitlines()
    assert note.startswith("group billing (5 records) has a growing backlog")


def test_only_a_consumer_beyond_the_end_is_told_to_reset(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(raftlog_cluster_factory(nodes=1), capfd)
    cli("topics", "create", "orders", "-p", "2")
    offsets = {TopicPartition("orders", number): 5 for number in (0, 1)}
    marks = {"billing": "", "sink-delta-orders": "raftlog sink", "copy": "raftlog mirror"}
    with Brokers(Session(cli.cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        for group, mark in marks.items():
            assert not any(commit_offsets(brokers, group, offsets, mark).values())

    finding, of_sink = cli.json("doctor", *OF_THIS_MACHINE, status=4)["findings"]
    describe, retire = (fix["command"] for fix in of_sink["cures"])
    assert describe == "raftlog groups describe sink-delta-orders"
    cli(*shlex.split(retire)[1:], "--yes")
    command = finding["cures"][0]["command"]
    assert "reset-offsets billing --topic orders:0,1 " in command
    cli(*shlex.split(command)[1:])
    assert cli("doctor", *OF_THIS_MACHINE).splitlines() == ["nothing is wrong"]


def test_a_group_that_loses_records(cli: CommandLine) -> None:
    from confluent_kafka import Consumer

    topic = unique("old")
    group = unique("slow")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    produce(cli.cluster, topic, {0: 10}, first_ms=int(time.time() * 1000) - 2 * 3600_000)
    settings = {
        "group.id": group,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "log_level": 0,
    }
    consumer = Consumer({"bootstrap.servers": cli.cluster.bootstrap_servers, **settings})
    consumer.subscribe([topic])

    def found() -> dict[str, str]:
        facts = gather(Session(cli.cluster.bootstrap_servers, timeout_s=WAIT_S))
        assert facts.rebalances is not None
        assert len(facts.rebalances[group]) == 1
        return {
            finding.check: finding.text
            for finding in examine(facts)
            if f"group {group}" in finding.subjects
        }

    try:
        consumer.commit(consumer.consume(1, WAIT_S)[0], asynchronous=False)
        assert found() == {}, "a fresh back-fill has not waited"
        forget_arrivals(cli.cluster)
        assert found() == {"lag": f"group {group} is 9 records behind in partition {topic}-0"}
        cli("topics", "delete-records", topic, "--offset", "0=4", "--yes")
        assert found() == {
            "lost-records": f"group {group} has lost 3 records of partition {topic}-0"
        }
    finally:
        consumer.close()


def test_a_share_group_that_loses_records(cli: CommandLine) -> None:
    topic = unique("old")
    group = unique("workers")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    produce(cli.cluster, topic, {0: 10}, first_ms=int(time.time() * 1000) - 2 * 3600_000)

    def found() -> dict[str, str]:
        facts = gather(Session(cli.cluster.bootstrap_servers, timeout_s=WAIT_S))
        return {
            finding.check: finding.text
            for finding in examine(facts)
            if f"group {group}" in finding.subjects
        }

    with ShareMember(cli, group, topic):
        pass
    cli("groups", "reset-offsets", group, "--to-offset", "1", "-t", topic, "--execute")
    with ShareMember(cli, group, topic):
        assert found() == {}, "a fresh back-fill has not waited"
        forget_arrivals(cli.cluster)
        assert found() == {"lag": f"group {group} is 9 records behind in partition {topic}-0"}
        cli("topics", "delete-records", topic, "--offset", "0=4", "--yes")
        assert found() == {
            "lost-records": f"group {group} has lost 3 records of partition {topic}-0"
        }


def test_wrong_use(cli: CommandLine) -> None:
    assert cli.errors("doctor", "--ignore", "colds", status=2)[0].startswith(
        "--ignore 'colds' is none of certificates, brokers, listeners, "
    )
    assert cli.errors("doctor", "/nowhere") == ["/nowhere: no such directory"]


@pytest.mark.parametrize(
    ("options", "offset", "lag"), [(("--transactional-id", "marker"), 2, 0), ((), 1, 1)]
)
def test_a_last_transaction_marker_is_no_lag(
    cli: CommandLine, options: tuple[str, ...], offset: int, lag: int
) -> None:
    name = unique("marked")
    cli("topics", "create", name, "-p", "1")
    output(cli.cluster, "produce", name, *options, stdin="a\nb\n")
    eventually(lambda: cli.json("offsets", name)["offsets"][0]["latest"] == offset + 1)
    cli("groups", "reset-offsets", name, "-t", name, "--to-offset", str(offset), "--execute")
    with Brokers(Session(cli.cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        (reading,) = readings_of(brokers, [name], Facts(), now_ms=2**42)
    assert reading.lag == lag


def test_a_commit_during_a_slow_look_is_not_a_clock_that_is_ahead(
    raftlog_cluster_factory: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = raftlog_cluster_factory(nodes=1)
    cluster.create_topic("t")
    session = Session(cluster.bootstrap_servers, timeout_s=WAIT_S)
    fetch = doctor_reading.fetch

    def fetch_after_commit(brokers: Brokers, offsets: dict[TopicPartition, int]) -> object:
        commit_offsets(brokers, "g", {TopicPartition("t", 0): 0})
        return fetch(brokers, offsets)

    with Brokers(session) as brokers:
        commit_offsets(brokers, "g", {TopicPartition("t", 0): 0})
        facts = Facts(partitions=gather(session).partitions)
        monkeypatch.setattr(doctor_reading, "fetch", fetch_after_commit)
        doctor_reading.rebalances_of(brokers, ["g"], facts, now_ms=wall_ms)
    assert facts.clocks == []
