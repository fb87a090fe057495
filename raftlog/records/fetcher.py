"""Fetches the batches of partitions from their leaders, and follows the leaders when they change.

librdkafka is not used for this, because it unpacks a whole answer at once, without a limit.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.client.brokers import RETRIABLE_CODES
from raftlog.client.errors import ClientError, Refused, Unreachable
from raftlog.client.lookups import BY_NAME_VERSION_MAX, FETCH_WAIT_MS, addresses_in, leaders_in, metadata_request
from raftlog.client.session import RETRY_PAUSE_S, Session
from raftlog.client.wire import error_of
from raftlog.codes import ApiKey, Code
from raftlog.errors import RaftlogError
from raftlog.ids import NO_LEADER_EPOCH, NO_NODE, TopicPartition

from .fetching import ANSWER_BYTES_MAX, PARTITION_BYTES_MAX, unreadable
from .links import Address, Links, Request
from .unpacking import Batches, last_batch_in

BATCH_BYTES_MAX: Final = 100_000_000  # Of a compressed batch when it is unpacked. librdkafka has the same limit for zstd.
SLOW_S: Final = 2.0  # If a leader has not answered for this long, another broker may have taken over.
METADATA_AGE_S_MAX: Final = 30.0
DOUBT_S: Final = 3.0  # A broker that starts or stops may refuse a login, or not know a topic. Such an error counts when it has lasted this long.
PASSING_CODES: Final = RETRIABLE_CODES | {Code.UNKNOWN_TOPIC_OR_PARTITION, Code.REPLICA_NOT_AVAILABLE, Code.REQUEST_TIMED_OUT}


class End(NamedTuple):
    """The partition has no records from this offset on, at the moment."""

    key: TopicPartition
    offset: int


class Lost(NamedTuple):
    """The next record of a partition is gone, and it is no longer fetched. `end` is where the log was cut off, if that is known."""

    key: TopicPartition
    end: int | None = None


Fetched: TypeAlias = Batches | End | Lost


@dataclass(slots=True)
class Position:
    offset: int  # EARLIEST or LATEST until the leader has told the offset.
    epoch: int = NO_LEADER_EPOCH  # That of the last batch. With it, a new leader tells if the log was cut off.
    is_new: bool = True  # The first request does not wait for records.


class Fetcher:
    """Has at most one Fetch on the way to each broker, also while the caller handles the last answer. Call `close` at the end."""

    def __init__(self, session: Session, *, is_committed: bool, on_outage: Callable[[], None]) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection."""
        self._servers: list[Address] = [(server.host, server.port) for server in session.servers]
        self._known = deque(dict.fromkeys([session.reach(), *self._servers]))  # They are asked for metadata in turn.
        self._links = Links(session)
        self._is_committed, self._on_outage = is_committed, on_outage
        self._positions: dict[TopicPartition, Position] = {}  # Partitions that got records move to the end, so that all get their turn.
        self._leaders: dict[TopicPartition, Address] = {}
        self._fetching: dict[Address, float] = {}  # When each open Fetch or ListOffsets was sent.
        self._describing: set[Address] = set()  # The brokers with an open Metadata request.
        self._described_s = -METADATA_AGE_S_MAX
        self._failed: set[Address] = set()
        self._doubts: dict[Address | TopicPartition, float] = {}  # Since when each has had its error.
        self._ready: deque[Fetched] = deque()

    def close(self) -> None:
        self._links.close()

    def assign(self, starts: Mapping[TopicPartition, tuple[int, int]]) -> None:
        """Fetch these partitions, and no others. Each has an offset, and the leader epoch of the record before it."""
        self._positions = {key: Position(*start) for key, start in starts.items()}
        self._ready.clear()
        self._doubts.clear()

    def seek(self, key: TopicPartition, offset: int) -> None:
        """Fetch a partition again after it was Lost."""
        self._positions[key] = Position(offset)

    def drop(self, key: TopicPartition) -> None:
        self._positions.pop(key, None)

    def next(self, wait_s: float) -> Fetched | None:
        """Return what was fetched next, or None if nothing arrives in time. Raises ClientError."""
        deadline_s = time.monotonic() + wait_s
        while not self._ready:
            self._send()
            left_s = deadline_s - time.monotonic()
            if (received := self._links.receive(max(0, min(left_s, RETRY_PAUSE_S)))) is not None:
                self._receive(*received)
                self._send()
            if left_s <= 0:
                break
        return self._ready.popleft() if self._ready else None

    def _send(self) -> None:
        now_s = time.monotonic()
        led: dict[Address | None, list[TopicPartition]] = defaultdict(list)
        for key in self._positions:
            led[self._leaders.get(key)].append(key)
        for address, keys in led.items():
            if address is not None and address not in self._fetching:
                self._fetching[address] = now_s
                self._links.send(self._request(address, keys))
        is_slow = any(now_s - self._fetching[address] > SLOW_S for address in led if address is not None)
        if led and now_s - self._described_s >= (RETRY_PAUSE_S if None in led else SLOW_S / 2 if is_slow else METADATA_AGE_S_MAX):
            self._describe(now_s)

    def _describe(self, now_s: float) -> None:
        address = next((address for address in self._known if address not in self._describing), None)
        if address is not None:
            self._known.remove(address)
            self._known.append(address)
            self._describing.add(address)
            self._described_s = now_s
            topics = {key.topic for key in self._positions}
            self._links.send(Request(address, ApiKey.METADATA, metadata_request(sorted(topics)), topics))

    def _request(self, address: Address, keys: list[TopicPartition]) -> Request:
        """Return a Fetch for the partitions, or first a ListOffsets for those that need one."""
        unknown = [key for key in keys if self._positions[key].offset < 0]
        asked = {key: (self._positions[key], self._positions[key].offset) for key in unknown or keys}
        topics = [(topic, [(key.partition, asked[key][0]) for key in some]) for topic, some in groupby(asked, lambda key: key.topic)]
        fields: dict[str, Any] = {"replica_id": NO_NODE, "isolation_level": int(self._is_committed)}
        if unknown:
            fields["topics"] = [
                {
                    "name": topic,
                    "partitions": [{"partition_index": number, "current_leader_epoch": -1, "timestamp": at.offset} for number, at in some],
                }
                for topic, some in topics
            ]
            return Request(address, ApiKey.LIST_OFFSETS, fields | {"timeout": 0}, asked)
        fields["topics"] = [
            {
                "topic": topic,
                "partitions": [
                    {"partition": number, "fetch_offset": at.offset, "last_fetched_epoch": at.epoch, "partition_max_bytes": PARTITION_BYTES_MAX}
                    for number, at in some
                ],
            }
            for topic, some in topics
        ]
        wait_ms = 0 if any(position.is_new for position, _ in asked.values()) else FETCH_WAIT_MS
        return Request(
            address, ApiKey.FETCH, fields | {"max_wait": wait_ms, "min_bytes": 1, "max_bytes": ANSWER_BYTES_MAX}, asked, BY_NAME_VERSION_MAX
        )

    def _receive(self, request: Request, answer: Any) -> None:
        address = request.address
        if request.api_key == ApiKey.METADATA:
            self._describing.discard(address)
        else:
            del self._fetching[address]
        if not isinstance(answer, Exception) and request.api_key == ApiKey.FETCH:
            answer = error_of(getattr(answer, "error_code", 0)) or answer
        if isinstance(answer, Exception):
            self._fail(address, answer)
            return
        self._failed.discard(address)
        self._doubts.pop(address, None)
        if request.api_key == ApiKey.METADATA:
            self._learn(answer, request.subject)
            return
        is_fetch = request.api_key == ApiKey.FETCH
        asked: Mapping[TopicPartition, tuple[Position, int]] = request.subject
        for topic in answer.responses if is_fetch else answer.topics:
            for item in topic.partitions:
                key = TopicPartition(topic.topic if is_fetch else topic.name, item.partition_index)
                position, offset = asked[key]
                if position is not self._positions.get(key) or position.offset != offset or self._leaders.get(key) != address:
                    continue  # The answer is outdated.
                if item.error_code:
                    self._refused(key, position, item.error_code)
                elif is_fetch:
                    self._advance(key, position, item)
                else:
                    position.offset = item.offset

    def _fail(self, address: Address, error: Exception) -> None:
        if not isinstance(error, ClientError):
            raise error
        if isinstance(error, Unreachable):
            self._doubts.pop(address, None)
        else:
            self._doubt(address, error)
        self._leaders = {key: leader for key, leader in self._leaders.items() if leader != address}
        if address not in self._failed:
            self._failed.add(address)
            if self._failed.issuperset(self._known):
                self._on_outage()

    def _doubt(self, subject: Address | TopicPartition, error: ClientError) -> None:
        if time.monotonic() - self._doubts.setdefault(subject, time.monotonic()) >= DOUBT_S:
            raise error

    def _learn(self, metadata: Any, topics: set[str]) -> None:
        addresses, leaders = addresses_in(metadata), leaders_in(metadata)
        wanted = dict.fromkeys([*addresses.values(), *self._servers])
        self._known = deque(dict.fromkeys([*(address for address in self._known if address in wanted), *wanted]))
        self._leaders = {key: addresses[leader] for key, leader in leaders.items() if leader != NO_NODE}
        codes = {topic.name: topic.error_code for topic in metadata.topics}
        for key in (key for key in self._positions if key.topic in topics):
            code = codes.get(key.topic) or Code.UNKNOWN_TOPIC_OR_PARTITION
            if key in leaders or code in RETRIABLE_CODES:
                self._doubts.pop(key, None)
            else:
                self._doubt(key, Refused(code, f"{key.topic}: {error_of(code)}"))

    def _refused(self, key: TopicPartition, position: Position, code: int) -> None:
        if code in PASSING_CODES:
            del self._leaders[key]
        elif code != Code.OFFSET_OUT_OF_RANGE:
            raise Refused(code, f"{key.topic}: {error_of(code)}")
        elif position.epoch != NO_LEADER_EPOCH:  # The leader may only have forgotten the epoch.
            position.epoch = NO_LEADER_EPOCH
        else:
            del self._positions[key]
            self._ready.append(Lost(key))

    def _advance(self, key: TopicPartition, position: Position, item: Any) -> None:
        position.is_new = False
        diverging = getattr(item, "diverging_epoch", None)
        if diverging is not None and diverging.end_offset >= 0:
            position.epoch, position.is_new = NO_LEADER_EPOCH, True
            if diverging.end_offset < position.offset:
                del self._positions[key]
                self._ready.append(Lost(key, diverging.end_offset))
            return
        data = bytes(item.records or b"")
        try:
            size_bytes, last = last_batch_in(data)
        except RaftlogError as error:
            raise unreadable(key, position.offset, error) from None
        if last is not None:
            aborted = [(each.first_offset, each.producer_id) for each in item.aborted_transactions or ()] if self._is_committed else []
            self._ready.append(Batches(key, data[:size_bytes], position.offset, size_bytes_max=BATCH_BYTES_MAX, aborted=aborted))
            position.offset, position.epoch = max(position.offset, last.end_offset), last.leader_epoch
            self._positions[key] = self._positions.pop(key)
        if position.offset >= (item.last_stable_offset if self._is_committed else item.high_watermark):
            self._ready.append(End(key, position.offset))
