"""Fetches the batches of partitions from their leaders, and follows the leaders when they change.

Each partition has a `Position`, which only a response for that position and from the current leader
can advance. A Fetch carries the leader epoch of the last batch, so that the leader can report a
truncation (KIP-320). The caller gets batches and events, such as `End` or `Lost`, from one queue.

librdkafka is not used for this, because it unpacks a whole response at once, without a limit.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, NO_UUID, TopicId, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.lookups import BY_NAME_VERSION_MAX, EARLIEST, FETCH_WAIT_MS
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.connection.wire import WireClient, error_of

from .batch_order import Order, begins_with, check_order
from .broker_threads import Address, BrokerThreads, Request
from .fetch_session import FetchSession, Position, Wanted
from .leaders import DOUBT_S, PASSING_CODES, SLOW_S, Leader, Leaders
from .request_size import BYTES_MAX, RequestSize
from .single_fetch import ANSWER_BYTES_MAX, PARTITION_BYTES_MAX
from .stalls import Stalls
from .unpacking import Batches, scrub_advice, unreadable

ANSWERS_BYTES_MAX: Final = 64 * 1024 * 1024  # The limit for the responses of all brokers together.
UNREADABLE_S: Final = 3.0  # After a failed disk, another broker takes over within this time.
# Kafka reports a damaged log with either code.
DAMAGE_CODES: Final = frozenset({Code.CORRUPT_MESSAGE, Code.UNKNOWN_SERVER_ERROR})
SESSION_CODES: Final = frozenset(
    {
        Code.FETCH_SESSION_ID_NOT_FOUND,
        Code.INVALID_FETCH_SESSION_EPOCH,
        Code.FETCH_SESSION_TOPIC_ID_ERROR,
    }
)


class SessionEnded(ClientError):
    """The leader lacks the fetch session, as after each new connection. That is no failure.

    But a restart of the leader looks the same, so the caller should compare its log again.
    """


class End(NamedTuple):
    """The partition has no records from this offset on, at the moment."""

    key: TopicPartition
    offset: int


class Lost(NamedTuple):
    """The next record of a partition is gone. The partition is not fetched until `seek`.

    `end` is the offset at which the log was truncated, if that is known.

    `suspected_end` is that offset according to a committed leader epoch, which may be wrong. It is
    EARLIEST if the leader does not have the position's epoch.
    """

    key: TopicPartition
    end: int | None = None
    suspected_end: int | None = None


class Recreated(NamedTuple):
    """The topic of a partition was deleted and created again.

    The partition is no longer fetched. `offset` was the position in the old topic.
    """

    key: TopicPartition
    offset: int


class SuspectedTruncation(NamedTuple):
    """Records before an offset may have been replaced.

    The partition is fetched from that offset anyway.

    Either the leader epoch of a group's commit ends at `end`, or the leader lacks the position's
    epoch and `end` is EARLIEST.
    """

    key: TopicPartition
    offset: int
    end: int


class Unreadable(NamedTuple):
    """The leader has not sent the next records for `duration_s`.

    They are still fetched. `problem` names the offset and the broker.
    """

    key: TopicPartition
    problem: str
    duration_s: float


class Gap(NamedTuple):
    """The next batches of a partition leave out these offsets.

    Compaction has removed them, or the broker has lost them.
    """

    key: TopicPartition
    offsets: range
    broker: str

    @property
    def problem(self) -> str:
        """The warning for a topic that should have no gaps."""
        return (
            f"{self.key}: {self.broker} has no records from offset {self.offsets.start} to "
            f"{self.offsets[-1]}. The topic is not compacted. "
            "Unless it was earlier, they are lost or damaged (see `raftlog doctor`)"
        )


type Fetched = Batches | SuspectedTruncation | End | Gap | Lost | Recreated | Unreadable


class Fetcher:
    """Fetches the assigned partitions. Call `close` at the end.

    At most one Fetch is in flight to each broker, also while the caller handles the last response.
    """

    def __init__(
        self,
        session: Session,
        topics: Collection[str],
        *,
        is_committed: bool,
        on_outage: Callable[[], None],
        on_failure: Callable[[TopicPartition, ClientError], None] | None = None,
        size: RequestSize | None = None,
        connections: Sequence[WireClient] = (),
    ) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection.

        With `on_failure`, the error of one partition ends only its own fetching, and is not raised.
        A broker that may have restarted is then an error of its partitions.
        With `size`, responses fit the link, and one partition may fill a whole response.
        The fetcher takes over the open `connections`.
        """
        self._on_failure = on_failure
        self._size = size
        partition_bytes_max = PARTITION_BYTES_MAX if size is None else BYTES_MAX
        self._broker_threads = BrokerThreads(session, connections)
        self._leaders = Leaders(session, self._broker_threads, topics, on_outage=on_outage)
        self._is_committed = is_committed
        # Partitions that got records move to the end, so that all get their turn.
        self._positions: dict[TopicPartition, Position] = {}
        self._ends: Mapping[TopicPartition, int] = {}
        self._assigned_s = 0.0
        # What to fetch from each broker. None after a change.
        self._plan: dict[Address, Wanted] | None = None
        # True if the plan lacks a partition, because its leader is not known.
        self._is_searching = False
        self._searching_s: float | None = None  # Since when that has been so.
        # The brokers of the plan that have a new position. Their requests do not wait for records.
        self._hurried: set[Address] = set()
        self._sessions: dict[Address, FetchSession] = defaultdict(
            lambda: FetchSession(partition_bytes_max)
        )
        self._fetching: dict[Address, float] = {}  # When each open Fetch or ListOffsets was sent.
        self._ready: deque[Fetched] = deque()
        # Since when each position has had storage errors, or is stalled.
        self._failing_s: dict[TopicPartition, float] = {}
        self._stalls = Stalls()
        self._paused: set[TopicPartition] = set()
        self._is_woken = False
        # The partitions that were fetched up to an open transaction, and its first offset.
        self.hidden: dict[TopicPartition, int] = {}

    def close(self) -> None:
        self._broker_threads.close()

    def assign(
        self,
        starts: Mapping[TopicPartition, tuple[int, int]],
        ends: Mapping[TopicPartition, int],
        topic_id: TopicId = NO_UUID,
    ) -> None:
        """Fetch these partitions, up to `ends` in those that have one.

        A start is an offset, and the leader epoch that was committed with it.

        `topic_id` is that of the topic which the offsets belong to, if it is known.
        """
        self._positions = {
            key: Position(offset, epoch, topic_id, is_committed=True)
            for key, (offset, epoch) in starts.items()
            if key not in ends or offset < ends[key]
        }
        self._ends = ends
        self._assigned_s = monotonic_s()
        self._plan = None
        self._ready.clear()
        self._failing_s.clear()
        self.hidden.clear()
        self._stalls = Stalls()
        for session in self._sessions.values():
            session.restart()

    def seek(
        self,
        key: TopicPartition,
        offset: int,
        topic_id: TopicId = NO_UUID,
        *,
        epoch: int = NO_LEADER_EPOCH,
    ) -> None:
        """Fetch a partition that is new, or was Lost or Recreated."""
        self._move(key, Position(offset, epoch, topic_id))

    def set_paused(self, key: TopicPartition, *, is_paused: bool) -> None:
        """A paused partition keeps its position, and is left out of further requests."""
        if is_paused != (key in self._paused):
            self._paused ^= {key}
            self._plan = None

    def wake(self) -> None:
        """Make `next` return at once. Any thread may call this."""
        self._is_woken = True
        self._broker_threads.wake()

    def drop(self, key: TopicPartition) -> None:
        """Stop fetching a partition, and forget what was fetched of it."""
        self._move(key, None)
        self._ready = deque(fetched for fetched in self._ready if fetched.key != key)

    def next(self, wait_s: float) -> Fetched | None:
        """Return what was fetched next, or None if nothing arrives in time. Raises ClientError."""
        deadline_s = monotonic_s() + wait_s
        while not self._ready:
            self._send()
            left_s = deadline_s - monotonic_s()
            if not self._ready:
                received = self._broker_threads.receive(max(0, min(left_s, RETRY_PAUSE_S)))
                if received is not None:
                    self._receive(*received)
                    # Send the next Fetch first, so that it runs while the caller handles this one.
                    self._send()
            if left_s <= 0 or self._is_woken:
                break
        self._is_woken = False
        return self.take_ready()

    def take_ready(self) -> Fetched | None:
        """Return the next item of the last response, if there is one."""
        return self._ready.popleft() if self._ready else None

    def discover(self, age_s_max: float) -> Mapping[TopicPartition, Leader]:
        """Return the known leaders of all partitions, also of those that are not fetched.

        Ask again if the metadata is older than `age_s_max`. `next` receives the answer.
        """
        self._leaders.refresh(is_searching=False, is_slow=False, age_s_max=age_s_max)
        return self._leaders.current

    @property
    def missing_topics(self) -> Collection[str]:
        """The topics that are still to be fetched, but are missing in the last metadata."""
        missing = self._leaders.missing
        return missing and {
            key.topic
            for key in self._positions
            if key.topic in missing and key not in self._leaders.current
        }

    def _move(self, key: TopicPartition, position: Position | None) -> None:
        """Set the position in a partition. None stops fetching it."""
        self._positions.pop(key, None)
        self._failing_s.pop(key, None)
        self.hidden.pop(key, None)
        self._stalls.end(key)
        if position is not None:
            self._positions[key] = position
        self._plan = None

    def _make_plan(self) -> dict[Address, Wanted]:
        """Group the partitions by leader, and report those whose topic was created again."""
        plan: dict[Address, dict[TopicPartition, tuple[Leader, Position]]] = defaultdict(dict)
        self._is_searching = False
        self._hurried = set()
        for key, position in list(self._positions.items()):
            if (leader := self._leaders.current.get(key)) is None:
                self._is_searching = True
            elif _is_other_topic(position.topic_id, leader.topic_id):
                self._move(key, None)
                self._ready.append(Recreated(key, position.offset))
            elif key not in self._paused:
                plan[leader.address][key] = leader, position
                if position.is_new:
                    self._hurried.add(leader.address)
        return dict(plan)

    def _send(self) -> None:
        now_s = monotonic_s()
        self._limit_search(now_s)
        if self._plan is None:
            self._plan = self._make_plan()
        for address, wanted in self._plan.items():
            if address not in self._fetching:
                self._fetching[address] = now_s
                alone = self._stalls.to_fetch_alone(address, wanted, now_s)
                chosen = wanted if alone is None else {alone: wanted[alone]}
                self._broker_threads.send(
                    self._request(address, chosen, ANSWERS_BYTES_MAX // len(self._plan))
                )
        if self._positions:
            is_slow = any(now_s - self._fetching[address] > SLOW_S for address in self._plan)
            self._leaders.refresh(is_searching=self._is_searching, is_slow=is_slow)

    def _limit_search(self, now_s: float) -> None:
        """Pass partitions that stay without a leader to `on_failure`.

        Their broker may have started from an earlier copy, so a lower leader epoch then counts.
        """
        if self._on_failure is None or not self._is_searching:
            self._searching_s = None
        elif self._searching_s is None:
            self._searching_s = now_s
        elif now_s - self._searching_s > DOUBT_S:
            self._searching_s = None
            for key in self._positions.keys() - self._leaders.current.keys():
                self._leaders.forget_epoch(key)
                self._fail(key, Unreachable("it has no leader at the moment"))

    def _request(self, address: Address, wanted: Wanted, size_bytes: int) -> Request:
        """Return a Fetch for the partitions, or first a ListOffsets for those that need one."""
        fields: dict[str, Any] = {"replica_id": NO_NODE, "isolation_level": int(self._is_committed)}
        is_hurried = address in self._hurried
        if is_hurried and (topics := _offset_queries(wanted)):
            fields |= {"topics": topics, "timeout": 0}
            return Request(address, ApiKey.LIST_OFFSETS, fields, wanted)

        fields |= {
            "max_wait": 0 if is_hurried else FETCH_WAIT_MS,
            "min_bytes": 1,
            "max_bytes": min(size_bytes, self._size.bytes_max if self._size else ANSWER_BYTES_MAX),
        }
        fields |= self._sessions[address].fields(wanted)
        has_ids = (
            all(topic["topic_id"] != NO_UUID for topic in fields["topics"]) and self._leaders.names
        )
        return Request(
            address, ApiKey.FETCH, fields, wanted, None if has_ids else BY_NAME_VERSION_MAX
        )

    def _receive(self, request: Request, answer: Any) -> None:
        if request.api_key == ApiKey.METADATA:
            self._leaders.accept(request, answer)
            self._plan = None
            return
        sent_s = self._fetching.pop(request.address)

        wanted = request.subject
        session = self._sessions[request.address]
        is_fetch = request.api_key == ApiKey.FETCH
        code = 0 if not is_fetch or isinstance(answer, Exception) else answer.error_code
        if self._size is not None and is_fetch:
            self._size.took(monotonic_s() - sent_s, size_bytes=_records_bytes(answer))
        if isinstance(answer, Unreachable):
            self._give_back(wanted, answer)
        elif code == Code.FETCH_SESSION_ID_NOT_FOUND:
            self._give_back(wanted, SessionEnded("its fetch session has ended"))
        if code in SESSION_CODES:
            session.restart()
        elif not self._leaders.accept(request, error_of(code) or answer):
            session.restart()
            self._plan = None
        elif not is_fetch:
            for topic in answer.topics:
                self._read(topic.name, topic.partitions, wanted, self._take_listed_offset)
        else:
            session.answered(answer.session_id)
            for topic in answer.responses:
                # New versions have no name, and its default would load each older schema.
                name = self._leaders.names.get(topic.topic_id) or topic.topic
                self._read(name, topic.partitions, wanted, self._advance)
            if len(wanted) == 1 and not answer.throttle_time:
                (key,) = wanted
                try:
                    self._check_stall(wanted, answer)
                except ClientError as error:
                    self._fail(key, error)

    def _give_back(self, wanted: Wanted, error: ClientError) -> None:
        """Pass the partitions of a broker that may have restarted to `on_failure`.

        A broker that starts from an earlier copy of its files uses leader epochs a second time. So
        only the caller can tell whether it still has the same log.
        """
        if self._on_failure is not None:
            for key in wanted.keys() & self._positions.keys():
                self._fail(key, error)

    def _fail(self, key: TopicPartition, error: ClientError) -> None:
        if self._on_failure is None:
            raise error
        self.drop(key)
        self._on_failure(key, error)

    def _check_stall(self, wanted: Wanted, answer: Any) -> None:
        """Report damage if a stalled partition got no whole batch when it was fetched alone.

        Such a response must have a whole batch if the log has one (KIP-74). Raises ClientError.
        """
        ((key, (leader, position)),) = wanted.items()
        if (
            not self._stalls.is_stalled(key, monotonic_s())
            or self._leaders.current.get(key) != leader
        ):
            return
        if any(item.records for topic in answer.responses for item in topic.partitions):
            raise unreadable(
                key, position.offset, "its length is damaged, or it is cut off", str(leader)
            )
        problem = f"{key}: {leader} sends no records for offset {position.offset}"
        self._note_failure(key, f"{problem}, although the partition goes on. {scrub_advice(key)}")

    def _note_failure(self, key: TopicPartition, problem: str) -> None:
        now_s = monotonic_s()
        duration_s = now_s - self._failing_s.setdefault(key, now_s)
        if duration_s >= UNREADABLE_S:
            self._ready.append(Unreadable(key, problem, duration_s))

    def _read(
        self,
        topic: str,
        items: Any,
        wanted: Wanted,
        take: Callable[[TopicPartition, Position, Any], None],
    ) -> None:
        """Pass each partition of a response to `take`, unless it is outdated or has an error."""
        for item in items:
            key = TopicPartition(topic, item.partition_index)
            if key not in wanted:
                continue
            leader, position = wanted[key]
            if position is not self._positions.get(key) or leader != self._leaders.current.get(key):
                # The answer is outdated. A new session repeats what still matters.
                self._sessions[leader.address].restart()
                continue
            try:
                if item.error_code:
                    self._refused(key, leader, position, item.error_code)
                    continue
                if position.topic_id != leader.topic_id:
                    position = position._replace(topic_id=leader.topic_id)
                    self._move(key, position)
                take(key, position, item)
            except ClientError as error:
                self._fail(key, error)

    def _refused(self, key: TopicPartition, leader: Leader, position: Position, code: int) -> None:
        """Handle the error of one partition. Raises ClientError if a retry can't help."""
        if code == Code.OFFSET_OUT_OF_RANGE and position.unconfirmed is not None:
            self._refute(key, leader, position)
            return
        if code in DAMAGE_CODES:
            raise Refused(
                code,
                f"{key}: {leader} can't read offset {position.offset} (see `raftlog doctor`): "
                f"{error_of(code)}",
            )
        if code not in PASSING_CODES and code != Code.OFFSET_OUT_OF_RANGE:
            raise Refused(code, f"{key.topic}: {error_of(code)}")
        if code == Code.KAFKA_STORAGE_ERROR:
            self._note_failure(
                key,
                f"{key}: {leader} can't read offset {position.offset} from its disk or the "
                "archive (see `raftlog doctor`)",
            )

        # If the group has read from a later leader epoch, this leader is probably stale. If no
        # later leader appears within DOUBT_S, the group's offsets are from another cluster.
        seems_deposed = (
            NO_LEADER_EPOCH < leader.epoch < position.epoch
            and monotonic_s() - self._assigned_s < DOUBT_S
        )
        if code in PASSING_CODES or seems_deposed:
            self._leaders.forget(key)
            self._plan = None
        elif position.epoch != NO_LEADER_EPOCH:
            # The offset may be valid although the leader has forgotten the epoch. Try without it.
            self._move(key, position._replace(epoch=NO_LEADER_EPOCH))
        else:
            self._move(key, None)
            self._ready.append(Lost(key, suspected_end=position.cut_offset))

    def _take_listed_offset(self, key: TopicPartition, position: Position, item: Any) -> None:
        self._move(
            key,
            position._replace(
                offset=item.offset, epoch=item.leader_epoch, is_committed=False, is_listed=True
            ),
        )

    def _advance(self, key: TopicPartition, position: Position, item: Any) -> None:
        """Handle one partition of a Fetch response that has no error."""
        diverging = item.diverging_epoch
        if diverging is not None and diverging.end_offset >= 0:
            self._diverged(key, position, diverging)
            return
        # Report a suspected truncation only after a response without an error. If the offset is out
        # of range, the partition is reported as Lost instead.
        if position.cut_offset is not None:
            self._ready.append(SuspectedTruncation(key, position.offset, position.cut_offset))
            position = position._replace(cut_offset=None)
            self._move(key, position)
        self._take_batches(key, position, item)

    def _diverged(self, key: TopicPartition, position: Position, diverging: Any) -> None:
        """Handle the leader's report that its log differs from the position's epoch (KIP-320)."""
        end = diverging.end_offset if diverging.end_offset < position.offset else None
        # If the leader lacks the epoch, only the old leader knew where its records began. They may
        # also have been compacted away.
        lacks_epoch = diverging.epoch < position.epoch and not position.is_listed
        suspected_end = EARLIEST if lacks_epoch else end
        if end is None or position.is_committed:
            # The offset may still be valid: some clients commit wrong epochs. Try without one.
            retry = position._replace(epoch=NO_LEADER_EPOCH, is_new=True, cut_offset=suspected_end)
            self._move(key, retry)
        else:
            self._move(key, None)
            self._ready.append(Lost(key, end, suspected_end))

    def _take_batches(self, key: TopicPartition, position: Position, item: Any) -> None:
        """Queue the trusted batches of a response, and move the position past them."""
        leader = self._leaders.current[key]
        data = bytes(item.records or b"")
        end_offset = item.last_stable_offset if self._is_committed else item.high_watermark
        checked = check_order(
            data, position.offset, epoch_before=position.epoch if position.is_batch_end else None
        )
        order = checked.trusted
        after_gap = checked.after_gap
        has_batch = checked.complete.size_bytes > 0 or order.problem is not None

        # If this Fetch was to confirm a batch after a gap, the response must begin with that batch.
        if position.unconfirmed is not None and (has_batch or position.fetch_offset >= end_offset):
            if not begins_with(data, position.unconfirmed):
                self._refute(key, leader, position)
                return
            if after_gap == position.unconfirmed:
                order = checked.complete
                after_gap = None

        if checked.first_gap is not None and checked.first_gap.stop < order.end_offset:
            self._ready.append(Gap(key, checked.first_gap, str(leader)))
        if order.size_bytes or order.problem is not None:
            transactions = item.aborted_transactions if self._is_committed else None
            aborted = [(each.first_offset, each.producer_id) for each in transactions or ()]
            self._ready.append(
                Batches(
                    key, data, position.offset, aborted=aborted, broker=str(leader), order=order
                )
            )
            position = _after(position, order)
        if after_gap is not None:
            # Fetch that batch again to confirm it. A new position gets its response at once, even
            # if the partition has no such offset.
            position = position._replace(unconfirmed=after_gap, is_new=True)

        if has_batch:
            is_done = key in self._ends and position.offset >= self._ends[key]
            self._move(key, None if is_done else position)
        elif position.is_new:
            self._move(key, _answered(position, leader))
        if position.offset >= end_offset:
            self._failing_s.pop(key, None)
            self._stalls.end(key)
            self._ready.append(End(key, position.offset))
            if self._is_committed and position.offset < item.high_watermark:
                self.hidden[key] = end_offset
        elif not has_batch:
            self._stalls.begin(key, monotonic_s())

    def _refute(self, key: TopicPartition, leader: Leader, position: Position) -> None:
        """Handle a batch after a gap that the leader does not have at the offset in its header.

        Compaction may have changed the batch meanwhile, so fetch it once more. If the same batch
        fails again, raise ClientError.
        """
        assert position.unconfirmed is not None
        if position.unconfirmed == position.refuted:
            reason = (
                f"its header is damaged: it claims offset {position.unconfirmed.base_offset}, "
                "but is not there"
            )
            raise unreadable(key, position.offset, reason, str(leader))
        self._move(
            key, position._replace(unconfirmed=None, refuted=position.unconfirmed, is_new=True)
        )


def _records_bytes(answer: Any) -> int:
    topics = () if isinstance(answer, Exception) else answer.responses
    return sum(len(item.records or b"") for topic in topics for item in topic.partitions)


def _is_other_topic(known: TopicId, current: TopicId) -> bool:
    """True if both ids are known and differ, so the topic was deleted and created again."""
    return known != current and NO_UUID not in (known, current)


def _offset_queries(wanted: Wanted) -> list[dict[str, Any]]:
    """Return the topics of a ListOffsets for the positions that are still EARLIEST or LATEST."""
    queries = {
        key: {
            "partition_index": key.partition,
            "current_leader_epoch": leader.epoch,
            "timestamp": position.offset,
        }
        for key, (leader, position) in wanted.items()
        if position.offset < 0
    }
    return [
        {"name": topic, "partitions": [queries[key] for key in keys]}
        for topic, keys in groupby(sorted(queries), lambda key: key.topic)
    ]


def _answered(position: Position, leader: Leader) -> Position:
    """Return the position after the first response for it, which had no records.

    A position that was assigned without a leader epoch takes the leader's epoch, so that the reader
    also notices a truncation before its first record.
    """
    if position.epoch == NO_LEADER_EPOCH and position.is_committed:
        position = position._replace(epoch=leader.epoch, is_committed=False, is_listed=True)
    return position._replace(is_new=False)


def _after(position: Position, order: Order) -> Position:
    """Return the position after these batches."""
    offset = max(position.offset, order.end_offset)
    return Position(
        offset,
        order.epoch,
        position.topic_id,
        is_new=False,
        is_batch_end=offset == order.end_offset,
    )
