"""A short simulation of the quorum.

`scripts/simulate` runs a long one. A failure names the seed that repeats it.
"""

from __future__ import annotations

import pytest
from changing_voters import (
    run_changing_voters,
    run_growing_and_shrinking,
    run_isolated_leader,
    run_removed_leader,
)
from damaged_voters import run_damaged_snapshot, run_damaged_voters
from histories import run_history, run_replaced_leader, run_slow_link
from mutants import hunt

from raftlog.node.quorum.disk.snapshots import SnapshotStore

RUNS = 5  # Per test.
FIRST_SEEDS = [0, *(pytest.param(first, marks=pytest.mark.soak) for first in range(RUNS, 20, RUNS))]


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_histories(first: int) -> None:
    acknowledged = sum(
        len(run_history(seed).checker.acknowledged) for seed in range(first, first + RUNS)
    )
    assert acknowledged > 20 * RUNS, "too few records were acknowledged to test anything"


@pytest.mark.parametrize("first", [1000, pytest.param(1010, marks=pytest.mark.soak)])
def test_histories_of_five_voters(first: int) -> None:
    for seed in range(first, first + RUNS):
        run_history(seed, voters=5)


def test_the_same_seed_gives_the_same_history() -> None:
    first = run_history(7)
    second = run_history(7)
    assert (first.steps, first.now_s, first.checker.acknowledged) == (
        second.steps,
        second.now_s,
        second.checker.acknowledged,
    )


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_a_voter_behind_a_slow_link_gets_its_snapshot_and_disturbs_nobody(first: int) -> None:
    for seed in range(first, first + RUNS // 5):
        run_slow_link(seed)


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_a_leader_that_is_replaced_while_it_sends_a_snapshot(first: int) -> None:
    for seed in range(first, first + RUNS // 5):
        run_replaced_leader(seed)


def test_a_voter_writes_the_snapshot_that_it_is_receiving(monkeypatch) -> None:
    begun = {False: set(), True: set()}
    begin = SnapshotStore.begin

    def noted(store, snapshot, *, is_received=False):
        begun[is_received].add((store, snapshot.id))
        return begin(store, snapshot, is_received=is_received)

    monkeypatch.setattr(SnapshotStore, "begin", noted)
    run_growing_and_shrinking(60560)
    assert begun[False] & begun[True], "this seed no longer reaches the case"


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_voters_change_under_faults(first: int) -> None:
    changed = sum(run_changing_voters(seed).changed for seed in range(first, first + RUNS))
    assert changed > RUNS, "too few changes to test anything"


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_files_are_damaged_under_faults(first: int) -> None:
    damages = sum(run_damaged_voters(seed).damages for seed in range(first, first + RUNS))
    assert damages > RUNS, "too little damage to test anything"


def test_a_leader_replaces_a_damaged_snapshot_instead_of_sending_it() -> None:
    for seed in range(3):
        run_damaged_snapshot(seed)


def test_from_one_voter_to_five_and_back() -> None:
    for seed in range(2):
        assert run_growing_and_shrinking(seed).changed == 8


def test_leaders_that_are_removed_or_cut_off_do_not_go_on() -> None:
    for seed in range(4):
        run_removed_leader(seed)
        run_isolated_leader(seed)


# Only bugs that are found within a few seeds. tests/node/quorum tests the other guards directly.
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("sync_first", marks=pytest.mark.soak),
        pytest.param("snapshot_commit_clamped", marks=pytest.mark.soak),
        pytest.param("snapshot_durable_first", marks=pytest.mark.soak),
        pytest.param("reconciled_first", marks=[pytest.mark.long, pytest.mark.soak]),
        pytest.param("append_sanitized", marks=pytest.mark.soak),
        pytest.param("commands_checked", marks=pytest.mark.soak),
        pytest.param("return_confirmed", marks=[pytest.mark.long, pytest.mark.soak]),
        pytest.param("pre_vote", marks=pytest.mark.soak),
        pytest.param("bulk_paced", marks=pytest.mark.soak),
        pytest.param("transfers_kept", marks=[pytest.mark.long, pytest.mark.soak]),
        pytest.param("loss_noted_in_memory_first", marks=pytest.mark.soak),
        "damage_taken_for_a_torn_write",
        "mark_not_lowered",
        "damaged_voter_votes",
        "epochs_unchecked",
        "checksums_ignored",
        "older_vote_trusted",
        "snapshot_sent_unchecked",
        "scrub_repairs_no_segment",
        "majorities_apart",
        "removed_leader_stays",
        "removed_leader_counts",
        "new_voter_counts_early",
    ],
)
def test_planted_bugs_are_caught(name: str) -> None:
    seeds_max = 60
    assert hunt(name, seeds_max), (
        f"{seeds_max} seeds passed with {name}: the simulation does not detect it"
    )
