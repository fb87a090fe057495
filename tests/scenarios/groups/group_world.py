"""A group shard with virtual time and a log in memory, and members that remember their replies."""

from __future__ import annotations

import dataclasses
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, ErrorCode, NotCoordinator, error_for
from raftlog.base.protocol.batches import (
    NO_PRODUCER_ID,
    Record,
    decode_batch,
    encode_batch,
    parse_header,
)
from raftlog.base.protocol.consumer_protocol import encode_assignment
from raftlog.base.protocol.control_records import ControlType, control_record_key, control_type_of
from raftlog.base.slices import at_once
from raftlog.node.core.coordinators.groups.classic.group import MemberProtocol
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.codec import decode, encode
from raftlog.node.core.coordinators.groups.consumer.heartbeat import (
    check_heartbeat,
    consumer_heartbeat,
)
from raftlog.node.core.coordinators.groups.consumer.records import Partitions, ResolvedRegex
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.consumer.resolving import ResolveRegexes, store_resolved
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.regexes import compile_regex
from raftlog.node.core.coordinators.shard import LATER, Instant, Outcome, TurnContext
from raftlog.node.core.log.compaction import CompactionFilter
from raftlog.node.core.log.key_map import KeyMap
from raftlog.node.core.log.replay.latest_per_key import LatestPerKey
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.core.metadata.entities import MetadataDelta, Partition, Topic
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.persistent import PersistentMap

GROUP = "g"
START_WALL_MS = 1_700_000_000_000
SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@127.0.0.1:1",),
    group_max_size=1000,
    group_min_session_timeout_ms=1,
    group_consumer_max_size=1000,
    group_consumer_session_timeout_ms=10_000,
    group_consumer_heartbeat_interval_ms=1000,
    group_consumer_assignment_interval_ms=0,
    offset_metadata_max_bytes=16,
    offsets_retention_minutes=10,
)
PARTITION = Partition(replicas=(1,), isr=(1,), leader=1, leader_epoch=0, partition_epoch=0)


def topic_id(name: str) -> uuid.UUID:
    return uuid.uuid5(uuid.NAMESPACE_DNS, name)


def image_of(counts: Mapping[str, int], offset: int = 1) -> MetadataImage:
    """Return an image with these topics and numbers of partitions."""
    topics: Any = PersistentMap(
        {
            name: Topic(name, topic_id(name), dict.fromkeys(range(count), PARTITION))
            for name, count in counts.items()
        }
    )
    names: Any = PersistentMap({topic_id(name): name for name in counts})
    return MetadataImage(offset=offset, topics=topics, topic_names=names)


def subscription(*topics: str, owned: Mapping[str, Sequence[int]] | None = None) -> bytes:
    """Return a consumer subscription without user data.

    It has version 0, or version 1 with the owned partitions.
    """
    names = b"".join(len(topic).to_bytes(2, "big") + topic.encode() for topic in topics)
    head = len(topics).to_bytes(4, "big") + names + b"\xff\xff\xff\xff"
    return (
        b"\0\0" + head
        if owned is None
        else b"\0\x01" + head + encode_assignment(owned, version=1)[2:-4]
    )


@dataclasses.dataclass
class Client:
    """One classic consumer and the last response it got."""

    name: str
    member_id: str = ""
    generation: int = -1
    protocol: str | None = None
    is_leader: bool = False
    members: tuple[str, ...] = ()
    assignment: bytes | None = None
    incarnation: int = 0  # Responses to an earlier process with this name are dropped.

    def restart(self) -> None:
        """Start a new process, which knows nothing."""
        self.__init__(self.name, incarnation=self.incarnation + 1)  # type: ignore[misc]


@dataclasses.dataclass
class Consumer:
    """A client of the consumer protocol: its partitions and epoch."""

    name: str
    member_id: str
    topics: tuple[str, ...] = ()
    regex: str | None = None
    instance: str | None = None
    epoch: int = 0
    owned: Partitions = dataclasses.field(default_factory=dict)
    told: Partitions | None = None  # The assignment it was told. It may still own more.


