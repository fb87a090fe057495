"""The steps of a round, on a virtual clock and with a cluster that only follows a script."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftlog.ops.chaos import run, timeline
from raftlog.ops.chaos.faults import Faults
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.watch import PartitionView, TopicView
from tests.in_process import run_here

HEALTHY = TopicView(
    controller=1,
    quorum_epoch=1,
    brokers=frozenset({1, 2, 3}),
    partitions=tuple(PartitionView(leader, 0, (1, 2, 3), 3) for leader in (1, 2, 3)),
)
FAILED_OVER = replace(HEALTHY, controller=2, quorum_epoch=2, brokers=frozenset({2, 3}))


class Scripted(run.ChaosRun):
    """A run whose cluster fails over once a node has been down for `reaction_s`."""

    def __init__(self, directory: Path, text: str, *, reaction_s: float, seconds: float) -> None:
        path = directory / "s.toml"
        path.write_text(f'title = "t"\nwrites_resume_within_s = 0.05\n{text}', encoding="utf-8")
        super().__init__(make_options(str(path), seconds=seconds, keep=directory))
        self._reaction_s = reaction_s
        self._view = HEALTHY
        self._down: set[int] = set()
        self._down_s = 0.0
        cluster = Mock(nodes=[1, 2, 3], down=self._down, paused=set(), disks={})
        cluster.kill = self._down.update
        cluster.start = self._down.difference_update
        cluster.bring_disks_back = list
        cluster.end_starvation = list
        watch: Any = Mock(newest=lambda: self._view)
        self.watch = watch
        self.fleet = Mock()
        self.reader = Mock(resumed_ns=lambda _, after_ns: after_ns)
        self.reader.longest_silence_ns.return_value = 0, 0
        self.faults = Faults(
            cluster,
            watch,
            self.timeline,
            rng=random.Random(1),
            log=self.log,
            sleep=self.sleep,
            fleet=Mock(),
            elect=Mock(),
            read_followers=dict,
            moves=Mock(),
            work=Mock(),
        )

    def sleep(self, seconds: float) -> None:
        Clock.now_s += seconds
        self._down_s += seconds if self._down else 0
        if self._down_s >= self._reaction_s:
            self._view = FAILED_OVER
        self.timeline.sample(self._view)

    @property
    def lines(self) -> list[str]:
        return [event.text for event in self.timeline.events]


class Clock:
    now_s = 0.0


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    clock = SimpleNamespace(
        monotonic=lambda: Clock.now_s,
        monotonic_ns=lambda: int(Clock.now_s * 10**9),
        time=lambda: Clock.now_s,
    )
    monkeypatch.setattr(Clock, "now_s", 0.0)
    monkeypatch.setattr(run, "time", clock)
    monkeypatch.setattr(timeline, "time", clock)

    def play(text: str, *, reaction_s: float = 1, seconds: float = 0) -> Scripted:
        chaos = Scripted(tmp_path, text, reaction_s=reaction_s, seconds=seconds)
        chaos._rounds()
        return chaos

    return play


def test_the_last_step_is_watched_while_its_fault_lasts(play: Any) -> None:
    chaos = play('steps = [{ do = "kill", nodes = "controller", expect = "no-failover" }]')
    (problem,) = chaos.problems
    assert "expected no-failover" in problem


def test_a_fault_lasts_without_expectations_too(play: Any) -> None:
    chaos = play('steps = [{ do = "kill", nodes = 1 }]')
    (band,) = chaos.timeline.bands
    assert band.end_s - band.start_s == run.REPAIR_AFTER_S
    assert chaos.problems == []
    assert "killed node 1" in chaos.lines
    assert chaos.lines[-1].endswith("(limit 0.05 s)")


def test_the_repair_waits_for_what_the_round_expects(play: Any) -> None:
    chaos = play('expect = "fencing"\nsteps = [{ do = "kill", nodes = 1 }]', reaction_s=20)
    assert chaos.problems == []
    assert "as expected: fencing" in chaos.lines


def test_without_a_majority_the_repair_waits_for_nothing(play: Any) -> None:
    text = 'expect = "election"\nmeasure = "cure"\nsteps = [{ do = "kill", nodes = "all" }]'
    timeline = play(text, reaction_s=20).timeline
    assert timeline.bands[0].end_s == timeline.resumptions[0].at_s == run.REPAIR_AFTER_S


def test_a_tie_of_leaders_is_broken_away_from_the_controller(play: Any) -> None:
    assert "killed node 2 (leader)" in play('steps = [{ do = "kill", nodes = "leader" }]').lines


def test_a_step_that_fails_again_ends_the_rounds(play: Any) -> None:
    chaos = play('steps = [{ do = "cut", nodes = 1, to = "controller", after_s = 1 }]', seconds=60)
    (problem,) = chaos.problems
    assert '"follower"' in problem
    assert len(chaos.timeline.resumptions) == 2


def test_killing_a_dead_node_is_no_fault(play: Any) -> None:
    chaos = play('steps = [{ do = "kill", nodes = 1 }, { do = "kill", nodes = 1 }]')
    assert len(chaos.timeline.faults) == 1
    assert chaos.problems == ["s: kill failed: an earlier step has already taken node 1 down"]


@pytest.mark.parametrize("option", ["--report", "--history"])
def test_an_output_is_checked_before_the_run(option: str, tmp_path: Path) -> None:
    for path, says in ((tmp_path / "no" / "file", "does not exist"), (tmp_path, "is a directory")):
        output, error = run_here("chaos", "run", "-s", "kill-leader", option, str(path), status=1)
        assert not output
        assert says in error
