"""A chaos run fails if a fault does not happen, or if the cluster does not do what is expected."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.ops.chaos import faults, moves, proofs, run
from raftlog.ops.chaos.cluster import ChaosCluster
from raftlog.ops.chaos.expectations import EXPECTATIONS, LOSS, Observed, unmet
from raftlog.ops.chaos.fleet import Fleet
from raftlog.ops.chaos.links import Network
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.outcome import Outcome
from raftlog.ops.chaos.program import actions
from raftlog.ops.chaos.program.tap import Tap
from raftlog.ops.chaos.program.traffic import Traffic
from raftlog.ops.chaos.scenario import ACTIONS, REPAIRS
from raftlog.ops.chaos.timeline import Timeline
from raftlog.ops.chaos.watch import NodeReplicas, PartitionView, TopicView
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover


def view(*, leader: int = 1, epoch: int = 0, behind: int = 0, **changes: Any) -> TopicView:
    healthy = TopicView(
        quorum_epoch=1,
        brokers=frozenset({1, 2, 3}),
        partitions=(PartitionView(leader, epoch, (1, 2, 3), 3),),
        nodes=tuple(NodeReplicas(node, 1, int(node == behind)) for node in (1, 2, 3)),
    )
    return replace(healthy, **changes)


def met(*later: TopicView, struck: int = 1, **more: Any) -> set[str]:
    views = [view(), *later]
    seen = Observed({struck}, views, views[-1], **more)
    names = set(EXPECTATIONS) - {LOSS, *unmet(list(EXPECTATIONS), seen)}
    assert ("no-isr-shrink" in names) != ("isr-shrink" in names)
    return names - {"no-isr-shrink"}


def test_each_expectation_is_met_only_by_its_own_evidence() -> None:
    assert met() == {"no-failover"}
    assert met(view(brokers=frozenset({2, 3})), view()) == {"fencing", "no-failover"}
    assert met(view(behind=1)) == {"isr-shrink", "no-failover"}
    assert met(view(quorum_epoch=2)) == {"election"}
    assert met(view(leader=-1), view(leader=2, epoch=1)) == {"new-leader"}
    assert met(view(leader=-1), view(leader=1, epoch=1)) == set()
    assert met(write_pause_s=2) == {"write-pause", "no-failover"}
    unclean = ClusterEvent(1, 1, Kind.LEADER, cause=Why.UNCLEAN)
    assert "unclean-election" in met(events=[unclean])
    assert "unclean-election" not in met(events=[replace(unclean, cause=Why.FENCED)])


def test_the_failure_of_another_node_is_no_evidence() -> None:
    failed = view(leader=2, epoch=1, behind=1, brokers=frozenset({2, 3}))
    assert met(failed) == {"fencing", "new-leader", "isr-shrink"}
    assert met(failed, struck=3) == set()


def test_evidence_counts_whenever_it_appears(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proofs, "PROOF_TIMEOUT_S", 0)
    happened = {"early"}
    required = proofs.Proofs(lambda _: None)
    for name in ("early", "never"):
        required.require(lambda name=name: name in happened, otherwise=name, lane="lane")  # type: ignore[misc]
    assert required.take_problems() == []
    happened.clear()
    required.settle_all()
    assert required.take_problems() == ["a fault did not happen: never"]


class Disabled(NamedTuple):
    """A kind of fault: the function that makes it, a step, a scenario, and the missing evidence."""

    owner: Any
    function: str
    step: str
    scenario: str
    says: str
    result: Any = None


DISABLED = {
    "kill": Disabled(ChaosCluster, "kill", "nodes = 1", "kill-leader", "a process still runs"),
    "stop": Disabled(ChaosCluster, "stop", "nodes = 2", "rolling-restart", "a process still runs"),
    "pause": Disabled(ChaosCluster, "pause", "nodes = 3", "pause-leader", "its process still runs"),
    "starve": Disabled(
        ChaosCluster, "starve", "nodes = 3\ndelay_ms = 9", "starved-node", "its process always runs"
    ),
    "cut": Disabled(Network, "cut", "nodes = 1", "partition-majority", "held back no controller"),
    "slow": Disabled(Network, "slow", "delay_ms = 9", "latency", "it met no"),
    "fill_disk": Disabled(ChaosCluster, "fill_disk", "nodes = 1", "disk-full", "no failed write"),
    "vanish": Disabled(Network, "cut", "nodes = 2", "vanished-machine", "held back no client"),
    "slow_disk": Disabled(
        ChaosCluster, "delay_flushes", "nodes = 1\ndelay_ms = 9", "slow-disk", "a flush, but no"
    ),
    "hang_disk": Disabled(
        ChaosCluster, "delay_flushes", "nodes = 2", "hung-disk", "completes no flush, but no"
    ),
    "take_space": Disabled(ChaosCluster, "take_space", "nodes = 3", "no-space", "or measurement"),
    "damage": Disabled(ChaosCluster, "damage", "nodes = 1", "damaged-tail", "is damaged", []),
    "corrupt": Disabled(faults, "corrupt", "nodes = 1", "disk-errors", "is corrupted", []),
    "cut_power": Disabled(ChaosCluster, "tear_writes", "", "three-servers", "has a torn write"),
    "replace": Disabled(ChaosCluster, "renew", "nodes = 1", "three-servers", "old logs are still"),
    "fail_disk": Disabled(
        ChaosCluster, "lose_second_disk", "nodes = 1", "three-servers", "it is still there"
    ),
    "reassign": Disabled(moves, "alter_reassignments", "", "reassignment", "began to move", {}),
    "cancel_moves": Disabled(moves.Moves, "cancel", "", "reassignment", "left to cancel", 0),
    "remove_voter": Disabled(faults.Faults, "_command", "nodes = 1", "voters", "still a voter", ""),
    "kill_clients": Disabled(Fleet, "replace_all", "", "kill-clients", "client still runs"),
    "fill_with_records": Disabled(
        ChaosCluster, "shrink_disk", "", "all-disks-full", "a node still takes records"
    ),
}
# The evidence that is missing if the program sends no request, and gets no signal.
OF_PROGRAM = {
    "hold_writes": "has sent no write to hold back",
    "hold_commits": "has sent no commit to hold back",
    "drop_answer": "whose answer could be dropped",
    "refuse_writes": "has refused no write",
    "kill_program": "was killed",
    "pause_program": "its process still runs",
    "start_program": "has not joined the group",
}
# These are made of the faults above, or undo one.
COMPOSED = {"rolling_restart", "upgrade", "downgrade", "renew", "grow", "shrink"}
UNDOING = {*REPAIRS, "scrub", "add_voter"}
HARMLESS = {"create_topic", "write_state"}
ALL = "all-in-one-run"


def test_each_action_has_a_case_that_disables_it() -> None:
    assert set(ACTIONS) == {*DISABLED, *OF_PROGRAM, *COMPOSED, *UNDOING, *HARMLESS}


def returning(result: Any) -> Callable[..., Any]:
    return lambda *_, **__: result


@pytest.mark.parametrize("action", OF_PROGRAM)
def test_a_fault_that_misses_the_program_is_a_problem(
    action: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proofs, "PROOF_TIMEOUT_S", 0)
    monkeypatch.setattr(actions, "set_group_paused", returning(None))
    monkeypatch.setattr(actions, "connect", Mock())
    timeline = Timeline()
    traffic = Traffic("orders", timeline.now_s, "invoices")
    traffic.acks |= {"all"}
    traffic.groups |= {"billing"}
    traffic.commit_times_s.append(0)
    traffic._new_member_count = 1
    with subprocess.Popen([sys.executable, "-c", "open(0).read()"], stdin=subprocess.PIPE) as idle:
        instances = Mock(running=[SimpleNamespace(process=idle)])
        trial = Mock(tap=Tap(traffic, timeline.now_s), instances=instances, is_finished=False)
        faulty = actions.ProgramFaults(trial, timeline, Mock(), log=Mock(), sleep=Mock())
        getattr(faulty, f"do_{action}")()
        (problem,) = faulty.proofs.take_problems()
    assert problem.startswith("a fault did not happen")
    assert OF_PROGRAM[action] in problem


def all_in_one_file(directory: Path) -> str:
    """Write a scenario with each kind of fault. It also expects what can't happen without them."""
    path = directory / "all.toml"
    steps = "".join(f'[[steps]]\ndo = "{do}"\n{each.step}\n' for do, each in DISABLED.items())
    path.write_text(
        'title = "t"\nwrites_resume_within_s = 600\nexpect = ["loss", "unclean-election"]\n'
        f'[settings]\n"replica.high.watermark.checkpoint.interval.ms" = 500\n{steps}',
        encoding="utf-8",
    )
    return str(path)


