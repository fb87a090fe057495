"""What the tools say about a node that runs, but has a bad disk or does not answer."""

from __future__ import annotations

import socket
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from raftlog.base.protocol.health_report import DiskReport, FaultReport, HealthReport, HungDisk
from raftlog.base.protocol.history import Why
from raftlog.clients.admin.evidence import SILENT, Absence, Evidence
from raftlog.clients.admin.faults import faults_in
from raftlog.clients.connection.session import Session
from raftlog.node.core.metadata.entities import FaultKind
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.connections import AnsweringBrokers
from raftlog.ops.doctor.facts import Broker, Facts, Quorum, Voter
from raftlog.ops.doctor.findings import Finding, Level
from tests.ops.doctor.test_doctor import HEALTHY, brokers, partition

SLOW_NODE = FaultReport(2, Why.SLOW_NODE)
SLOW = FaultReport(2, Why.SLOW_DISK, "id", 300)
HUNG = FaultReport(2, Why.HUNG_DISK, "id")
FULL = FaultReport(2, Why.FULL_DISK, "id")
STALE = FaultReport(2, Why.STALE_METADATA)
WITHOUT_VOTER = Quorum(1, (Voter(1), Voter(2, 12_000, 12_000), Voter(3)))


def verdicts(*faults: FaultReport) -> HealthReport:
    return HealthReport(faults=faults, metadata_offset=9)


def disk(**facts: Any) -> HealthReport:
    return HealthReport(disks=(DiskReport("/srv", "id", **facts),), metadata_offset=8)


def without_node_2(**changes: Any) -> list[Finding]:
    partitions = [partition("orders-0", (1, 2, 3), isr=(1, 3))]
    return examine(replace(HEALTHY, partitions=partitions, **changes))


def commands(findings: list[Finding]) -> str:
    return " ".join(fix.command for finding in findings for fix in finding.fixes)


def test_the_history_names_each_fault_as_the_metadata_does() -> None:
    assert all(getattr(Why, kind.name) == kind for kind in FaultKind)


@pytest.mark.parametrize(
    ("faults", "own", "code", "text", "sentence"),
    [
        (
            (SLOW,),
            disk(flush_ms=450),
            "slow-disks",
            "the disk of broker 2 needs 300 ms for a flush in /srv",
            "node 2's disk needs 300 ms for a flush (/srv)",
        ),
        (
            (SLOW,),
            disk(flush_ms=900),
            "slow-disks",
            "the disk of broker 2 needs 900 ms for a flush in /srv",
            "node 2's disk needs 900 ms for a flush (/srv)",
        ),
        (
            (SLOW_NODE,),
            disk(flush_ms=450, delays_writes=True),
            "slow-disks",
            "broker 2 is much slower than the others",
            "node 2 is much slower than the others",
        ),
        (
            (HUNG, STALE),
            disk(stalled_ms=12_000),
            "hung-disks",
            "the disk of broker 2 hangs: /srv has not answered for 12s",
            "node 2's disk has not answered for 12s (/srv)",
        ),
        (
            (STALE,),
            HealthReport(HungDisk("/srv", 12_000)),
            "hung-disks",
            "the disk of broker 2 hangs: /srv has not answered for 12s",
            "node 2's disk has not answered for 12s (/srv)",
        ),
        ((HUNG,), None, "hung-disks", "the disk of broker 2 hangs", "node 2's disk hangs"),
        ((FULL,), None, "disk-space", "the disk of broker 2 is full", "node 2's disk is full"),
        (
            (STALE,),
            disk(),
            "cut-off",
            "the metadata of broker 2 stands still, although it sends heartbeats",
            "node 2's metadata stands still",
        ),
    ],
)
def test_one_cause_is_one_finding(
    faults: tuple[FaultReport, ...], own: HealthReport | None, code: str, text: str, sentence: str
) -> None:
    health = {1: HealthReport.parse(verdicts(*faults).format())} | ({2: own} if own else {})
    is_slow = SLOW in faults or SLOW_NODE in faults
    quorum = HEALTHY.quorum if is_slow else WITHOUT_VOTER
    (finding,) = without_node_2(health=health, quorum=quorum, directories=[])
    assert (finding.level, finding.code, finding.text) == (Level.PROBLEM, code, text)
    assert "1 partition has one in-sync replica less" in finding.meaning
    assert ("2 of 3 controllers" in finding.meaning) != is_slow

    evidence = Evidence(
        time_ms=0, unfenced=frozenset({1, 2}), has_quorum=True, faults=faults_in(health)
    )
    assert evidence.problem == f"{sentence}, so it hands over its partitions"
    assert evidence.ready_among([1, 2]) == {1, 2}
    assert evidence.describe(1) == "ready" != evidence.describe(2)


