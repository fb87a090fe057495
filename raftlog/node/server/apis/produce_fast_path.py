"""The fast path of Produce, for ordinary batches to topics that the connection has written to.

Nearly all requests qualify. A connection offers each request here before it calls the router:

1. `take` finds the request's batches with the template of the connection's earlier requests.
2. If all batches are ordinary (see `joint_appends.py`), they are gathered. Otherwise none is, and
   the request goes to `ProduceHandler`, which also reports what is wrong with an invalid request.
3. At the end of the event loop's turn, the gathered batches of all connections are appended. If
   their partitions are still flushing earlier batches, they are held until those are answered.
4. When all batches of a request have their acks or an error, its response is queued. The responses
   of a connection are sent together at the end of the turn.

The order is preserved: a log appends its gathered batches before anything else, and a connection
sends its responses in the order of its requests.

Requests of other APIs are offered to the fast path for followers, fetch_in_sync.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from time import perf_counter
from typing import Final

from raftlog.base.environment import Clock
from raftlog.base.ids import (
    INTERNAL_TOPICS,
    MIRROR_TRANSACTIONAL_ID,
    NO_TIMESTAMP,
    Offset,
    TopicName,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import FRAME_LENGTH, MalformedFrame
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.primitives import INT16
from raftlog.base.protocol.produce import (
    ProducedPartition,
    ProduceRequest,
    Topic,
    parse_produce_request,
    wait_limit_ms,
)
from raftlog.base.protocol.produce_templates import FoundBatch, ProduceTemplate
from raftlog.node.broker.replication.joint_appends import GATHERED_BYTES_MAX, JointAppends
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.network.connection import RequestContext, ServerConnection, Slot
from raftlog.node.server.apis.fetch_in_sync import LastReplicaFetch
from raftlog.node.server.apis.produce import BATCHES_AT_ONCE_MAX, ProduceHandler
from raftlog.node.server.apis.produce_returning_clients import ReturningClients
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.router import Router

# The fast path copies each request. Java's client puts 1 MiB of batches into one at most.
REQUEST_BYTES_MAX: Final = 1024 * 1024 + 64 * 1024
# A larger request that misses the fast path was copied, and perhaps parsed or validated, in vain.
# The connection's next large requests are probably alike, so some are not tried.
SMALL_REQUEST_BYTES_MAX: Final = 256 * 1024
SKIPS_AFTER_MISS: Final = 8
TOPICS_MAX: Final = 512  # For each connection. Each takes about 300 bytes.
HEADER_BYTES_MAX: Final = 1024  # A connection keeps a copy, outside the memory budget.
VERSION_MIN: Final = 7  # `ProduceHandler` refuses zstd in older versions.
# Batches are held behind a flush for at most this long, so that a stuck follower does not postpone
# the start of their timeouts. It is longer than a flush of a slow disk.
HOLD_S_MAX: Final = 0.05

_PRODUCE: Final = INT16.pack(ApiKey.PRODUCE)

type _Partitions = Mapping[int, Partition]  # The hosted partitions of one topic, by their index.
_NO_OFFSETS: Final = (-1, -1)


class KnownProducer:
    """What a connection's produce requests have in common, and the topics that it may write to."""

    __slots__ = (
        "acks",
        "acls",
        "asks_for_one",
        "body_offset",
        "context",
        "is_transactional",
        "produce",
        "template",
    )

    def __init__(
        self,
        produce: ProduceFastPath,
        frame: bytes,
        body_offset: int,
        context: RequestContext,
        request: ProduceRequest,
        acls: object,
        acks: int,
    ) -> None:
        self.produce = produce
        self.template: ProduceTemplate[_Partitions] = ProduceTemplate(
            frame, body_offset, context.api_version
        )
        # All matching requests share this context. It has the correlation id of the first one.
        self.context = context
        self.body_offset = body_offset
        self.acls = acls  # The value of `Access.acls` when the topics were authorized.
        self.acks = acks, wait_limit_ms(request)
        self.asks_for_one = request.acks == 1
        self.is_transactional = request.transactional_id is not None

    def is_like(self, other: KnownProducer) -> bool:
        """True if the authorization of this object's topics also holds for the other's request."""
        return (
            self.template.begins_alike(other.template)
            and self.acls is other.acls
            and self.acks == other.acks
            and self.context.principal is other.context.principal
        )


