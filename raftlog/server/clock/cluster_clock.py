"""The clock that all parts of a node read. It has two times, which err in opposite directions.

- `wall_ms` is for the timestamps that the node writes. If machines disagree, it is the later time.
- `trusted_wall_ms` is for deleting by age. If machines disagree, it is the earlier time.

Both are kept as *leads*: a lead is a wall time minus the monotonic time. So the cluster's time
continues while the node hears nothing from the others, whatever happens to its own wall clock.

Two rules protect data, one after the other:

1. A machine whose clock differs from the majority uses the majority's time instead.
2. `JumpDelay` lets `trusted_wall_ms` follow a jump ahead only after one to two hours. That covers
   clusters without a majority. The time between two runs of a node counts as such a jump, until a
   majority confirms the time, or `accept_short_stop` finds the stop short.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from raftlog.environment import TRUSTED_AFTER_MS, Clock, JumpDelay, Timer
from raftlog.protocol.clocks import TOLERANCE_MS, UNKNOWN_MS
from raftlog.server.clock.saved_time import SavedTime

MACHINES_TO_OUTVOTE: Final = 3  # With fewer, no majority can tell which clock is wrong.
LONG_STOP_MS: Final = TRUSTED_AFTER_MS  # `accept_short_stop` accepts a stop up to this long.
# The period of `JumpDelay` while three or more machines exist, and no other one has voted since the
# start. It is finite because the others may never vote: they may run an earlier release, or Kafka.
UNHEARD_TRUSTED_AFTER_MS: Final = 24 * TRUSTED_AFTER_MS
# `wall_ms` reuses its correction for this long, which saves a read of the monotonic clock.
CHECKED_FOR_MS: Final = 100
# A running node reads its clock every few seconds. After a longer gap, the machine has slept, or
# its monotonic clock has jumped.
READING_GAP_MS_MAX: Final = 300_000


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
        self._checked_ms: int | None = None  # The machine's time at the last `_correct`.
        self._advanced_ms = machine.monotonic_ms()  # The time of the last `_advance_delay`.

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
        lead_ms = machine_ms - self.monotonic_ms()
        error_ms = 0 if self._agreement is None else lead_ms - self._agreement.latest_lead_ms
        self.is_corrected = abs(error_ms) > TOLERANCE_MS
        self._correction_ms = -error_ms if self.is_corrected else 0
        self._checked_ms = machine_ms
        if abs(lead_ms - self._machine_lead_ms) > TOLERANCE_MS // 2:
            self._machine_lead_ms = lead_ms
            self.on_jump()

    # --- deletion by age ---

    def trusted_wall_ms(self) -> int:
        now_ms = self.monotonic_ms()
        return now_ms + self._advance_delay(now_ms).trusted_lead_ms

    @property
    def delay_ms(self) -> int:
        """How far `trusted_wall_ms` is held back by `JumpDelay`."""
        now_ms = self.monotonic_ms()
        return self._expiry_lead_ms(now_ms) - self._advance_delay(now_ms).trusted_lead_ms

    def _advance_delay(self, now_ms: int) -> JumpDelay:
        """Update the jump delay with the current time, and return it."""
        lead_ms = self._expiry_lead_ms(now_ms)
        lacks_votes = self._agreement is None and self._machine_count >= MACHINES_TO_OUTVOTE
        period_ms = UNHEARD_TRUSTED_AFTER_MS if lacks_votes else TRUSTED_AFTER_MS
        delay = self._delay or JumpDelay(now_ms, lead_ms, lead_ms)
        gap_ms = now_ms - self._advanced_ms
        self._advanced_ms = now_ms
        if self._delay is not None and gap_ms > READING_GAP_MS_MAX:
            # The node did not run in that time, so it counts as a jump of the clock.
            delay = JumpDelay(
                since_ms=delay.since_ms + gap_ms,
                lowest_ms=delay.lowest_ms - gap_ms,
                former_ms=delay.former_ms - gap_ms,
            )
            if self._agreement is not None:
                # The agreed time has jumped, too, so it must not break a tie.
                self._agreement = self._agreement._replace(is_confirmed=False)
        self._delay = delay.followed(now_ms=now_ms, lead_ms=lead_ms, period_ms=period_ms)
        return self._delay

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
        self._delay = JumpDelay(
            since_ms=now_ms - saved.waited_ms,
            lowest_ms=saved.next_ms - now_ms,
            former_ms=saved.trusted_ms - now_ms,
        )

    def saved(self) -> SavedTime:
        """Return what the next start needs for `resume`."""
        now_ms = self.monotonic_ms()
        delay = self._advance_delay(now_ms)
        return SavedTime(
            trusted_ms=now_ms + delay.trusted_lead_ms,
            next_ms=now_ms + delay.lowest_ms,
            waited_ms=now_ms - delay.since_ms,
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
            self._delay = None
            # The next delay begins from the present time.
            self._advance_delay(self.monotonic_ms())

    # --- the other machines ---

    @property
    def is_confirmed(self) -> bool:
        """True if a majority of the machines has agreed on the time since this node started."""
        return self._agreement is not None and self._agreement.is_confirmed

    def confirmed_ms(self) -> int:
        """Return the current time as a majority has confirmed it, or UNKNOWN_MS."""
        self._advance_delay(self.monotonic_ms())  # This detects a jump of the monotonic clock.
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
