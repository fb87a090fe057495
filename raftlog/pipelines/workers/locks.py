"""Tracks the locks that a worker holds, and what it has to tell the brokers about them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped
from raftlog.base.ids import NO_LEADER_EPOCH
from raftlog.base.protocol.letter_headers import NO_FAILURE, Failure
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.records.batch_fetcher.broker_threads import Address
from raftlog.clients.records.share_groups.acquired import (
    ACCEPTED,
    REJECTED,
    RENEWED,
    Acknowledgement,
)
from raftlog.clients.records.share_groups.share_membership import SharePlace
from raftlog.clients.records.share_groups.share_sessions import Acknowledgements
from raftlog.clients.records.text.record_types import Consumed

from . import logger

LOST_MAX: Final = 2000  # The most jobs to remember after their locks were lost.
RESEND_PAUSE_S: Final = 0.5
# The leader could not store an acknowledgement, and the worker still has the lock.
UNSTORED_CODES: Final = frozenset(
    {
        Code.COORDINATOR_LOAD_IN_PROGRESS,
        Code.COORDINATOR_NOT_AVAILABLE,
        Code.NOT_COORDINATOR,
        Code.REQUEST_TIMED_OUT,
    }
)


@dataclass(slots=True, eq=False)
class Job:
    """An acquired offset. `kind` is what to tell the broker: RENEWED until the job has ended."""

    record: Consumed | None  # None for a gap, and in a batch that can't be read.
    attempt: int
    kind: int = RENEWED
    delayed_until_s: float = 0.0  # The job has ended, but its lock is renewed until then.
    deadline_s: float = math.inf  # When its call reaches the time limit.
    failure: Failure = NO_FAILURE
    took_s: float = field(default=math.inf, init=False)  # The duration of its last success.

    def advance(self) -> bool:
        """After a success, move to the next record if there is one. A queue's job has only one."""
        return False

    def __str__(self) -> str:
        record = self.record
        return "" if record is None else f"{record.topic}-{record.partition}@{record.offset}"


@dataclass(slots=True, eq=False)
class Lock:
    """One delivery of a job. A job gets another lock if it is delivered again while it runs."""

    job: Job
    address: Address
    renewed_s: float  # When it was taken or renewed. Infinite if it must never be renewed.
    log_epoch: int = NO_LEADER_EPOCH  # Only a broker that grants claims tells it.
    deliveries: int = 1  # The broker's count. The job's `attempt` also counts earlier copies.
    sent: int | None = None  # The acknowledgement in the open request.
    resend_s: float = 0.0
    # One lost lock fails all acknowledgements of its partition, so a doubtful one is sent alone.
    is_doubtful: bool = False
    # True if the leader may not know the lock. Nothing is acknowledged until a claim is granted.
    needs_claim: bool = False
    claimed_s: float = -math.inf  # When its last claim was answered.

    @property
    def is_claimable(self) -> bool:
        return self.log_epoch != NO_LEADER_EPOCH


