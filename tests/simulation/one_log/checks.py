"""Starts one case, and checks what readers get before and after the repair."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftlog.base.errors import RaftlogError, RecordsDamaged
from raftlog.node.storage.reads.consumer_reads import read_records
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import logged
from tests.simulation.one_log import histories
from tests.simulation.one_log.damages import Damage, Leftovers
from tests.simulation.one_log.ledger import Violation, batches_in
from tests.simulation.one_log.replica import NAME, Replica, Stopped

READER: Final = "a reader"
UNCHECKED_READER: Final = "a read_uncommitted reader"
CLEANER: Final = "the cleaner"
SCRUB: Final = "the scrub"

READ_BYTES: Final = 500  # Two batches.
CASE_S_MAX: Final = 120


@dataclass(frozen=True, kw_only=True)
class Case:
    moment: str  # When and how the process has ended.
    stopped: Stopped
    damage: Damage | Leftovers | None = None
    # The state that the damage has struck, if that was before the last process.
    struck: Stopped | None = None
    is_running: bool = False  # The damage strikes after the start.
    first: str = READER  # What uses the log first.

    def __str__(self) -> str:
        return f"{self.moment}; {self.damage or 'no damage'}; {self.first} comes first"

    @property
    def has_all_records(self) -> bool:
        return self.damage is None or not self.damage.strikes_records


def violation_in(case: Case) -> Violation | None:
    try:
        virtual_time.run(_check(case))
    except Violation as violation:
        return violation
    except (RaftlogError, TimeoutError) as error:
        return Violation("node failed", repr(error))
    except Exception as error:
        error.add_note(str(case))
        raise
    return None


async def _check(case: Case) -> None:
    errors: list[str] = []
    replica = Replica(case.stopped)
    with logged.watching(errors.append):
        async with asyncio.timeout(CASE_S_MAX):
            await _start(replica, case)
            await _check_before_repair(replica, case)
            await repair(replica)
            await _require_whole(replica, "not repaired")
            if case.damage is None:
                _require_quiet(replica, errors)
            else:
                await _check_repair_lasts(replica)
    if failures := [error for error in errors if "begins again" in error]:
        raise Violation("node failed", failures[0])


async def _start(replica: Replica, case: Case) -> None:
    if case.is_running:
        await replica.start()
    if case.damage is not None and case.struck is None:
        case.damage.do(replica.disk)
    if not case.is_running:
        await replica.start()


async def _check_before_repair(replica: Replica, case: Case) -> None:
    # An untrusted log does not lead, so it may fetch its end again.
    is_trusted = NAME not in replica.logs.log_trust.untrusted
    end_offset = replica.log.log_end_offset
    if end_offset < replica.ledger.flushed_offset and (is_trusted or case.has_all_records):
        raise Violation("flushed records lost", f"the log ends at {end_offset}")
    is_being_emptied = end_offset < replica.ledger.deleted_offset
    if case.damage is None and not is_trusted and not is_being_emptied:
        raise Violation("false alarm", "the log is untrusted")

    if case.first == CLEANER:
        with suppress(RecordsDamaged):  # Records that wait for their truncation are not committed.
            await replica.catch_up()
            await histories.compact(replica)
    if case.first != SCRUB:
        stops = await _read(replica, is_checked=case.first != UNCHECKED_READER)
        if stops and not isinstance(case.damage, Damage):
            raise Violation("reader stopped", stops[0])


async def repair(replica: Replica) -> None:
    try:
        await replica.catch_up()
    except RecordsDamaged:
        await replica.scrub()
        await replica.catch_up()
    await replica.scrub()


async def _check_repair_lasts(replica: Replica) -> None:
    await replica.flush()
    await replica.kill()
    replica.disk.crash(random.Random(0))
    await replica.start()
    await _require_whole(replica, "repair undone")


def _require_quiet(replica: Replica, errors: list[str]) -> None:
    [disk] = replica.repairs.report().disks
    if alarms := [*disk.repairs, *errors]:
        raise Violation("false alarm", alarms[0])


async def _require_whole(replica: Replica, check: str) -> None:
    if replica.logs.offline:
        raise Violation("node failed", replica.logs.offline[0].failure)
    if stops := await _read(replica, is_checked=True):
        obstacles = {found.obstacle for found in replica.repairs.open_damage()}
        raise Violation(check, f"{stops[0]} {obstacles}")
    if replica.log.log_end_offset != replica.ledger.end_offset:
        raise Violation(check, f"the log ends at {replica.log.log_end_offset}")


async def _read(replica: Replica, *, is_checked: bool) -> list[str]:
    """Read the log as a consumer, and return the errors. After one, seek to the next batch."""
    log = replica.log
    ledger = replica.ledger
    offset = log.local_start_offset
    ledger.check_read(range(offset), [])
    stops = []
    while offset < log.log_end_offset:
        try:
            content = await read_records(
                log,
                offset,
                size_bytes_max=READ_BYTES,
                end_offset=log.log_end_offset,
                minimum_one_batch=True,
                is_checked=is_checked,
            )
            batches = batches_in(bytes(content))
            stop = f"there is no whole batch at offset {offset}"
        except RecordsDamaged as error:
            batches = []
            stop = str(error)
        if batches and batches[-1].end_offset > offset:
            ledger.check_read(range(offset, batches[-1].end_offset), batches)
            offset = batches[-1].end_offset
        else:
            stops.append(stop)
            later = (each.start_offset for each in ledger.peer if each.start_offset > offset)
            offset = min(later, default=log.log_end_offset)
    return stops