@pytest.mark.parametrize(
    "own",
    [
        disk(flush_ms=30, delays_writes=True),
        disk(flush_ms=500),
        disk(stalled_ms=3000, delays_writes=True),
        disk(stalled_ms=4000),
        HealthReport(faults=(SLOW,), metadata_offset=8),  # Newer metadata has ended this fault.
    ],
)
def test_a_disk_that_harms_nobody_is_not_reported(own: HealthReport) -> None:
    assert not examine(replace(HEALTHY, health={1: verdicts(), 2: own}))


def test_disks_that_are_equally_slow_are_one_warning() -> None:
    health = dict.fromkeys((1, 2, 3), disk(flush_ms=300, delays_writes=True))
    (finding,) = examine(replace(HEALTHY, health=health))
    assert finding.level == Level.WARNING
    assert finding.text.startswith("the disks of brokers 1, 2 and 3 need up to 300 ms for a flush")


def test_the_old_fault_of_a_stopped_broker_does_not_hide_that_it_is_down() -> None:
    down = brokers(1, 3) | brokers(2, down=(2,), silence="connection refused")
    found = without_node_2(brokers=down, health={1: verdicts(HUNG)})
    assert [finding.text for finding in found] == ["broker 2 (10.0.0.1:9092) is down"]
    assert "raftlog start" in commands(found)


@pytest.mark.parametrize(
    ("state", "quorum", "meaning"),
    [
        ({}, HEALTHY.quorum, "only the way from here is blocked"),
        ({"silence": "connection refused"}, HEALTHY.quorum, "only the way from here is blocked"),
        ({"is_listening": True}, WITHOUT_VOTER, "so its process runs"),
        ({"is_fenced": True, "is_listening": True}, WITHOUT_VOTER, "so its process runs"),
        ({"is_fenced": True}, WITHOUT_VOTER, "it can't be known whether it runs"),
    ],
)
def test_a_node_that_may_run_is_neither_started_nor_replaced(
    state: dict[str, Any], quorum: Quorum, meaning: str
) -> None:
    silent = brokers(2, **{"silence": "no answer in 2.0 s", **state})
    partitions = [partition("a-0", (1, 2, 3), isr=(1, 3)), partition("b-0", (2,), leader=-1)]
    found = examine(Facts(brokers=brokers(1, 3) | silent, quorum=quorum, partitions=partitions))
    assert any(meaning in finding.meaning for finding in found)
    assert not {"start", "replace", "remove-voter"} & set(commands(found).split())


def test_a_port_that_accepts_shows_a_process_that_stands_still() -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        broker = Broker(2, *frozen.getsockname())
        with closing(AnsweringBrokers(Session(f"127.0.0.1:{broker.port}", timeout_s=0.5))) as ours:
            assert ours.connect(broker, count=1).is_listening
            frozen.close()
            assert not ours.connect(broker, count=1).is_listening


def test_a_blocked_way_is_not_called_a_silent_node() -> None:
    absences = {2: Absence(SILENT, 2, 0, is_start_known=True)}
    evidence = Evidence(time_ms=5000, has_quorum=True, absences=absences, blocked=frozenset({2}))
    assert evidence.problem == (
        "only the way from here to node 2 is blocked: the active controller hears it"
    )
