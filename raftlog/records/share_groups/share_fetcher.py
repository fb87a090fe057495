"""Acquires the records of a share group from the leaders, and acknowledges them (KIP-932).

The fetcher asks one broker at a time, and only when the caller wants more records. It never fetches
ahead, because each acquisition uses up one of a record's deliveries. Only a broker that has not
answered for SLOW_S lets another one be asked meanwhile.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftlog.client.errors import ClientError, Refused, Unreachable
from raftlog.client.lookups import FETCH_WAIT_MS
from raftlog.client.session import RETRY_PAUSE_S, Session
from raftlog.client.wire import error_of
from raftlog.codes import ApiKey, Code
from raftlog.ids import EPOCH_MAX, TopicPartition
from raftlog.records.fetching.broker_threads import Address, BrokerThreads, Request
from raftlog.records.fetching.leaders import PASSING_CODES, SLOW_S, Leaders
from raftlog.records.fetching.single_fetch import ANSWER_BYTES_MAX

from .acquired import Acquired
from .share_membership import ShareMembership, SharePlace

RECORDS_PER_FETCH: Final = 500  # As in Kafka's clients. A broker adds the rest of the last batch.
# The acquire mode in which a broker keeps to the limit exactly. Kafka has it from 4.2 on.
RECORD_LIMIT: Final = 1
FINAL_EPOCH: Final = -1
SESSION_CODES: Final = frozenset(
    {
        Code.SHARE_SESSION_NOT_FOUND,
        Code.INVALID_SHARE_SESSION_EPOCH,
        Code.SHARE_SESSION_LIMIT_REACHED,
    }
)
DENIED_CODES: Final = frozenset(
    {Code.GROUP_AUTHORIZATION_FAILED, Code.TOPIC_AUTHORIZATION_FAILED, Code.UNSUPPORTED_VERSION}
)


@dataclass(slots=True)
class ShareSession:
    """The state of the share session with one broker."""

    epoch: int = 0  # The epoch of the next request. 0 opens the session.
    places: frozenset[SharePlace] = field(default_factory=frozenset)


class Delivery(NamedTuple):
    """The records that one fetch has acquired."""

    address: Address
    parts: Mapping[SharePlace, Acquired]


class ShareFetcher:
    """A member of a share group. Call `close` at the end."""

    def __init__(
        self, session: Session, group: str, topics: Sequence[str], *, on_outage: Callable[[], None]
    ) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection."""
        self._group = group
        self._timeout_s = session.timeout_s
        self._broker_threads = BrokerThreads(session)
        self._leaders = Leaders(session, self._broker_threads, topics, on_outage=on_outage)
        self._member = ShareMembership(session, group, topics)
        self._assigned: frozenset[SharePlace] = frozenset()
        # The partitions by their leaders. None after a change.
        self._plan: dict[Address | None, frozenset[SharePlace]] | None = None
        # The broker that was asked last is at the end.
        self._sessions: dict[Address, ShareSession] = {}
        self._asking: dict[Address, float] = {}  # When each open request was sent.
        self._empty_count = 0  # Fetches without records in a row.
        # The error of each broker whose last request has failed.
        self._failures: dict[Address, ClientError] = {}
        # How many of the next offsets have no record. A broker counts them as records.
        self._holes: dict[SharePlace, int] = {}
        # An error to raise after the caller has taken the records of the same response.
        self._refusal: Refused | None = None
        self._ready: deque[Delivery] = deque()

    def close(self) -> None:
        """End the sessions and leave the group.

        Records that were not acknowledged go to other members.
        """
        try:
            with suppress(ClientError):
                self._await(list(self._asking), SLOW_S)
                ending = [
                    address
                    for address, session in self._sessions.items()
                    if session.epoch and address not in self._asking
                ]
                for address in ending:
                    self._ask(
                        address, ApiKey.SHARE_ACKNOWLEDGE, {"share_session_epoch": FINAL_EPOCH}
                    )
                self._await(ending, SLOW_S)
        finally:
            self._broker_threads.close()
            self._member.close()

    @property
    def was_assigned(self) -> bool:
        return bool(self._sessions)

    @property
    def trouble(self) -> str | None:
        """The reason why no records may arrive although there are some, or None."""
        if self._member.failure is not None:
            return str(self._member.failure)
        if self._plan is not None and None in self._plan:
            return f"no leader of {self._key(min(self._plan[None]))} can be reached"
        if any(time.monotonic() - sent_s > SLOW_S for sent_s in self._asking.values()):
            return "a leader does not answer"
        for address, error in self._failures.items():
            if address in (self._plan or ()):
                return str(error)
        return None

    def next(self, wait_s: float, *, count_max: int | None) -> Delivery | None:
        """Return the next records, or None if none arrive in time. Raises ClientError."""
        deadline_s = time.monotonic() + wait_s
        while not self._ready and time.monotonic() < deadline_s:
            if self._refusal is not None:
                raise self._refusal
            self._send(count_max)
            self._receive(RETRY_PAUSE_S if self._assigned else RETRY_PAUSE_S / 10)
        return self._ready.popleft() if self._ready else None

    def acknowledge(self, delivery: Delivery, kind: int) -> ClientError | None:
        """Acknowledge the handled records with the type `kind`, and release the others.

        Return the error if the broker has not confirmed that.
        """
        self._holes |= {
            place: size for place, part in delivery.parts.items() if (size := part.hole_size())
        }
        items = {
            place: {"acknowledgement_batches": part.acknowledgements(kind)}
            for place, part in delivery.parts.items()
        }
        self._ask(delivery.address, ApiKey.SHARE_ACKNOWLEDGE, {"topics": _by_topic(items)})
        self._await([delivery.address], self._timeout_s)
        if delivery.address in self._asking:
            return Unreachable(f"no answer for {self._timeout_s:g} s")
        return self._failures.pop(delivery.address, None)

    def _make_plan(self) -> dict[Address | None, frozenset[SharePlace]]:
        """Group the assigned partitions by leader. Those without a known leader are under None."""
        by_leader: dict[Address | None, set[SharePlace]] = defaultdict(set)
        for place in self._assigned:
            leader = self._leaders.current.get(self._key(place))
            by_leader[None if leader is None else leader.address].add(place)
        return {address: frozenset(places) for address, places in by_leader.items()}

    def _key(self, place: SharePlace) -> TopicPartition:
        topic_id, number = place
        return TopicPartition(self._leaders.names.get(topic_id, ""), number)

    def _send(self, count_max: int | None) -> None:
        """Send a ShareFetch to the next broker, unless a recent request is still open."""
        now_s = time.monotonic()
        assigned = self._member.assignment()
        if self._plan is None or assigned is not self._assigned:
            self._assigned = assigned
            self._plan = self._make_plan()
            self._sessions |= {
                address: ShareSession()
                for address in self._plan
                if address is not None and address not in self._sessions
            }
        is_slow = any(now_s - sent_s > SLOW_S for sent_s in self._asking.values())
        self._leaders.refresh(is_searching=None in self._plan, is_slow=is_slow)

        idle = (each for each in self._sessions if each not in self._asking)
        address = next((each for each in idle if each in self._plan), None)
        if address is None or any(now_s - sent_s <= SLOW_S for sent_s in self._asking.values()):
            return
        self._fetch_from(address, self._plan, count_max)

    def _fetch_from(
        self,
        address: Address,
        plan: Mapping[Address | None, frozenset[SharePlace]],
        count_max: int | None,
    ) -> None:
        # Move the broker to the end, so that the others are asked before it is asked again.
        session = self._sessions[address] = self._sessions.pop(address)
        sent = session.places if session.epoch else frozenset()
        session.places = plan[address]
        with_hole = next((place for place in self._holes if place in session.places), None)
        if count_max is not None and with_hole is not None:
            # The broker counts the offsets of a hole as records, so raise the limit by their
            # number. Fetch only this partition: others would deliver more than the caller wants.
            session.places = frozenset({with_hole})
            count_max += self._holes.pop(with_hole)

        forgotten: dict[Any, list[int]] = defaultdict(list)
        for topic_id, number in sent - session.places:
            forgotten[topic_id].append(number)
        # Let a broker wait for records only after all others had none.
        may_wait = self._empty_count >= len(plan) - 1
        fields = {
            "max_wait": FETCH_WAIT_MS // max(2, len(plan)) if may_wait else 0,
            "min_bytes": 1,
            "max_bytes": ANSWER_BYTES_MAX,
            "max_records": RECORDS_PER_FETCH,
            "batch_size": RECORDS_PER_FETCH,
            "topics": _by_topic({place: {} for place in sorted(session.places - sent)}),
            "forgotten_topics_data": [
                {"topic_id": topic_id, "partitions": numbers}
                for topic_id, numbers in forgotten.items()
            ],
        }
        if count_max is not None:
            count_max = min(count_max, RECORDS_PER_FETCH)
            fields |= {
                "max_records": count_max,
                "batch_size": count_max,
                "share_acquire_mode": RECORD_LIMIT,
            }
        self._ask(address, ApiKey.SHARE_FETCH, fields)

    def _ask(self, address: Address, api_key: int, fields: dict[str, Any]) -> None:
        self._asking[address] = time.monotonic()
        epoch = {"share_session_epoch": self._sessions[address].epoch}
        self._broker_threads.send(Request(address, api_key, self._member.ids | epoch | fields))

    def _await(self, addresses: Collection[Address], wait_s: float) -> None:
        deadline_s = time.monotonic() + wait_s
        while any(address in self._asking for address in addresses):
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                break
            self._receive(left_s)

    def _receive(self, wait_s: float) -> None:
        if (received := self._broker_threads.receive(wait_s)) is None:
            return
        request, answer = received
        if request.api_key == ApiKey.METADATA:
            self._leaders.accept(request, answer)
            self._plan = None
            return

        del self._asking[request.address]
        session = self._sessions[request.address]
        code = 0 if isinstance(answer, Exception) else answer.error_code
        has_failed = code or isinstance(answer, Exception)
        # After a failure, the next request opens a new session.
        session.epoch = 0 if has_failed else session.epoch % EPOCH_MAX + 1
        self._failures.pop(request.address, None)
        failure = answer if isinstance(answer, ClientError) else error_of(code)
        if failure is not None:
            self._failures[request.address] = failure
        if code in DENIED_CODES:
            raise Refused(code, f"group {self._group}: {error_of(code, answer.error_message)}")
        if code in SESSION_CODES:
            self._empty_count += 1
            return
        if not self._leaders.accept(request, error_of(code) or answer):
            self._plan = None
            return

        items = [
            ((topic.topic_id, item.partition_index), item)
            for topic in answer.responses
            for item in topic.partitions
        ]
        if request.api_key == ApiKey.SHARE_FETCH:
            self._fetched(request.address, items)
            return
        failure = next(filter(None, (error_of(item.error_code) for _, item in items)), None)
        if failure is not None:
            self._failures[request.address] = failure

    def _fetched(self, address: Address, items: Iterable[tuple[SharePlace, Any]]) -> None:
        parts = {}
        for place, item in items:
            key = self._key(place)
            if item.error_code in PASSING_CODES or item.error_code == Code.FENCED_STATE_EPOCH:
                self._leaders.forget(key)
                self._plan = None
            elif item.error_code:
                self._refusal = Refused(
                    item.error_code, f"{key.topic}: {error_of(item.error_code, item.error_message)}"
                )
            elif item.acquired_records and key.topic:
                ranges = sorted(
                    (each.first_offset, each.last_offset + 1) for each in item.acquired_records
                )
                parts[place] = Acquired(key, bytes(item.records or b""), ranges)
        self._empty_count = 0 if parts else self._empty_count + 1
        if parts:
            self._ready.append(Delivery(address, parts))


def _by_topic(items: Mapping[SharePlace, Mapping[str, Any]]) -> list[dict[str, Any]]:
    topics: dict[Any, list[dict[str, Any]]] = defaultdict(list)
    for (topic_id, number), item in items.items():
        topics[topic_id].append({"partition_index": number, **item})
    return [
        {"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in topics.items()
    ]