@pytest.mark.parametrize(("early_acks", "may_lose"), [("false", False), ("true", True)])
def test_a_run_asks_the_cluster_whether_acks_1_may_be_lost(early_acks: str, may_lose: bool) -> None:
    with Cluster(1, settings={"early.acks.enable": early_acks}) as cluster:
        assert run.may_lose_acks_1(cluster.bootstrap_servers) == may_lose


def run_once(scenario: str, directory: Path) -> Outcome:
    nodes = 5 if scenario == "reassignment" else 3
    options = make_options(scenario, seconds=0, seed=1, nodes=nodes, rate_per_s=40, keep=directory)
    return run.ChaosRun(options).run()


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [ALL, *(pytest.param(kind, marks=pytest.mark.soak) for kind in DISABLED)]
)
def test_a_run_fails_if_a_fault_is_disabled(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disabled = list(DISABLED.values()) if kind == ALL else [DISABLED[kind]]
    for each in disabled:
        monkeypatch.setattr(each.owner, each.function, returning(each.result))
    monkeypatch.setattr(proofs, "PROOF_TIMEOUT_S", 0)
    monkeypatch.setattr(run, "EXPECTED_WITHIN_S", 0)
    monkeypatch.setattr(run, "REPAIR_AFTER_S", 0)
    monkeypatch.setattr(faults, "REPLACED_AFTER_S", 0)
    monkeypatch.setattr(moves.Moves, "wait_until_done", returning(None))
    if kind == ALL:
        monkeypatch.setattr(faults.FullDiskWork, "prepare", returning(None))

    scenario = all_in_one_file(tmp_path) if kind == ALL else DISABLED[kind].scenario
    outcome = run_once(scenario, tmp_path / "run")

    assert not outcome.passed
    unproven = [each for each in outcome.problems if each.startswith("a fault did not happen")]
    assert [each.says for each in disabled if each.says not in str(unproven)] == [], (
        outcome.problems
    )
    if kind == ALL:
        assert "killed node 1, but a process still runs" in str(unproven)
        assert "stopped node 2, but a process still runs" in str(unproven)
        assert "expected loss, but no record with acks=all was lost" in outcome.problems
        assert "all: expected unclean-election, but no leader" in str(outcome.problems)