@dataclasses.dataclass(eq=False)
class Turn:
    """A decision, and the function that gets its reply. Without `told` it is not a request."""

    decision: Callable[[GroupShard, TurnContext], Outcome[Any]]
    told: Callable[[Any], None] | None = None
    is_pipelined: bool = False
    new_id: str = ""
    producer_id: int = NO_PRODUCER_ID  # Of the transaction that the records belong to.
    ends: bool | None = None  # True commits the producer's transaction, False aborts it.
    outcome: Outcome[Any] = dataclasses.field(default_factory=lambda: Outcome(None))

    def answer(self, reply: object) -> None:
        """Pass on the first reply only."""
        told = self.told
        self.told = None
        if told is not None:
            told(reply)


class World:
    """Takes turns as the coordinator runtime does, without its event loop.

    `answers` gathers (client name, reply) in order.

    While `hold` is set, records wait for `settle`, and so do the turns behind them.
    """

    def __init__(self, **settings: Any) -> None:
        self.settings = dataclasses.replace(SETTINGS, **settings)
        self.image = image_of({})
        self.now_ms = 0
        self.ahead_ms = 0  # An error of the wall clock.
        self.shard = GroupShard()
        self.log: list[bytes] = []  # Batches with one record each.
        self.clients: dict[str, Client] = {}
        self.consumers: dict[str, Consumer] = {}
        self.answers: list[tuple[str, JoinReply | SyncReply]] = []
        self.line: deque[Turn] = deque()
        self.pending: list[Turn] = []  # Their records are being written.
        self.waiting: list[Turn] = []  # All that may still get a reply.
        self.work: list[ResolveRegexes] = []
        self.hold = False
        self.acknowledged_max = -1  # The largest offset whose commit was acknowledged.
        self.ids = 0

    def context(self, turn: Turn | None) -> TurnContext:
        right_ms = START_WALL_MS + self.now_ms
        now = Instant(
            self.now_ms, right_ms + self.ahead_ms, lambda _: right_ms + min(self.ahead_ms, 0)
        )
        return TurnContext(
            now, self.image, self.settings, lambda: "" if turn is None else turn.new_id, turn
        )

    def client(self, name: str) -> Client:
        return self.clients.setdefault(name, Client(name))

    # -- turns

    @property
    def is_busy(self) -> bool:
        """Records are being written: other decisions wait."""
        return bool(self.pending)

    def ask(self, decision: Callable[[GroupShard, TurnContext], Outcome[Any]]) -> Any:
        """Return the reply or the error of a decision, or None if it waits."""
        replies: list[Any] = []
        self.decide(Turn(decision, replies.append))
        return replies[0] if replies else None

    def decide(self, turn: Turn) -> None:
        self.line.append(turn)
        self.waiting = [*(other for other in self.waiting if other.told is not None), turn]
        self._go_on()
        if not self.hold:
            self.settle()

    def _go_on(self) -> None:
        while self.line and all(
            turn.ends is not None or (turn.is_pipelined and self.line[0].is_pipelined)
            for turn in self.pending
        ):
            turn = self.line.popleft()
            self._take(turn, turn.decision)

    def _take(
        self, turn: Turn, decision: Callable[[GroupShard, TurnContext], Outcome[Any]]
    ) -> None:
        try:
            turn.outcome = decision(self.shard, self.context(turn))
        except ApiError as error:
            turn.answer(error)
            return
        if turn.outcome.records:
            self.pending.append(turn)
        else:
            self._release(turn)

    def _release(self, turn: Turn) -> None:
        outcome = turn.outcome
        if outcome.reply is not LATER:
            turn.answer(outcome.reply)
        for ticket, reply in outcome.answers:
            assert isinstance(ticket, Turn)
            ticket.answer(reply)
        for item in outcome.work:
            assert isinstance(item, ResolveRegexes)
            self.work.append(item)
        if outcome.steps is not None:
            at_once(outcome.steps)
        if outcome.then is not None:
            self._take(turn, outcome.then)

    def settle(self, error: ErrorCode = ErrorCode.none) -> None:
        """Commit the pending records, or fail them with `error`.

        Then decide and commit all requests that wait.
        """
        while self.pending:
            turn = self.pending.pop(0)
            if error is ErrorCode.none:
                self._commit(turn)
                self._release(turn)
            else:
                for ticket in (turn, *(ticket for ticket, _ in turn.outcome.answers)):
                    assert isinstance(ticket, Turn)
                    ticket.answer(error_for(error))
            if not self.pending:
                error = ErrorCode.none
                self._go_on()

    def _commit(self, turn: Turn) -> None:
        """Append and apply the records of a turn, or the end of a transaction."""
        identity: Any = {
            "producer_id": turn.producer_id,
            "transactional": turn.producer_id != NO_PRODUCER_ID,
        }
        if turn.ends is not None:
            key = control_record_key(ControlType.COMMIT if turn.ends else ControlType.ABORT)
            self.log.append(
                encode_batch(
                    [Record(0, 0, key, bytes(6))],
                    base_offset=len(self.log),
                    control=True,
                    **identity,
                )
            )
            list(self.shard.end_transaction(turn.producer_id, committed=turn.ends))
        for record in turn.outcome.records:
            key, value = encode(record)
            _apply(self.shard, key, value, len(self.log), turn.producer_id)
            self.log.append(
                encode_batch([Record(0, 0, key, value)], base_offset=len(self.log), **identity)
            )

    # -- the classic protocol

    def join(
        self,
        name: str,
        *,
        protocols: tuple[tuple[str, bytes], ...] = (("range", subscription("t")),),
        instance: str | None = None,
        session_ms: int = 10_000,
        rebalance_ms: int = 60_000,
        version: int = 9,
        protocol_type: str = "consumer",
    ) -> None:
        client = self.client(name)
        self.ids += 1
        request = JoinRequest(
            member_id=client.member_id,
            group_instance_id=instance,
            client_id=name,
            client_host="/127.0.0.1",
            session_timeout_ms=session_ms,
            rebalance_timeout_ms=rebalance_ms,
            protocol_type=protocol_type,
            protocols=tuple(MemberProtocol(*protocol) for protocol in protocols),
            member_id_required=version >= 4,
            can_skip_assignment=version >= 9,
        )
        told = partial(self._joined, client, client.incarnation, client.member_id)
        self.decide(
            Turn(
                lambda shard, context: shard.join(GROUP, request, context),
                told,
                new_id=str(self.ids),
            )
        )

    def _joined(
        self, client: Client, incarnation: int, member_id: str, reply: JoinReply | ApiError
    ) -> None:
        if isinstance(reply, ApiError):
            reply = JoinReply(error=reply.code, member_id=member_id)
        if client.incarnation != incarnation:
            return
        self.answers.append((client.name, reply))
        if reply.error is ErrorCode.none:
            client.member_id = reply.member_id
            client.generation = reply.generation
            client.protocol = reply.protocol
            client.is_leader = reply.leader == reply.member_id
            client.members = tuple(member.member_id for member in reply.members)
            client.assignment = None
        elif reply.error is ErrorCode.member_id_required:
            client.member_id = reply.member_id
        elif reply.error in (ErrorCode.unknown_member_id, ErrorCode.group_max_size_reached):
            client.member_id = ""
            client.generation = -1

    def sync(
        self,
        name: str,
        *,
        instance: str | None = None,
        assignments: dict[str, bytes] | None = None,
        generation: int | None = None,
    ) -> None:
        client = self.client(name)
        request = SyncRequest(
            member_id=client.member_id,
            group_instance_id=instance,
            generation=client.generation if generation is None else generation,
            protocol_type="consumer",
            protocol=client.protocol,
            assignments={
                self.client(other).member_id: assignment
                for other, assignment in (assignments or {}).items()
            },
        )
        told = partial(self._synced, client, client.incarnation)
        self.decide(Turn(lambda shard, context: shard.sync(GROUP, request, context), told))

    def _synced(self, client: Client, incarnation: int, reply: SyncReply | ApiError) -> None:
        if isinstance(reply, ApiError):
            reply = SyncReply(error=reply.code)
        if client.incarnation == incarnation:
            self.answers.append((client.name, reply))
            if reply.error is ErrorCode.none:
                client.assignment = reply.assignment

    def heartbeat(
        self, name: str, *, instance: str | None = None, generation: int | None = None
    ) -> ErrorCode | None:
        """Return None if the request waits, as the methods below do."""
        client = self.client(name)
        identity = MemberIdentity(client.member_id, instance)
        generation = client.generation if generation is None else generation
        waits = object()
        reply = self.ask(
            lambda shard, context: msgspec.structs.replace(
                shard.heartbeat(GROUP, identity, generation, context), reply=waits
            )
        )
        return ErrorCode.none if reply is waits else _code(reply)

    def leave(self, *leaving: MemberIdentity) -> list[ErrorCode] | None:
        reply = self.ask(lambda shard, context: shard.leave(GROUP, leaving, context))
        return [reply.code] * len(leaving) if isinstance(reply, ApiError) else reply

    # -- offsets

    def commit(
        self,
        name: str | None,
        offset: int,
        *,
        topic: str = "t",
        partition: int = 0,
        metadata: str = "",
        generation: int | None = None,
    ) -> ErrorCode | None:
        client = Client("") if name is None else self.client(name)
        generation = client.generation if generation is None else generation
        return self.commit_as(
            client.member_id, generation, TopicOffset(topic, partition, offset, 3, metadata)
        )

    def commit_as(
        self, member_id: str, generation: int, offset: TopicOffset, *, version: int = 9
    ) -> ErrorCode | None:
        request = CommitRequest(
            member_id=member_id,
            group_instance_id=None,
            generation=generation,
            offsets=(offset,),
            version=version,
        )
        codes: list[ErrorCode | None] = []

        def told(reply: list[ErrorCode] | ApiError) -> None:
            codes.append(_code(reply))
            if codes == [ErrorCode.none]:
                self.acknowledged_max = max(self.acknowledged_max, offset.offset)

        self.decide(
            Turn(
                lambda shard, context: shard.commit(GROUP, request, context),
                told,
                is_pipelined=True,
            )
        )
        return codes[0] if codes else None

    def commit_in_transaction(self, producer_id: int, request: CommitRequest) -> ErrorCode | None:
        codes: list[ErrorCode | None] = []
        decision = lambda shard, context: shard.commit_in_transaction(GROUP, request, context)  # noqa: E731
        self.decide(
            Turn(
                decision,
                lambda reply: codes.append(_code(reply)),
                is_pipelined=True,
                producer_id=producer_id,
            )
        )
        return codes[0] if codes else None

    def end_transaction(self, producer_id: int, *, committed: bool) -> None:
        """Write a marker, which waits for the turn of no group."""
        self.pending.append(
            Turn(lambda shard, context: Outcome(None), producer_id=producer_id, ends=committed)
        )
        if not self.hold:
            self.settle()

    def committed(self, topic: str = "t", partition: int = 0) -> int | None:
        value = self.shard.offsets.of_group(GROUP).get((topic, partition))
        return None if value is None else value.offset

    def delete_offset(self, topic: str) -> ErrorCode | None:
        return _code(self.ask(lambda shard, context: shard.delete_offsets(GROUP, [(topic, 0)])))

    def delete(self) -> ErrorCode | None:
        return _code(
            self.ask(
                lambda shard, context: msgspec.structs.replace(
                    shard.delete_group(GROUP), reply=[ErrorCode.none]
                )
            )
        )

    # -- the consumer protocol

    def consumer(self, name: str) -> Consumer:
        return self.consumers.setdefault(name, Consumer(name, member_id=name))

    def beat(
        self,
        name: str,
        *,
        is_full: bool | None = None,
        epoch: int | None = None,
        is_slow: bool = False,
        **options: Any,
    ) -> HeartbeatReply | ApiError | None:
        """Send a heartbeat with the consumer's state.

        It is a full one while it joins. `options` override fields.

        A slow consumer has not revoked its partitions yet.
        """
        one = self.consumer(name)
        if one.told is not None and not is_slow:
            one.owned = one.told
        epoch = one.epoch if epoch is None else epoch
        is_full = epoch == 0 if is_full is None else is_full
        said: dict[str, Any] = {"owned": one.owned}
        if is_full:
            said |= {"topics": one.topics, "regex": one.regex, "rebalance_timeout_ms": 30_000}
        request = HeartbeatRequest(
            member_id=one.member_id,
            member_epoch=epoch,
            instance_id=one.instance,
            client_id=name,
            client_host="/127.0.0.1",
            **said | options,
        )
        replies: list[HeartbeatReply | ApiError] = []

        def told(reply: HeartbeatReply | ApiError) -> None:
            replies.append(reply)
            if one.member_id == request.member_id:
                _handle_response(one, reply, is_slow=is_slow)

        try:
            check_heartbeat(GROUP, request, self.settings)
        except ApiError as error:
            return error
        self.decide(
            Turn(lambda shard, context: consumer_heartbeat(shard, GROUP, request, context), told)
        )
        return replies[0] if replies else None

    def resolve(self) -> list[str]:
        """Resolve the regular expressions that the shard has asked for, and name them."""
        work = self.work
        self.work = []
        names = list(self.image.topics)
        for item in work:
            version = self.image.offset
            now_ms = START_WALL_MS + self.now_ms + self.ahead_ms
            resolved = {
                regex: ResolvedRegex(
                    frozenset(compile_regex(regex).matches(names)), version, now_ms
                )
                for regex in item.regexes
            }
            self.ask(
                lambda shard, context, resolved=resolved: store_resolved(
                    shard, GROUP, resolved, context
                )
            )  # type: ignore[misc]
        return [regex for item in work for regex in item.regexes]

    def set_topics(self, counts: Mapping[str, int]) -> None:
        former = self.image
        self.image = image_of(counts, self.image.offset + 1)
        deleted = {topic_id(name): name for name in former.topics if name not in counts}
        delta = MetadataDelta(changed_topics=set(counts), deleted_topics=deleted)
        for _ in self.shard.metadata_changed(delta, self.context(None)):
            pass

    def create_again(self, name: str) -> None:
        """Replace a topic by one with the same name and another id."""
        former = self.image.topics[name]
        new_id = uuid.uuid5(former.topic_id, name)
        topics = {**self.image.topics, name: Topic(name, new_id, former.partitions)}
        by_name: Any = PersistentMap(topics)
        names: Any = PersistentMap({topic.topic_id: topic.name for topic in topics.values()})
        self.image = MetadataImage(offset=self.image.offset + 1, topics=by_name, topic_names=names)
        delta = MetadataDelta(changed_topics={name}, deleted_topics={former.topic_id: name})
        list(self.shard.metadata_changed(delta, self.context(None)))

    # -- time and log

    def wait(self, duration_ms: int) -> None:
        """Advance the time and handle every deadline on the way."""
        end_ms = self.now_ms + duration_ms
        while not self.is_busy:
            deadline_ms = self.shard.next_deadline_ms(GROUP)
            if deadline_ms is None or deadline_ms > end_ms:
                break
            self.now_ms = max(self.now_ms, deadline_ms)
            self.expire()
        self.now_ms = end_ms

    def expire(self) -> None:
        self.decide(Turn(lambda shard, context: shard.expire(GROUP, context)))

    def failover(self) -> None:
        """Start a new coordinator. It knows the log, but no uncommitted writes."""
        for turn in self.waiting:
            turn.answer(NotCoordinator())
        self.pending.clear()
        self.line.clear()
        self.work.clear()
        kept = GroupShard()
        deque(self.shard.hand_over(kept), maxlen=0)
        deque(kept.loaded(self.context(None)), maxlen=0)
        self.shard = self._load(self.log)
        for shard in (self._replay(self.log), self._load(_compacted(self.log)), kept):
            assert shard.groups == self.shard.groups, (
                "superseded records, and what only the last coordinator knew, must not matter"
            )
            assert shard.offsets.of_group(GROUP) == self.shard.offsets.of_group(GROUP)
            assert shard.offsets.places(GROUP) == self.shard.offsets.places(GROUP), (
                "pending offsets differ"
            )

    def _load(self, log: Iterable[bytes]) -> GroupShard:
        """Return the state of a new coordinator."""
        newest = LatestPerKey()
        shard = GroupShard()
        deque(newest.read(b"".join(log)), maxlen=0)
        deque(newest.finish(), maxlen=0)
        for stored in (*newest.pending(), *newest.survivors()):
            _apply(shard, stored.key, stored.value, stored.offset, stored.producer_id)
        deque(shard.loaded(self.context(None)), maxlen=0)
        return shard

    def _replay(self, log: Iterable[bytes]) -> GroupShard:
        """Return the state of a coordinator that has seen every record, in the order of the log."""
        shard = GroupShard()
        for batch in log:
            header = parse_header(batch)
            record = decode_batch(batch)[0]
            if header.is_control:
                committed = control_type_of(record) == ControlType.COMMIT
                list(shard.end_transaction(header.producer_id, committed=committed))
            else:
                _apply(shard, record.key or b"", record.value, record.offset, header.producer_id)
        deque(shard.loaded(self.context(None)), maxlen=0)
        return shard


