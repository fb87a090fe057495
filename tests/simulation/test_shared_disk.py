"""Replicas on one disk: only the leader flushes, and a power cut loses nothing."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.ids import NO_NODE
from raftlog.testing.simulation.shrink import checkers_of
from tests.seeds import seeds
from tests.simulation.cluster import shared_disk_runs as runs
from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.shared_disk_runs import Scene, run_scene
from tests.simulation.one_log.journal_sweep import flip

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


@pytest.mark.parametrize(
    ("configs", "copies"),
    [({}, 1), ({"flush.messages": "1"}, 3), ({"unclean.leader.election.enable": "true"}, 3)],
    ids=["default", "explicit", "unclean"],
)
def test_a_partition_with_one_flushed_copy_waits_for_it(
    configs: dict[str, str], copies: int
) -> None:
    async def steps(scene: Scene) -> None:
        assert scene.flushed_copies() == copies
        await runs.the_leader_is_late(scene)
        assert (scene.state.leader == NO_NODE) == (copies == 1)

    assert not run_scene(steps, 1, configs).problems


@pytest.mark.parametrize(("disk", "copies"), [("box", 1), ("other", 3), (None, 3)])
def test_all_flush_while_a_replica_is_away_or_on_another_disk(
    disk: str | None, copies: int
) -> None:
    async def steps(scene: Scene) -> None:
        await scene.cluster.stop(3)
        await scene.write()
        assert scene.flushed_copies() == 2
        await scene.cut_power(without=3)
        assert scene.state.leader != NO_NODE

        scene.cluster.own_settings[3] = {"log_flush_shared_disk": disk}
        scene.cluster.start(3)
        await scene.cluster.wait_until_whole()
        await asyncio.sleep(1)
        await scene.write()
        assert scene.flushed_copies() == copies

    assert not run_scene(steps, 1).problems


@pytest.mark.parametrize(
    "steps", [runs.the_leader_was_just_killed, runs.the_leader_was_just_removed]
)
@pytest.mark.parametrize("seed", seeds(1, 21, short=1, long=1))
def test_a_cut_at_a_bad_moment(steps: runs.Steps, seed: int) -> None:
    assert not run_scene(steps, seed).problems


@pytest.mark.parametrize("position", [100, 15], ids=["record", "epoch"])
def test_a_bad_bit_in_an_old_batch_of_the_flushed_copy_loses_nothing(position: int) -> None:
    async def steps(scene: Scene) -> None:
        cluster = scene.cluster
        for node in cluster.nodes.values():
            node.logs.get(runs.NAME).segments.active.sync()  # As the kernel does in time.
        await scene.write()
        leader = scene.state.leader
        path = cluster.nodes[leader].logs.get(runs.NAME).segments.active.path()
        await cluster.cut_power()
        flip(cluster.disks[leader], path, position)
        await scene.start_first(leader)

    problems = run_scene(steps, 1).problems
    assert problems
    assert [each for each in problems if "damaged" not in str(each)] == []


class Judged(BaseException):
    """Ends a scene whose records can't be read back."""


def test_no_follower_is_elected_if_the_flushed_copy_has_lost_its_journal() -> None:
    async def steps(scene: Scene) -> None:
        await scene.write()
        leader = scene.state.leader
        directory = scene.cluster.nodes[leader].logs.directory_of(runs.NAME)
        await scene.cluster.cut_power()
        scene.cluster.disks[leader].remove_tree(f"{directory.path}/raftlog-journal")
        await scene.start_first(leader)
        assert scene.state.leader == NO_NODE
        assert leader not in scene.state.last_known_elr
        raise Judged

    with pytest.raises(Judged):
        run_scene(steps, 1)


def test_a_second_cut_just_after_the_leader_has_deleted_all_records() -> None:
    async def steps(scene: Scene) -> None:
        cluster = scene.cluster
        await cluster.cut_power()
        await scene.start_first(1)
        await scene.write()
        leader = scene.state.leader
        logs = cluster.nodes[leader].logs
        end_offset = logs.get(runs.NAME).log_end_offset
        logs.get(runs.NAME).advance_log_start(end_offset)
        await logs.checkpoint_log_starts()
        await cluster.cut_power()
        await scene.start_first(leader)
        assert scene.state.leader == leader
        assert cluster.nodes[leader].logs.get(runs.NAME).log_end_offset == end_offset
        raise Judged

    with pytest.raises(Judged):
        run_scene(steps, 1)


@pytest.mark.long
def test_random_cuts_with_all_clients() -> None:
    outcome = runs.simulate(1, faults_until_s=6)
    assert not outcome.problems
    assert outcome.verdict.sends_acknowledged > 20


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "unflushed-log-claims-durability",
        "no-flushed-copy",
        pytest.param("flushed-copy-removed", marks=pytest.mark.soak),
        pytest.param("flush-confirmed-early", marks=pytest.mark.soak),
    ],
)
def test_a_planted_bug_loses_records(name: str) -> None:
    bug = MUTANTS[name]
    with bug.planted():
        found = (checker for seed in range(1, 6) for checker in checkers_of(bug.own_run(seed)))
        assert any("lost" in checker for checker in found)