class FastPathRequest(Slot):
    """A produce request whose batches were gathered.

    With one batch, the request itself is the `Sender` that learns the outcome of the append. With
    several batches, each has a `FastPathBatch` as its sender.
    """

    __slots__ = ("acks", "batches", "correlation_id", "last", "size_bytes")

    def __init__(
        self,
        last: KnownProducer,
        correlation_id: int,
        batches: list[FoundBatch[_Partitions]],
        size_bytes: int,
    ) -> None:
        # These four lines repeat `Slot.__init__`, because calling it would cost 0.2 µs.
        self.context = last.context
        self.arrived_s = perf_counter()
        self.future = None
        self.is_done = False
        self.last = last
        self.acks = last.acks
        self.correlation_id = correlation_id
        self.batches = batches
        self.size_bytes = size_bytes

    def acknowledged(self, first_offset: Offset, log_start_offset: Offset) -> None:
        last = self.last
        if self.context.connection.notices:
            last.produce.answer_outcomes(self, [(first_offset, log_start_offset)], {})
            return
        topic, index, _, _ = self.batches[0]
        last.produce.answer(
            self,
            last.template.encode_one(
                self.correlation_id, topic, index, first_offset, log_start_offset
            ),
        )

    def failed(self, error: Exception) -> None:
        self.last.produce.answer_outcomes(self, [_NO_OFFSETS], {0: error})


class Outcomes:
    """The offsets or the error of each batch of a request. The last outcome answers the request."""

    __slots__ = ("errors", "left", "offsets", "request")

    def __init__(self, request: FastPathRequest) -> None:
        self.request = request
        self.left = len(request.batches)
        self.offsets: list[tuple[Offset, Offset]] = [_NO_OFFSETS] * self.left
        self.errors: dict[int, Exception] = {}

    def count_one(self) -> None:
        self.left -= 1
        if not self.left:
            self.request.last.produce.answer_outcomes(self.request, self.offsets, self.errors)


class FastPathBatch:
    """The `Sender` of one batch in a request that has several."""

    __slots__ = ("_outcomes", "_place", "acks")

    def __init__(self, outcomes: Outcomes, place: int) -> None:
        self.acks = outcomes.request.acks
        self._outcomes = outcomes
        self._place = place

    def acknowledged(self, first_offset: Offset, log_start_offset: Offset) -> None:
        self._outcomes.offsets[self._place] = (first_offset, log_start_offset)
        self._outcomes.count_one()

    def failed(self, error: Exception) -> None:
        self._outcomes.errors[self._place] = error
        self._outcomes.count_one()

    def timeout_left_ms(self, timeout_ms: int) -> int:
        return self._outcomes.request.timeout_left_ms(timeout_ms)