def _apply(
    shard: GroupShard, key: bytes, value: bytes | None, offset: int, producer_id: int
) -> None:
    record = decode(key, value)
    assert record is not None
    if producer_id == NO_PRODUCER_ID:
        shard.replay(record, offset)
    else:
        shard.replay_pending(record, offset, producer_id)


def _code(reply: Any) -> ErrorCode | None:
    """Return the only code of a reply, or the code of an error."""
    if isinstance(reply, ApiError):
        return reply.code
    return None if reply is None else reply[0]


def _handle_response(one: Consumer, reply: HeartbeatReply | ApiError, *, is_slow: bool) -> None:
    """Update a consumer with a response.

    It adds new partitions at once; a slow consumer keeps revoked ones.
    """
    if isinstance(reply, ApiError):
        # A deleted group means that the consumer must join again.
        if reply.code in (
            ErrorCode.fenced_member_epoch,
            ErrorCode.unknown_member_id,
            ErrorCode.group_id_not_found,
        ):
            one.epoch = 0
            one.owned = {}
            one.told = None
        return
    one.epoch = max(reply.member_epoch, 0)
    if reply.member_epoch < 0:
        one.owned = {}
        one.told = None
    elif reply.assignment is not None:
        kept = {
            topic: one.owned.get(topic, frozenset()) | numbers
            for topic, numbers in {**one.owned, **reply.assignment}.items()
        }
        one.owned = kept if is_slow else reply.assignment
        one.told = reply.assignment


