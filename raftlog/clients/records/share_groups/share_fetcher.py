"""Acquires the records of a share group from the leaders, and acknowledges them (KIP-932).

The fetcher asks one broker at a time, and only when the caller wants more records. It never fetches
ahead, because each acquisition uses up one of a record's deliveries. Only a broker that has not
answered for SLOW_S lets another one be asked meanwhile.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.ids import TopicId
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.lookups import FETCH_WAIT_MS
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.connection.wire import error_of
from raftlog.clients.records.batch_fetcher.broker_threads import Address

from .acquired import Acquired
from .share_membership import SharePlace
from .share_sessions import Acknowledgements, Plan, ShareSessions

RECORDS_PER_FETCH: Final = 500  # As in Kafka's clients. A broker adds the rest of the last batch.
# Locks are no longer renewed if the caller has acknowledged nothing for this long.
HOLD_S_MAX: Final = 300.0


class Delivery(NamedTuple):
    """The records that one fetch has acquired."""

    address: Address
    parts: Mapping[SharePlace, Acquired]


class ShareFetcher:
    """A member of a share group. Call `close` at the end.

    A thread renews the locks of the delivery that the caller is handling.
    """

    def __init__(
        self,
        session: Session,
        group: str,
        topics: Sequence[str],
        *,
        on_outage: Callable[[], None],
        client_id: str | None = None,
    ) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection.

        The group shows the member with `client_id`, if there is one.
        """
        self._timeout_s = session.timeout_s
        self._sessions = ShareSessions(
            session, group, topics, on_outage=on_outage, client_id=client_id
        )
        self._plan: Plan = {}
        self.topic_ids: set[TopicId] = set()  # The topics that were ever assigned.
        self._fetched_s: dict[Address, float] = {}  # When each broker was last asked for records.
        self._empty_count = 0  # Fetches without records in a row.
        # The error of each broker whose last request has failed.
        self._failures: dict[Address, ClientError] = {}
        # How many of the next offsets have no record. A broker counts them as records.
        self._holes: dict[SharePlace, int] = {}
        # An error to raise after the caller has taken the records of the same response.
        self._refusal: Refused | None = None
        self._ready: deque[Delivery] = deque()

        # True if a slow caller should acknowledge its finished records before it takes more.
        self.is_acknowledgement_due = False
        self._held: Delivery | None = None
        self._progress_s = self._renewed_s = 0.0
        # Guards the sessions while a delivery is held. It is reentrant because the garbage
        # collector may close a reader in any thread.
        self._lock = threading.RLock()
        self._closing = threading.Event()
        threading.Thread(target=self._keep_locks, name="raftlog-renew", daemon=True).start()

    def close(self) -> None:
        """Leave the group. Records that were not acknowledged go to other members."""
        self._closing.set()
        with self._lock:
            self._held = None
            self._sessions.close()

    @property
    def was_assigned(self) -> bool:
        return bool(self._fetched_s)

    @property
    def trouble(self) -> str | None:
        """The reason why no records may arrive although there are some, or None."""
        sessions = self._sessions
        if sessions.member.failure is not None:
            return str(sessions.member.failure)
        if None in self._plan:
            return f"no leader of {sessions.key(min(self._plan[None]))} can be reached"
        if any(map(sessions.is_slow, sessions.asking)):
            return "a leader does not answer"
        for address, error in self._failures.items():
            if address in self._plan:
                return str(error)
        return None

    def next(self, wait_s: float, *, count_max: int | None) -> Delivery | None:
        """Return the next records, or None if none arrive in time. Raises ClientError."""
        deadline_s = monotonic_s() + wait_s
        while not self._ready and monotonic_s() < deadline_s:
            if self._refusal is not None:
                raise self._refusal
            self._send(count_max)
            self._receive(RETRY_PAUSE_S if self._plan else RETRY_PAUSE_S / 10)
        self._progress_s = self._renewed_s = monotonic_s()
        self._held = self._ready.popleft() if self._ready else None
        return self._held

    def acknowledge(self, delivery: Delivery, kind: int, *, is_last: bool) -> ClientError | None:
        """Acknowledge the handled records with the type `kind`. If `is_last`, release the others.

        Return the error if the broker has not confirmed that.
        """
        parts = delivery.parts.items()
        with self._lock:
            self.is_acknowledgement_due = False
            self._progress_s = monotonic_s()
            if is_last:
                self._held = None
                self._holes |= {place: size for place, part in parts if (size := part.hole_size())}
            items = {place: part.acknowledgements(kind, is_last=is_last) for place, part in parts}
            return self._tell(delivery.address, items)

    def _keep_locks(self) -> None:
        while not self._closing.wait(RETRY_PAUSE_S):
            # If the locks are lost, the caller learns that from its next acknowledgement.
            with self._lock, suppress(ClientError):
                held = self._held
                now_s = monotonic_s()
                is_due = now_s - self._renewed_s >= self._sessions.renewal_s
                if held is not None and is_due and now_s - self._progress_s < HOLD_S_MAX:
                    self._renewed_s = now_s
                    self.is_acknowledgement_due = True
                    self._sessions.member.keep_alive()
                    items = {place: part.renewals() for place, part in held.parts.items()}
                    self._tell(held.address, items)

    def _tell(self, address: Address, items: Acknowledgements) -> ClientError | None:
        items = {place: ranges for place, ranges in items.items() if ranges}
        if not items:
            return None
        if self._await(address):
            self._sessions.acknowledge(address, items)
            if self._await(address):
                return self._failures.pop(address, None)
        return Unreachable(f"no answer for {self._timeout_s:g} s")

    def _send(self, count_max: int | None) -> None:
        """Send a ShareFetch to the next broker, unless a recent request is still open."""
        sessions = self._sessions
        plan = self._plan = sessions.plan()
        self.topic_ids.update(topic_id for places in plan.values() for topic_id, _ in places)
        idle = [each for each in plan if each is not None and each not in sessions.asking]
        if not idle or not all(map(sessions.is_slow, sessions.asking)):
            return
        address = min(idle, key=lambda each: self._fetched_s.get(each, 0))
        self._fetched_s[address] = time.perf_counter()

        places = plan[address]
        with_hole = next((place for place in self._holes if place in places), None)
        if count_max is not None and with_hole is not None:
            # The broker counts the offsets of a hole as records, so raise the limit by their
            # number. Fetch only this partition: others would deliver more than the caller wants.
            places = frozenset({with_hole})
            count_max += self._holes.pop(with_hole)

        # Let a broker wait for records only after all others had none.
        may_wait = self._empty_count >= len(plan) - 1
        sessions.fetch(
            address,
            places,
            {},
            wait_ms=FETCH_WAIT_MS // max(2, len(plan)) if may_wait else 0,
            count=min(count_max or RECORDS_PER_FETCH, RECORDS_PER_FETCH),
            is_strict=count_max is not None,
        )

    def _await(self, address: Address) -> bool:
        """Wait for the open request to a broker. Return False if it is not answered in time."""
        deadline_s = monotonic_s() + self._timeout_s
        while address in self._sessions.asking and (left_s := deadline_s - monotonic_s()) > 0:
            self._receive(left_s)
        return address not in self._sessions.asking

    def _receive(self, wait_s: float) -> None:
        if (answer := self._sessions.receive(wait_s)) is None:
            return
        request, items, failure = answer
        if request.api_key == ApiKey.SHARE_FETCH:
            self._fetched(request.address, items)
        elif failure is None:
            errors = (error_of(item.error_code) for item in items.values())
            failure = next(filter(None, errors), None)
        self._failures.pop(request.address, None)
        if failure is not None:
            self._failures[request.address] = failure

    def _fetched(self, address: Address, items: Mapping[SharePlace, Any]) -> None:
        parts = {}
        for place, item in items.items():
            key = self._sessions.key(place)
            if item.error_code:
                self._refusal = self._sessions.fetch_failed(place, item) or self._refusal
            elif item.acquired_records and key.topic:
                ranges = sorted(
                    (each.first_offset, each.last_offset + 1) for each in item.acquired_records
                )
                parts[place] = Acquired(key, bytes(item.records or b""), ranges)
        self._empty_count = 0 if parts else self._empty_count + 1
        if parts:
            self._ready.append(Delivery(address, parts))
