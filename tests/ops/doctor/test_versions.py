"""What `raftlog doctor` says about the versions of the nodes."""

from __future__ import annotations

from dataclasses import replace

from raftlog.base.protocol.health_report import HealthReport
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.checks.versions import all_run, version_notes
from raftlog.ops.doctor.facts import RAFTLOG_ONLY, Broker, Facts, Quorum, Setting, Voter

OF_RAFTLOG = {RAFTLOG_ONLY: Setting("")}
NEW = "raftlog 0.2.0 (commit aaaaaaaaaa)"
NEWER = "raftlog 0.2.0 (commit bbbbbbbbbb)"
UNIFORM = Facts(
    brokers={node: Broker(node, "west", 9090 + node) for node in (1, 2)},
    broker_settings={1: OF_RAFTLOG, 2: OF_RAFTLOG},
    health={1: HealthReport(release=NEW), 2: HealthReport(release=NEW)},
)
MIXED = Facts(
    broker_settings={1: OF_RAFTLOG, 2: OF_RAFTLOG, 5: {}},
    health={
        1: HealthReport(release=NEW),
        2: HealthReport(release=NEWER),
        5: HealthReport(),
    },
)


def test_one_version_takes_one_line() -> None:
    assert list(version_notes(UNIFORM)) == [f"brokers 1, 2 run {NEW}"]


def test_commits_and_kafka_are_told_apart() -> None:
    assert list(version_notes(MIXED)) == [
        "the brokers run different versions:",
        f"broker 1 runs {NEW}",
        f"broker 2 runs {NEWER}",
        "broker 5 runs Apache Kafka",
    ]


def test_a_rolling_upgrade_does_not_change_the_exit_status() -> None:
    assert examine(MIXED) == []


def test_a_dedicated_controller_is_not_taken_for_upgraded() -> None:
    facts = replace(UNIFORM, quorum=Quorum(1, (Voter(1), Voter(9))))
    assert "the version of controller 9" in list(version_notes(facts))[-1]


def test_nothing_is_guessed_if_the_brokers_could_not_be_asked() -> None:
    assert list(version_notes(replace(UNIFORM, health=None))) == []


def test_a_cluster_without_raftlog_has_no_note() -> None:
    assert list(version_notes(Facts(is_raftlog=False, broker_settings={1: {}}, health={}))) == []


def test_a_broker_that_stops_meanwhile_is_not_taken_for_an_earlier_release() -> None:
    facts = replace(UNIFORM, health={1: HealthReport(release=NEW)})
    assert list(version_notes(facts)) == [f"broker 1 runs {NEW}"]


def test_only_the_own_version_on_all_brokers_is_routine() -> None:
    assert all_run(UNIFORM, NEW)
    assert not all_run(MIXED, NEW)
    assert not all_run(UNIFORM, "raftlog 9.0.0")