def _compacted(batches: Sequence[bytes]) -> list[bytes]:
    """Return what the log cleaner leaves of these batches.

    It reads up to the oldest open transaction.
    """
    open_starts: dict[int, int] = {}
    aborted: list[AbortedTransaction] = []
    for batch in batches:
        header = parse_header(batch)
        if header.is_transactional and not header.is_control:
            open_starts.setdefault(header.producer_id, header.base_offset)
        elif header.is_control and header.producer_id in open_starts:
            start = open_starts.pop(header.producer_id)
            if control_type_of(decode_batch(batch)[0]) == ControlType.ABORT:
                aborted.append(AbortedTransaction(header.producer_id, start, header.base_offset, 0))
    keys = KeyMap(start_offset=0, size_bytes_max=1 << 20)
    keys.transactions.expect(aborted)
    for batch in batches[: min(open_starts.values(), default=len(batches))]:
        deque(keys.learn(parse_header(batch), batch), maxlen=0)
    compaction_filter = CompactionFilter(
        keys, is_last_of_producer=lambda _: False, now_ms=0, delete_retention_ms=0
    )
    compaction_filter.transactions.expect(aborted)
    left = []
    for batch in batches:
        slices = compaction_filter.filter(parse_header(batch), batch, is_last=False)
        try:
            while True:
                next(slices)
        except StopIteration as stop:
            left.append(bytes(stop.value or b""))
    return left