class ProduceFastPath:
    """A `FastPath` that gathers the produce requests of all connections in one turn of the loop."""

    def __init__(
        self,
        replicas: ReplicaManager,
        clock: Clock,
        handler: ProduceHandler,
        router: Router,
        quotas: QuotaMeter,
        access: Access | None,
    ) -> None:
        self._replicas = replicas
        self._purgatory = replicas.purgatory
        self._handler = handler
        self._router = router
        self._quotas = quotas
        self._access = access
        self._loop = asyncio.get_running_loop()
        self._appends = JointAppends(replicas, clock)
        self._answered: dict[ServerConnection, None] = {}
        self._is_scheduled = False
        self._answers = 0  # Requests that are answered at the end of the turn.
        self._returning = ReturningClients()
        self._is_holding = False  # The gathered batches wait for the answers to earlier ones.
        self._hold_timer: asyncio.TimerHandle | None = None

    def take(self, connection: ServerConnection, frame: memoryview) -> Slot | None:
        """Gather all batches of a request, or return None if it must take the general path.

        This runs for every request, so its steps are not separate functions.
        """
        last: KnownProducer | None = connection.last_produced
        size_bytes = len(frame)
        if size_bytes > SMALL_REQUEST_BYTES_MAX:
            if size_bytes > REQUEST_BYTES_MAX:
                return None
            if connection.large_requests_to_skip:
                connection.large_requests_to_skip -= 1
                return None
            connection.large_requests_to_skip = SKIPS_AFTER_MISS  # Undone below, unless it misses.

        # Parse and authorize the request only if it does not fit the template, or if the ACLs have
        # changed, or `early.acks.enable`.
        copy = frame.tobytes()
        found = None if last is None else last.template.find_batches(copy, BATCHES_AT_ONCE_MAX)
        if (
            found is None
            or last is None
            or (self._access is not None and last.acls is not self._access.acls)
            or (last.asks_for_one and self._replicas.required_acks(1) != last.acks[0])
        ):
            if not copy.startswith(_PRODUCE):
                follower: LastReplicaFetch | None = connection.last_replica_fetch
                return None if follower is None else follower.take(copy)
            last = connection.last_produced = self._learn(connection, copy)
            found = None if last is None else last.template.find_batches(copy, BATCHES_AT_ONCE_MAX)
            if last is None or found is None:
                return None

        # A client with a quota on request time takes the general path, which measures that time.
        if (
            self._router.measure is not None
            and self._quotas.limits_of(last.context).request is not None
        ):
            return None

        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._end_turn)
        appends = self._appends
        if appends.size_bytes + size_bytes > GATHERED_BYTES_MAX:
            appends.append()

        correlation_id, batches = found
        request = FastPathRequest(last, correlation_id, batches, size_bytes)
        if len(batches) == 1:
            topic, index, start, end = batches[0]
            partition = topic.value.get(index)
            if partition is None or not appends.take(
                partition, copy, start, end, request, last.is_transactional
            ):
                _forget_unless_leader(connection, partition)
                return None
        elif not self._take_several(request, copy):
            return None
        if size_bytes > SMALL_REQUEST_BYTES_MAX:
            connection.large_requests_to_skip = 0
        self._returning.came += 1
        return request

    def _take_several(self, request: FastPathRequest, frame: bytes) -> bool:
        """Gather all batches of a request, or none."""
        last = request.last
        appends = self._appends
        outcomes = Outcomes(request)
        taken: list[Partition] = []
        for place, (topic, index, start, end) in enumerate(request.batches):
            partition = topic.value.get(index)
            if partition is None or not appends.take(
                partition, frame, start, end, FastPathBatch(outcomes, place), last.is_transactional
            ):
                _forget_unless_leader(last.context.connection, partition)
                # The general path handles the whole request, and would append these a second time.
                for each in taken:
                    appends.give_back(each)
                return False
            taken.append(partition)
        return True

    def _learn(self, connection: ServerConnection, frame: bytes) -> KnownProducer | None:
        """Parse and authorize a request, and add its topics to those that the connection knows.

        Return None if requests like this one must take the general path.
        """
        try:
            api_key, version, correlation_id, client_id, body_offset = parse_request_header(frame)
            if not self._router.is_open or body_offset > HEADER_BYTES_MAX:
                return None
            _, version_max = self._router.advertised[api_key]
            if not VERSION_MIN <= version <= version_max:
                return None
            request = parse_produce_request(memoryview(frame)[body_offset:], version)
        except MalformedFrame:
            return None
        if request.acks not in (-1, 1) or request.transactional_id == MIRROR_TRANSACTIONAL_ID:
            return None
        if request.batch_count > BATCHES_AT_ONCE_MAX:
            return None
        context = RequestContext(
            connection,
            api_key,
            version,
            correlation_id,
            client_id,
            connection.listener_name,
            connection.principal,
        )
        acls = None if self._access is None else self._access.acls
        acks = self._replicas.required_acks(request.acks)
        known = KnownProducer(self, frame, body_offset, context, request, acls, acks)
        last: KnownProducer | None = connection.last_produced
        if last is not None and last.is_like(known) and len(last.template.topics) < TOPICS_MAX:
            known = last
        for topic, items in request.topics:
            partitions = self._replicas.partitions_of(topic)
            first = partitions.get(items[0][0]) if items else None
            if first is None or first.leading is None:
                return None
            if not self._may_write(context, first.name.topic, request.transactional_id):
                return None
            known.template.add(topic, partitions)
        return known

    def _may_write(
        self, context: RequestContext, topic: TopicName, transactional_id: str | None
    ) -> bool:
        return topic not in INTERNAL_TOPICS and (
            self._access is None or self._access.may_produce(context, topic, transactional_id)
        )

    def answer(self, request: FastPathRequest, frame: bytes) -> None:
        """Send a response at the end of the turn. `frame` begins with its length."""
        connection = request.context.connection
        if self._router.measure is None:
            connection.answer(request, frame)
        else:
            body_bytes = request.size_bytes - request.last.body_offset
            connection.answer(
                request,
                self._quotas.charge_produced(
                    request.context, [frame[FRAME_LENGTH.size :]], body_bytes
                ),
            )
        self._answered[connection] = None
        self._answers += 1
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._end_turn)

    def answer_outcomes(
        self,
        request: FastPathRequest,
        offsets: Sequence[tuple[Offset, Offset]],
        errors: Mapping[int, Exception],
    ) -> None:
        """Answer a request with several batches, with errors, or with news of a vanished broker.

        `offsets` has the first offset and the log start offset of each batch, and `errors` the
        error of each failed one by its place in the request.
        """
        last = request.last
        batches = request.batches
        if not errors and not last.context.connection.notices:
            self.answer(request, last.template.encode(request.correlation_id, batches, offsets))
            return

        topics: list[tuple[Topic, list[ProducedPartition]]] = []
        for place, (known, index, _, _) in enumerate(batches):
            if not topics or topics[-1][0] != known.topic:
                topics.append((known.topic, []))
            first_offset, log_start_offset = offsets[place]
            topics[-1][1].append(
                self._handler.refused(known.topic, index, errors[place])
                if place in errors
                else ProducedPartition(index, 0, first_offset, NO_TIMESTAMP, log_start_offset)
            )
        response = self._handler.encode(last.context, topics, correlation_id=request.correlation_id)
        self.answer(request, FRAME_LENGTH.pack(len(response)) + response)

    def _end_turn(self) -> None:
        """Append the gathered batches, unless more can join them without delaying a response."""
        self._appends.turn_work = 0
        if self._answered:  # A response that is ready is never delayed.
            if self._is_holding:
                self._release()
                return
        elif self._returning.expected and self._returning.are_coming(self._loop.time()):
            self._loop.call_soon(self._end_turn)
            return
        elif self._appends.are_behind_flushes():
            self._hold()
            return
        self._is_scheduled = False
        self._finish_and_wake_followers()

    def _hold(self) -> None:
        """Keep the gathered batches until the next response is ready.

        Their flush could not start earlier. If they were appended now, it would start just before
        the answered clients return. So the clients would split into groups that wait for each
        other's flushes. With 10 clients, holding serves 1.3 to 1.6 times as many requests.
        """
        self._is_scheduled = False
        self._is_holding = True
        if self._hold_timer is None:
            self._hold_timer = self._loop.call_later(HOLD_S_MAX, self._finish_and_wake_followers)

    def _release(self) -> None:
        """Send the ready responses first, so that their clients can join the held batches."""
        self._is_holding = False
        self._returning.answered(self._answers, are_others_waiting=True)
        self._send_answers()
        self._loop.call_soon(self._end_turn)

    def _finish_and_wake_followers(self) -> None:
        # The followers usually get the new records in this turn of the loop, not in the next.
        self._purgatory.hold()
        try:
            self.finish()
        finally:
            if self._appends.shares_flush:
                # The flush begins in the next turn, and goes first here. With 10 clients, that
                # serves 7 % more requests. A lone client would lose as much.
                self._loop.call_soon(self._purgatory.answer_ready)
            else:
                self._purgatory.answer_ready()

    def finish(self) -> None:
        """Append the gathered batches, then send the ready responses, one call per connection."""
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
            self._is_holding = False
        # The requests that are answered at this point have waited for followers or for the disk.
        waited = self._answers
        # The append answers the requests that need not wait. Their responses are sent below, so
        # `answer` must not schedule another turn for them.
        was_scheduled = self._is_scheduled
        self._is_scheduled = True
        try:
            self._appends.append()
        finally:
            self._is_scheduled = was_scheduled
        self._returning.answered(waited)
        self._send_answers()

    def _send_answers(self) -> None:
        self._answers = 0
        answered = self._answered
        self._answered = {}
        for connection in answered:
            connection.send_answers()


def _forget_unless_leader(connection: ServerConnection, partition: Partition | None) -> None:
    """Forget the connection's topics if this broker does not lead the partition.

    The topic may have been deleted and created again, so that the remembered partitions are stale.
    """
    if partition is None or partition.leading is None:
        connection.last_produced = None
