"""The doctor calls no node down that runs, although clients find no broker there."""

from __future__ import annotations

import pytest

from raftlog.base.protocol.health_report import HealthReport, ListenerReport
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.checks.nodes import check_brokers
from raftlog.ops.doctor.facts import Broker
from tests.ops.doctor.test_doctor import brokers, changed, partition

REFUSING = Broker(3, "127.0.0.1", 3, is_fenced=True, silence="connection refused")
ONLY_ON_3 = [partition("orders-0", (3, 1, 2), leader=-1, isr=(3,))]


def reporting(*listeners, **state):
    report = ListenerReport(3, listeners, ("INTERNAL", "PLAINTEXT"), **state)
    return {node: HealthReport(other_listeners=(report,)) for node in (1, 2)}


CASES = {
    "broker 3 can't replicate with the others": {
        "brokers": brokers(1, 2),
        "health": reporting("NEW", is_fenced=True, is_mismatched=True),
    },
    "broker 3 runs, but lacks the listener PLAINTEXT": {
        "brokers": brokers(1, 2),
        "health": reporting("INTERNAL"),
    },
    "node 3 runs as a controller, but not as a broker": {
        "brokers": {**brokers(1, 2), 3: REFUSING},
        "voting": frozenset({3}),
    },
}


@pytest.mark.parametrize("text", CASES)
def test_the_cause_is_named_and_nothing_harmful_is_proposed(text):
    findings = examine(changed(partitions=ONLY_ON_3, **CASES[text]))
    assert any(each.text.startswith(text) for each in findings)
    said = " ".join(f"{each.text} {each.meaning} {each.fixes}" for each in findings)
    for harmful in ("is down", "not registered", "cluster replace", "--unclean"):
        assert harmful not in said


@pytest.mark.parametrize(("leader", "may_leave"), [(1, True), (-1, False)])
def test_a_controller_gives_up_its_replicas_only_if_others_have_the_records(leader, may_leave):
    partitions = [partition("orders-0", (3, 1), leader=leader, isr=(1 if may_leave else 3,))]
    case = CASES["node 3 runs as a controller, but not as a broker"]
    (finding,) = check_brokers(changed(partitions=partitions, **case))
    assert finding.fixes[0].command.startswith("raftlog start")
    assert len(finding.fixes) == (3 if may_leave else 1)


def test_a_stopped_broker_without_this_listener_is_down_but_registered():
    facts = changed(brokers=brokers(1, 2), health=reporting("INTERNAL", is_fenced=True))
    assert "broker 3 is down" in [each.text for each in examine(facts)]
