"""Keeps a worker's locks when a broker restarts, or a partition gets another leader.

A new leader knows no locks, but it reserves the jobs that may be running for a few seconds. The
worker claims its own in that time. A claim of a lock that the leader knows changes nothing. So the
worker also repeats its claims regularly, which is how a busy worker notices a new leader.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped
from raftlog.clients.records.batch_fetcher.broker_threads import Address
from raftlog.clients.records.share_groups.share_membership import SharePlace
from raftlog.clients.records.share_groups.share_sessions import Answer, Claim, ShareSessions

from .locks import Lock, Locks

CHECK_S: Final = 1.0  # How often to claim. It must be well below the brokers' RESERVE_MS.
RETRY_S: Final = 0.1  # The pause after a failed claim, in which other requests have their turn.

type _Claimed = dict[tuple[SharePlace, int], Lock]


class Claims:
    """Sends the claims of one worker, and applies the answers to its locks."""

    def __init__(self, sessions: ShareSessions, locks: Locks) -> None:
        sessions.may_reclaim = True
        self._sessions = sessions
        self._locks = locks
        self._open: dict[Address, _Claimed] = {}

    def send(self, *, now_s: float) -> None:
        """Claim all locks at each idle broker where one is due."""
        if not any(_is_due(lock, now_s) for lock in self._locks.held.values()):
            return
        for address, locks in self._by_leader().items():
            is_due = any(_is_due(lock, now_s) for lock in locks.values())
            if is_due and address not in self._sessions.asking:
                self._open[address] = locks
                claims = grouped(
                    (place, Claim(offset, lock.deliveries, lock.log_epoch))
                    for (place, offset), lock in locks.items()
                )
                self._sessions.claim(address, claims)

    def _by_leader(self) -> dict[Address, _Claimed]:
        """Return where to claim each lock. Search for unknown leaders."""
        leaders = self._sessions.leaders
        found: dict[Address, _Claimed] = {}
        deleted = []
        for (place, offset), lock in self._locks.held.items():
            if lock.needs_claim:
                partition = self._sessions.key(place)
                if partition not in leaders.current:
                    if not partition.topic or partition.topic in leaders.missing:
                        deleted.append((place, offset))
                    leaders.refresh(is_searching=True, is_slow=False)
                    continue
                lock.address = leaders.current[partition].address
            if lock.is_claimable:
                found.setdefault(lock.address, {})[place, offset] = lock
        self._locks.lose(deleted, "the topic no longer exists")
        return found

    def take_answer(self, answer: Answer, *, now_s: float) -> bool:
        """Apply the answer to claims. Return False if it answers another request."""
        address = answer.request.address
        if address not in self._open:
            return False
        current = []
        for (place, offset), lock in self._open.pop(address).items():
            # Meanwhile, another leader may have delivered the job, or got a claim of it.
            if self._locks.held.get((place, offset)) is lock and lock.address == address:
                lock.claimed_s = now_s
                lock.needs_claim = True
                current.append((place, offset))
        if answer.failure is None:
            for place, offsets in grouped(current).items():
                self._take_item(place, offsets, answer.items.get(place))
        return True

    def _take_item(self, place: SharePlace, offsets: list[int], item: Any) -> None:
        """Apply the answer for one partition. Brokers of earlier releases give none."""
        if item is not None and item.error_code:
            is_loading = item.error_code == Code.COORDINATOR_NOT_AVAILABLE
            if not is_loading and (error := self._sessions.fetch_failed(place, item)):
                self._locks.lose([(place, offset) for offset in offsets], error)
            return
        granted = set() if item is None else {each.first_offset for each in item.acquired_records}
        for offset in granted.intersection(offsets):
            self._locks.held[place, offset].needs_claim = False
        refused = [(place, offset) for offset in offsets if offset not in granted]
        self._locks.lose(refused, "the partition's leader has not given it back")


def _is_due(lock: Lock, now_s: float) -> bool:
    if lock.needs_claim:
        return now_s - lock.claimed_s >= RETRY_S
    if 0 <= now_s - lock.renewed_s < CHECK_S:
        return False
    # A lock that can't be renewed has an infinite `renewed_s`.
    confirmed_s = lock.claimed_s if lock.renewed_s > now_s else max(lock.claimed_s, lock.renewed_s)
    return lock.is_claimable and now_s - confirmed_s >= CHECK_S