class Locks:
    """The jobs of a worker, from their delivery until their acknowledgement is confirmed."""

    def __init__(self) -> None:
        self.held: dict[tuple[SharePlace, int], Lock] = {}
        self._lost: dict[tuple[SharePlace, int], Job] = {}

    def add(self, place: SharePlace, offset: int, lock: Lock) -> bool:
        """Note a delivery. Return False if this worker is running the job, or has finished it.

        That happens after a failover, if the worker could not reclaim the lock.
        """
        key = place, offset
        former = self.held[key].job if key in self.held else self._lost.pop(key, None)
        self.held[key] = lock
        if former is None or former.kind not in (RENEWED, ACCEPTED, REJECTED):
            return True
        if former.record != lock.job.record:  # The log was truncated, and the offset used again.
            return True
        former.attempt = lock.job.attempt
        lock.job = former
        return False

    def take_due(self, address: Address, *, now_s: float, renewal_s: float) -> Acknowledgements:
        """Return what to tell a broker now. Pass its answer to `answered`."""
        # Hashing a topic id is slow, and bulk fetches bring thousands of locks. So use no dict.
        locks = [
            (place, offset, lock)
            for (place, offset), lock in self.held.items()
            if lock.address == address and not lock.needs_claim
        ]
        # When one lock is due, those that are half due are renewed too, to save requests.
        if any(now_s - lock.renewed_s >= renewal_s for _, _, lock in locks):
            renewal_s /= 2
        ready = []
        for place, offset, lock in locks:
            kind = lock.job.kind if now_s >= lock.job.delayed_until_s else RENEWED
            is_early = kind == RENEWED and now_s - lock.renewed_s < renewal_s
            if not is_early and now_s >= lock.resend_s:
                ready.append((place, (offset, kind, lock)))
        return {place: _take_ranges(each) for place, each in grouped(ready).items()}

    def answered(
        self, address: Address, errors: Mapping[SharePlace, Refused | None], *, now_s: float
    ) -> None:
        """Apply a broker's answer to the acknowledgements of `take_due`."""
        lost: dict[Refused, list[tuple[SharePlace, int]]] = {}
        for key, lock in list(self.held.items()):
            if lock.address != address or lock.sent is None:
                continue
            is_renewal = lock.sent == RENEWED
            lock.sent = None
            error = errors.get(key[0])
            if error is None and is_renewal:
                lock.renewed_s = now_s
                lock.is_doubtful = False
            elif error is None:
                del self.held[key]
            elif error.code in UNSTORED_CODES:
                lock.resend_s = now_s + RESEND_PAUSE_S
            elif error.code == Code.INVALID_RECORD_STATE and not lock.is_doubtful:
                lock.is_doubtful = True
                lock.needs_claim = lock.is_claimable
            elif error.code == Code.INVALID_RECORD_STATE and is_renewal:
                # The group may only forbid renewals, so the job's end is still reported.
                lock.renewed_s = math.inf
                logger.warning("a job may run twice, as its lock can't be renewed: %s", error)
            elif error.code != Code.INVALID_RECORD_STATE and lock.is_claimable:
                lock.needs_claim = True
            else:
                lost.setdefault(error, []).append(key)
        for error, keys in lost.items():
            self.lose(keys, error)

    def session_ended(self, address: Address, error: ClientError) -> None:
        locks = {key: lock for key, lock in self.held.items() if lock.address == address}
        for lock in locks.values():
            lock.sent = None
            lock.needs_claim = True
        self.lose([key for key, lock in locks.items() if not lock.is_claimable], error)

    def lose(self, keys: list[tuple[SharePlace, int]], error: ClientError | str) -> None:
        if not keys:
            return
        logger.warning("%s may run again, after a lost lock: %s", counted(len(keys), "job"), error)
        for key in keys:
            self._lost[key] = self.held.pop(key).job
            if len(self._lost) > LOST_MAX:
                del self._lost[next(iter(self._lost))]


def _take_ranges(ready: list[tuple[int, int, Lock]]) -> list[Acknowledgement]:
    """Mark one partition's locks as sent, given their offsets and kinds. Join their neighbours."""
    ready.sort(key=itemgetter(0))
    doubtful = [(offset, kind, lock) for offset, kind, lock in ready if lock.is_doubtful]
    starts: list[tuple[int, int, Failure]] = []
    ends: list[int] = []
    for offset, kind, lock in doubtful[:1] or ready:
        lock.sent = kind
        if ends and ends[-1] == offset and starts[-1][1:] == (kind, lock.job.failure):
            ends[-1] += 1
        else:
            starts.append((offset, kind, lock.job.failure))
            ends.append(offset + 1)
    return [
        Acknowledgement(first, end, kind, failure)
        for (first, kind, failure), end in zip(starts, ends, strict=True)
    ]
