"""Short simulations of a cluster whose files are damaged.

`scripts/simulate --damage` runs long ones.
"""

from __future__ import annotations

import random
from collections import Counter
from unittest.mock import Mock

import pytest

from raftlog.base.errors import StorageError
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.node.storage.storage_helpers import NAME, T0, batch, new_log
from tests.simulation.cluster.archive import run as archive_run
from tests.simulation.cluster.damage.harms import BLOCK_BYTES, FLIP, UNREADABLE, Harm, of_file
from tests.simulation.cluster.damage.scenes import SCENES, Scene
from tests.simulation.cluster.damage.watch import COPIED, DamageWatch
from tests.simulation.cluster.damage.wounds import Wounds
from tests.simulation.cluster.likely_seeds import is_caught
from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.simulate import simulate

pytestmark = pytest.mark.usefixtures("quiet")

FAULTS_UNTIL_S = 12.0
PLANTED = [
    name
    for name, planted in sorted(MUTANTS.items())
    if planted.own_run in [scene.of_seed for scene in SCENES]
]
SLOWLY_CAUGHT = ("follower-takes-unverified-gaps",)  # Its run takes minutes.


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_damage_is_healed_among_other_faults(seed: int) -> None:
    outcome = simulate(seed, faults_until_s=FAULTS_UNTIL_S, damage=True)
    assert not outcome.problems, (
        f"scripts/simulate --damage --no-operator --seed {seed} --seeds 1 --faults-until "
        f"{FAULTS_UNTIL_S:g}"
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", [1])
def test_damage_of_tiered_topics_is_healed(seed: int) -> None:
    outcome = archive_run.simulate(seed, faults_until_s=FAULTS_UNTIL_S, damage=True)
    assert not outcome.problems, (
        f"scripts/simulate --damage --tiered --no-operator --seed {seed} --seeds 1 --faults-until "
        f"{FAULTS_UNTIL_S:g}"
    )


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.soak)])
@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.__name__)
def test_a_scripted_run_ends_with_intact_replicas(scene: type[Scene], seed: int) -> None:
    assert not scene.of_seed(seed).problems


def test_the_checks_know_that_a_truncation_leaves_earlier_damage() -> None:
    disk = MemoryFiles()
    disk.replace("/node-1/file", bytes(100))
    wounds = Wounds(Mock(disks={1: disk}), Counter())
    wounds.harm(1, None, "/node-1/file", Harm(FLIP, range(40, 41)))
    for size_bytes, is_in_place in ((60, True), (40, False)):
        disk.open("/node-1/file").truncate(size_bytes)
        assert wounds.is_in_place(wounds.all[0]) == is_in_place


@pytest.mark.parametrize("cut_bytes", [0, 10], ids=["0 bytes cut", "10 bytes cut"])
def test_a_bad_block_does_not_take_records_that_are_appended_later(cut_bytes: int) -> None:
    """Nothing has secured another copy of them."""
    disk = MemoryFiles()
    disk.replace("/node-1/file", bytes(72))
    of_file(72, random.Random(1), kind=UNREADABLE).do(disk, "/node-1/file")
    file = disk.open("/node-1/file")
    if cut_bytes:
        file.truncate(72 - cut_bytes)
    with pytest.raises(StorageError):
        file.read_at(0, BLOCK_BYTES)
    file.write_at(file.size(), (b"later",))
    assert file.read_at(0, BLOCK_BYTES).endswith(b"later")


@pytest.mark.parametrize("is_sent_twice", [False, True], ids=["flipped offset", "sent twice"])
def test_the_checks_tell_a_flipped_offset_from_a_batch_that_was_sent_twice(
    is_sent_twice: bool,
) -> None:
    disk = MemoryFiles()
    leader = new_log(disk, "/node-1/flights-3")
    follower = new_log(disk, "/node-2/flights-3")
    cluster = Mock(disks={1: disk}, failures=[])
    cluster.loop.time.return_value = 0.0
    wounds = Wounds(cluster, Counter())

    with DamageWatch(cluster, wounds).watching():
        leader.append_as_leader(batch(), leader_epoch=0, now_ms=T0)
        wounds.harm(
            1, NAME, leader.segments.active.path(), Harm(FLIP, range(7, 8), field="base offset")
        )
        if is_sent_twice:
            leader.append_as_leader(batch(), leader_epoch=0, now_ms=T0)
        [flipped] = wounds.forgeries
        follower.append_as_follower(flipped)

    assert [failure.partition(":")[0] for failure in cluster.failures] == (
        [] if is_sent_twice else [COPIED]
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.soak] if name in SLOWLY_CAUGHT else [])
        for name in PLANTED
    ],
)
@pytest.mark.soak_except(
    name=[
        "aborted-checksum-ignored",
        "bad-block-stops-the-start",
        "chain-ignores-the-stored-start",
        "checkpoint-checksum-ignored",
        "cleaner-skips-the-check",
        "compacted-log-repaired-by-range",
        "coordinators-skip-the-check",
        "damage-not-saved",
        "epoch-starts-not-confirmed",
        "false-epoch-trusted",
    ]
)
def test_a_planted_bug_of_the_repair_is_caught(name: str) -> None:
    assert is_caught(name, seeds_max=2), f"not detected: {MUTANTS[name].breaks}"
