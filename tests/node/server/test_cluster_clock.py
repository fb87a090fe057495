"""The clock of a node over hours and days, and its file."""

from __future__ import annotations

import pytest

from raftlog.base.environment import Clock
from raftlog.base.protocol.clocks import UNKNOWN_MS
from raftlog.node.server.clock.cluster_clock import DOUBT_MS_MAX, DOUBT_MS_MIN, ClusterClock
from raftlog.node.server.clock.saved_time import SavedTime

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
MONTH_MS = 720 * HOUR_MS


class Machine(Clock):
    """`ahead_ms` is the error of its wall clock."""

    now_ms = 0
    ahead_ms = 0

    def monotonic_ms(self) -> int:
        return self.now_ms

    def right_ms(self) -> int:
        return 10**12 + self.now_ms

    def wall_ms(self) -> int:
        return self.right_ms() + self.ahead_ms


def started(
    machine: Machine, *, machine_count: int, saved: SavedTime | None = None
) -> ClusterClock:
    clock = ClusterClock(machine)
    clock.resume(saved or SavedTime(trusted_ms=machine.right_ms(), next_ms=machine.right_ms()))
    clock.expect(machine_count)
    clock.accept_short_stop()
    return clock


def early_ms_after(minutes: int, clock: ClusterClock, machine: Machine) -> int:
    """Let time pass, and return how much too early the clock deletes then."""
    for _ in range(minutes):
        machine.now_ms += MINUTE_MS
        clock.trusted_wall_ms()
    return clock.trusted_wall_ms() - machine.right_ms()


def test_a_short_stop_of_a_single_machine_delays_nothing():
    machine = Machine()
    machine.ahead_ms = 50 * MINUTE_MS
    assert started(machine, machine_count=1).trusted_wall_ms() == machine.wall_ms()
    assert started(machine, machine_count=3).trusted_wall_ms() == machine.right_ms()


@pytest.mark.parametrize("run_minutes", [1, 20, 60], ids="run_minutes={}".format)
def test_a_long_stop_is_trusted_after_an_hour_of_running(run_minutes: int):
    machine = Machine()
    saved = None
    machine.ahead_ms = MONTH_MS
    early_ms = {}
    for minute in range(run_minutes, 121, run_minutes):
        clock = started(machine, machine_count=1, saved=saved)
        early_ms[minute] = early_ms_after(run_minutes, clock, machine)
        saved = SavedTime.parse(clock.saved().format())
    assert (early_ms[60], early_ms[120]) == (0, MONTH_MS)


def test_two_machines_that_agree_do_not_end_the_delay():
    machine = Machine()
    machine.ahead_ms = MONTH_MS
    clock = started(machine, machine_count=2)
    clock.follow(earliest_ms=machine.wall_ms(), latest_ms=machine.wall_ms(), voter_count=2)
    assert early_ms_after(60, clock, machine) == 0
    assert early_ms_after(60, clock, machine) == MONTH_MS


def test_a_node_that_hears_no_other_machine_waits_for_days():
    machine = Machine()
    machine.ahead_ms = MONTH_MS
    clock = started(machine, machine_count=3)
    clock.follow(earliest_ms=machine.wall_ms(), latest_ms=machine.wall_ms(), voter_count=1)
    assert early_ms_after(24 * 60, clock, machine) == 0
    assert early_ms_after(24 * 60, clock, machine) == MONTH_MS


@pytest.mark.parametrize("ahead_ms", [MONTH_MS, -MONTH_MS], ids=["ahead", "behind"])
def test_deletion_keeps_a_confirmed_time_through_any_jump_and_silence(ahead_ms: int):
    machine = Machine()
    jumps = []
    clock = started(machine, machine_count=3)
    clock.on_jump = lambda: jumps.append(machine.now_ms)
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3)
    machine.ahead_ms = ahead_ms
    assert clock.wall_ms() == machine.right_ms()
    clock.follow(earliest_ms=machine.wall_ms(), latest_ms=machine.wall_ms(), voter_count=1)
    assert early_ms_after(72 * 60, clock, machine) == 0
    assert (clock.wall_ms(), clock.machine_ms(), jumps) == (
        max(machine.right_ms(), machine.wall_ms()),  # A clock that is ahead may have slept.
        machine.wall_ms(),
        [0],
    )


