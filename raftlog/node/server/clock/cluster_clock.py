"""The clock that all parts of a node read. It has two times, which err in opposite directions.

- `wall_ms` is for the timestamps that the node writes. If machines disagree, it is the later time.
- `trusted_wall_ms` is for deleting by age. If machines disagree, it is the earlier time.

Both are kept as *leads*: a lead is a wall time minus the monotonic time. So the cluster's time
continues while the node hears nothing from the others, whatever happens to its own wall clock.

Two rules protect data, one after the other:

1. A machine whose clock differs from the majority uses the majority's time instead. A clock that
   has just moved ahead may also be right, because the machine has slept. So it is *in doubt* until
   the machines have voted again, and requests that write timestamps wait. If no vote comes, the
   two times disagree: this clock is the later one, and the majority's last time the earlier one.
2. `trusted_wall_ms` ignores a jump ahead for an hour, for the data from before it. That covers
   clusters without a majority. The time between two runs of a node counts as such a jump, until a
   majority confirms the time, or `accept_short_stop` finds the stop short.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from raftlog.base.environment import (
    ANY_AGE_MS,
    TRUSTED_AFTER_MS,
    Clock,
    LeadHistory,
    PastLead,
    Timer,
)
from raftlog.base.protocol.clocks import TOLERANCE_MS, UNKNOWN_MS
from raftlog.node.core.clock_votes import VOTE_INTERVAL_MS
from raftlog.node.server.clock.saved_time import SavedTime

MACHINES_TO_OUTVOTE: Final = 3  # With fewer, no majority can tell which clock is wrong.
LONG_STOP_MS: Final = TRUSTED_AFTER_MS  # `accept_short_stop` accepts a stop up to this long.
# How long a jump is ignored while three or more machines exist, and no other one votes. It is
# finite because the others may never vote: they may run an earlier release, or Kafka.
UNHEARD_TRUSTED_AFTER_MS: Final = 24 * TRUSTED_AFTER_MS
# `wall_ms` reuses its correction for this long, which saves a read of the monotonic clock.
CHECKED_FOR_MS: Final = 100
# A running node reads its clock every few seconds. After a longer gap, the machine has slept, or
# its monotonic clock has jumped.
READING_GAP_MS_MAX: Final = 300_000
# A majority against a clock in doubt counts after this long. Until then, its votes may be from
# before a sleep that idle nodes have not noticed yet.
DOUBT_MS_MIN: Final = 3_000
ALL_VOTED_AFTER_MS: Final = VOTE_INTERVAL_MS + 2_000  # Each running node votes within this time.
DOUBT_MS_MAX: Final = 20_000  # Requests wait for a vote at most this long.


class Agreement(NamedTuple):
    """The result of a vote of several machines.

    The leads are the lower and the upper median of the votes, which are equal for an odd number.
    `is_confirmed` is True if a majority has voted, and these two differ by at most TOLERANCE_MS.
    """

    earliest_lead_ms: int
    latest_lead_ms: int
    is_confirmed: bool


class ClusterClock(Clock):
    """The time of the majority of the machines. Without other machines, it is that of this one."""

    def __init__(self, machine: Clock) -> None:
        self._machine = machine
        # Requests read these often. Binding the machine's methods directly saves a call.
        self.monotonic_ms = machine.monotonic_ms  # type: ignore[method-assign]
        self.expiry_ms = machine.expiry_ms  # type: ignore[method-assign]
        self.machine_ms = machine.wall_ms  # type: ignore[method-assign]
        self.on_jump: Callable[[], None] = lambda: None  # Called when the machine's clock was set.
        self._agreement: Agreement | None = None
        self._machine_count = 1
        self._is_start_settled = False  # True once the time since the last run is trusted.
        self._machine_lead_ms = machine.wall_ms() - machine.monotonic_ms()
        self._correction_ms = 0  # What `wall_ms` adds to the machine's clock.
        self._error_ms = 0  # How far the machine's clock is ahead of the cluster's time.
        self._doubted_ms: int | None = None  # The monotonic time at which a doubt began.
        self._checked_ms: int | None = None  # The machine's time at the last `_correct`.
        self._advanced_ms = machine.monotonic_ms()  # The time of the last `_follow_leads`.

    def monotonic_ms(self) -> int:
        return self._machine.monotonic_ms()

    def call_later(self, delay_ms: float, callback: Callable[[], object]) -> Timer:
        return self._machine.call_later(delay_ms, callback)

    async def sleep_ms(self, delay_ms: float) -> None:
        await self._machine.sleep_ms(delay_ms)

    # --- timestamps ---

    def wall_ms(self) -> int:
        machine_ms = self.machine_ms()
        if self._checked_ms is None or not 0 <= machine_ms - self._checked_ms < CHECKED_FOR_MS:
            self._correct(machine_ms)
        return machine_ms + self._correction_ms

    def _correct(self, machine_ms: int) -> None:
        """Compute the correction of the machine's clock, and detect whether that clock was set.

        A clock within TOLERANCE_MS of the cluster's time gets no correction.
        """
        now_ms = self.monotonic_ms()
        lead_ms = machine_ms - now_ms
        error_ms = 0 if self._agreement is None else lead_ms - self._agreement.latest_lead_ms
        self._checked_ms = machine_ms
        if error_ms <= TOLERANCE_MS:
            self._doubted_ms = None
        elif error_ms - self._error_ms > TOLERANCE_MS:
            self._doubted_ms = now_ms
        self._error_ms = error_ms
        self.is_corrected = abs(error_ms) > TOLERANCE_MS and not self._is_vote_overdue()
        self._correction_ms = -error_ms if self.is_corrected else 0
        if abs(lead_ms - self._machine_lead_ms) > TOLERANCE_MS // 2:
            self._machine_lead_ms = lead_ms
            self.on_jump()

    def is_in_doubt(self) -> bool:
        """True while only a vote can tell whether this machine has slept, or its clock is wrong."""
        self.wall_ms()  # Reading the clock detects a jump.
        return self._doubted_ms is not None and self.is_corrected

    def _is_vote_overdue(self) -> bool:
        return self._has_doubted_for(DOUBT_MS_MAX)

    def _has_doubted_for(self, duration_ms: int) -> bool:
        since_ms = self._doubted_ms
        return since_ms is not None and self.monotonic_ms() - since_ms >= duration_ms

    # --- deletion by age ---

    def trusted_wall_ms(self, age_ms: int = ANY_AGE_MS) -> int:
        now_ms = self.monotonic_ms()
        leads = self._follow_leads(now_ms)
        if self.lacks_majority:
            # If this clock is wrong, even the newest records from the other machines look old.
            age_ms = ANY_AGE_MS
        return now_ms + leads.lowest_ms(since_ms=now_ms - age_ms)

    @property
    def delay_ms(self) -> int:
        """The sum of the jumps that `trusted_wall_ms` ignores for the oldest data."""
        leads = self._follow_leads(self.monotonic_ms())
        return leads.lead_ms - leads.lowest_ms(since_ms=-ANY_AGE_MS)

    def _follow_leads(self, now_ms: int) -> LeadHistory:
        """Update the history of the leads with the current time, and return it."""
        lead_ms = self._expiry_lead_ms(now_ms)
        lacks_votes = self._agreement is None and self._machine_count >= MACHINES_TO_OUTVOTE
        period_ms = UNHEARD_TRUSTED_AFTER_MS if lacks_votes else TRUSTED_AFTER_MS
        gap_ms = now_ms - self._advanced_ms
        self._advanced_ms = now_ms
        if self._leads is not None and gap_ms > READING_GAP_MS_MAX:
            # The node did not run in that time, so it counts as a jump of the clock.
            self._leads.skip(gap_ms)
            self.on_jump()
            if self._agreement is not None:
                # The agreed time has jumped, too, so it must not break a tie.
                self._agreement = self._agreement._replace(is_confirmed=False)
        self._leads = self._leads or LeadHistory(lead_ms)
        self._leads.follow(now_ms=now_ms, lead_ms=lead_ms, period_ms=period_ms)
        return self._leads

    def _expiry_lead_ms(self, now_ms: int) -> int:
        """Return the lead that deletion by age follows: the earlier one, if machines disagree."""
        lead_ms = self.wall_ms() - now_ms
        if self._agreement is None:
            return lead_ms
        return min(lead_ms, self._agreement.earliest_lead_ms)

    def resume(self, saved: SavedTime) -> None:
        """Continue with the time of the last run.

        The time since then counts as a jump of the clock.
        """
        now_ms = self._advanced_ms = self.monotonic_ms()
        jumps = ((saved.trusted_ms, saved.waited_ms), *saved.later_jumps)
        past = [
            PastLead(time_ms - now_ms, now_ms - waited_ms)
            for time_ms, waited_ms in jumps
            if time_ms < saved.next_ms
        ]
        self._leads = LeadHistory(saved.next_ms - now_ms, past)

    def saved(self) -> SavedTime:
        """Return what the next start needs for `resume`."""
        now_ms = self.monotonic_ms()
        leads = self._follow_leads(now_ms)
        next_ms = now_ms + leads.lead_ms
        jumps = [(now_ms + each.lead_ms, now_ms - each.until_ms) for each in leads.past]
        trusted_ms, waited_ms = jumps[0] if jumps else (next_ms, 0)
        return SavedTime(
            trusted_ms=trusted_ms,
            next_ms=next_ms,
            waited_ms=waited_ms,
            later_jumps=tuple(jumps[1:]),
        )

    def accept_short_stop(self) -> None:
        """Trust the time since the last run if it is short, and there are only 1 or 2 machines."""
        if self._machine_count < MACHINES_TO_OUTVOTE and self.delay_ms <= LONG_STOP_MS:
            self._settle_start()

    def _settle_start(self) -> None:
        """Trust the time that has passed since the last run.

        This works once in each run, so a later jump is still delayed.
        """
        if not self._is_start_settled:
            self._is_start_settled = True
            self._leads = None
            # The next delay begins from the present time.
            self._follow_leads(self.monotonic_ms())

    # --- the other machines ---

    @property
    def is_confirmed(self) -> bool:
        """True if a majority of the machines has agreed on the time that this node uses."""
        agreement = self._agreement
        return agreement is not None and agreement.is_confirmed and not self._is_vote_overdue()

    @property
    def lacks_majority(self) -> bool:
        """True if the machines are enough to outvote a clock, but have not confirmed the time."""
        return self._machine_count >= MACHINES_TO_OUTVOTE and not self.is_confirmed

    def confirmed_ms(self) -> int:
        """Return the current time as a majority has confirmed it, or UNKNOWN_MS."""
        self._follow_leads(self.monotonic_ms())  # This detects a jump of the monotonic clock.
        if self._agreement is None or not self._agreement.is_confirmed:
            return UNKNOWN_MS
        return self.monotonic_ms() + self._agreement.latest_lead_ms

    def expect(self, machine_count: int) -> None:
        """Set the number of the cluster's machines, including those that are down or never vote."""
        self._machine_count = machine_count

    def follow(self, *, earliest_ms: int, latest_ms: int, voter_count: int) -> None:
        """Adopt the result of a vote of `voter_count` machines, including this one."""
        machine_count = max(self._machine_count, voter_count)
        has_majority = 2 * voter_count > machine_count
        is_confirmed = has_majority and latest_ms - earliest_ms <= TOLERANCE_MS
        if self.is_in_doubt():
            if not is_confirmed:
                if not self._has_doubted_for(ALL_VOTED_AFTER_MS):
                    return
                self._agreement = None  # No majority is left that could contradict this clock.
            if self._has_doubted_for(DOUBT_MS_MIN):
                self._doubted_ms = None
        elif is_confirmed:
            self._doubted_ms = None
        now_ms = self.monotonic_ms()
        if voter_count == 1:
            # Only this node has voted, so it keeps the earlier agreement. But in a cluster of one
            # or two machines it may stay alone permanently, so there it returns to its own clock.
            if machine_count < MACHINES_TO_OUTVOTE:
                self._agreement = None
        elif is_confirmed or not self.is_confirmed:
            # An unconfirmed result never replaces a confirmed one.
            self._agreement = Agreement(earliest_ms - now_ms, latest_ms - now_ms, is_confirmed)
        elif self._agreement is not None:
            # But it delays deletion, because this node's monotonic clock may be the wrong one.
            earliest_lead_ms = min(earliest_ms - now_ms, self._agreement.latest_lead_ms)
            self._agreement = self._agreement._replace(earliest_lead_ms=earliest_lead_ms)
        self._correct(self.machine_ms())
        if is_confirmed and machine_count >= MACHINES_TO_OUTVOTE:
            self._settle_start()