def test_a_jump_of_all_clocks_is_delayed_for_deletion_only():
    machine = Machine()
    clock = started(machine, machine_count=3)
    for machine.ahead_ms in (0, MONTH_MS):
        clock.follow(earliest_ms=machine.wall_ms(), latest_ms=machine.wall_ms(), voter_count=3)
    assert clock.wall_ms() == machine.wall_ms()
    assert early_ms_after(60, clock, machine) == 0
    assert early_ms_after(60, clock, machine) == MONTH_MS


def test_each_flipped_bit_and_each_cut_of_the_file_is_noticed():
    content = SavedTime(trusted_ms=10**12, next_ms=10**12).format()
    for place, byte in enumerate(content):
        flipped = [
            content[:place] + bytes([byte ^ 1 << bit]) + content[place + 1 :] for bit in range(8)
        ]
        for damaged in (content[:place], *flipped):
            with pytest.raises(ValueError, match="checksum"):
                SavedTime.parse(damaged)


def test_a_later_version_of_the_file_is_not_read():
    with pytest.raises(ValueError, match="version 2"):
        SavedTime.parse(SavedTime(version=2, trusted_ms=0, next_ms=0).format())


def test_a_confirmed_time_that_another_machine_disputes_deletes_nothing_early():
    machine = Machine()
    machine.ahead_ms = MONTH_MS
    clock = started(machine, machine_count=2)
    clock.follow(earliest_ms=machine.wall_ms(), latest_ms=machine.wall_ms(), voter_count=2)
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.wall_ms(), voter_count=2)
    assert early_ms_after(180, clock, machine) == 0


def test_a_jump_of_the_monotonic_clock_ends_the_confirmation():
    """Otherwise the wrong time would win the tie against a node that has just started."""
    machine = Machine()
    clock = started(machine, machine_count=3)
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3)
    machine.now_ms += MONTH_MS
    assert clock.confirmed_ms() == UNKNOWN_MS


def test_each_night_delays_only_the_data_from_before_it():
    machine = Machine()
    saved = None
    for _ in range(3):
        machine.ahead_ms += 12 * HOUR_MS
        clock = started(machine, machine_count=1, saved=saved)
        early_ms_after(10, clock, machine)
        saved = SavedTime.parse(clock.saved().format())
    delays_ms = [
        machine.wall_ms() - clock.trusted_wall_ms(age * MINUTE_MS) for age in (5, 15, 25, 35)
    ]
    assert delays_ms == [0, 12 * HOUR_MS, 24 * HOUR_MS, 36 * HOUR_MS]


def test_without_the_majority_even_a_short_retention_ignores_a_jump():
    machine = Machine()
    machine.ahead_ms = MONTH_MS
    clock = started(machine, machine_count=3)
    early_ms_after(10, clock, machine)
    assert clock.trusted_wall_ms(MINUTE_MS) == machine.right_ms()


@pytest.mark.parametrize(("has_votes", "doubt_ms"), [(True, DOUBT_MS_MIN), (False, DOUBT_MS_MAX)])
def test_a_wrong_clock_is_in_doubt_only_once(has_votes: bool, doubt_ms: int):
    machine = Machine()
    clock = started(machine, machine_count=3)
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3)
    machine.ahead_ms = MONTH_MS
    for machine.now_ms in range(0, MINUTE_MS, 1000):
        if has_votes:
            clock.follow(
                earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3
            )
        assert clock.is_in_doubt() == (machine.now_ms < doubt_ms)
        may_have_slept = not has_votes and not clock.is_in_doubt()
        assert clock.wall_ms() == (machine.wall_ms() if may_have_slept else machine.right_ms())


def test_a_wrong_clock_without_a_quorum_deletes_nothing_early_and_is_outvoted_later():
    machine = Machine()
    clock = started(machine, machine_count=3)
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3)
    machine.ahead_ms = MONTH_MS
    for machine.now_ms in range(0, MONTH_MS // 10, MINUTE_MS):
        assert clock.trusted_wall_ms(0) == machine.right_ms()
    assert not clock.is_confirmed
    clock.follow(earliest_ms=machine.right_ms(), latest_ms=machine.right_ms(), voter_count=3)
    assert clock.is_confirmed
    assert not clock.is_in_doubt()
    assert clock.wall_ms() == machine.right_ms()
