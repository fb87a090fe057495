"""Replays a transcript: sends its requests to another cluster, and reports responses that differ.

The replay keeps the recorded order, but not the pauses. A request waits for all responses that had
arrived before it was sent in the recording. The producer, member and topic ids that the cluster
assigns are put into later requests. Each request goes to its leader or coordinator in this cluster.

Some requests are not sent:

- logins, telemetry, OffsetForLeaderEpoch, and requests with passwords or tokens
- requests that had no effect, because of a fault or because a node was not ready: the recording
  also has the client's retry
- fetches that returned no records
"""

from __future__ import annotations

import asyncio
import sys
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.background import cancel_and_wait
from raftlog.base.errors import ErrorCode, UnsupportedVersion
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.batches import decode_records
from raftlog.base.protocol.messages import Fields, decode_request, encode_request_body
from raftlog.node.network.peer_login import Login
from raftlog.node.network.peers import PeerUnreachable
from raftlog.testing.transcripts.facts import PASSING, Fact, facts_of, text_of
from raftlog.testing.transcripts.ids import ReplayedIds
from raftlog.testing.transcripts.recording import Exchange
from raftlog.testing.transcripts.target import Target, group_of

# A read-only request is retried for this long, because its response may become the expected one.
DIFFERENT_S_MAX: Final = 5
NOT_READY_S_MAX: Final = 30  # A request is retried for this long while its node is not ready.
# Once one request has used up its time, later requests are retried only for this long.
NEXT_WAIT_S_MAX: Final = 0.2
PAUSE_S: Final = 0.05
DIFFERENCES_MAX: Final = 20  # Later ones mostly follow from the first.
SHOWN_CHARACTERS_MAX: Final = 60  # Per key or value of a record.
FETCH_BYTES_MAX: Final = 1024 * 1024
FETCH_WAIT_MS: Final = 500
TOPIC_IDS_FROM: Final = 13  # The first version of Fetch without topic names.

type Records = dict[int, tuple[Any, ...]]  # Key, value and headers by offset.

_NOT_SENT: Final = frozenset(
    {
        ApiKey.API_VERSIONS,
        ApiKey.SASL_HANDSHAKE,
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        ApiKey.GET_TELEMETRY_SUBSCRIPTIONS,
        ApiKey.PUSH_TELEMETRY,
        ApiKey.LIST_GROUPS,
        ApiKey.LIST_TRANSACTIONS,
        ApiKey.DESCRIBE_LOG_DIRS,
    }
)
_READ_ONLY: Final = frozenset(
    {
        ApiKey.METADATA,
        ApiKey.LIST_OFFSETS,
        ApiKey.OFFSET_FETCH,
        ApiKey.HEARTBEAT,
        ApiKey.DESCRIBE_GROUPS,
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        ApiKey.DESCRIBE_CONFIGS,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        ApiKey.DESCRIBE_PRODUCERS,
        ApiKey.DESCRIBE_TRANSACTIONS,
    }
)
# The node could not answer yet, or is not the right one any more. Clients repeat the request.
_NOT_READY: Final = frozenset(
    code.name.upper()
    for code in (
        ErrorCode.leader_not_available,
        ErrorCode.not_leader_or_follower,
        ErrorCode.request_timed_out,
        ErrorCode.network_exception,
        ErrorCode.coordinator_load_in_progress,
        ErrorCode.coordinator_not_available,
        ErrorCode.not_coordinator,
        ErrorCode.not_controller,
        ErrorCode.not_enough_replicas,
        ErrorCode.kafka_storage_error,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.unknown_leader_epoch,
        ErrorCode.unstable_offset_commit,
        ErrorCode.concurrent_transactions,
        ErrorCode.rebalance_in_progress,
        ErrorCode.unknown_topic_or_partition,
        ErrorCode.unknown_topic_id,
    )
)


class Difference(NamedTuple):
    """The other cluster has answered a request differently."""

    request: str
    recorded: str
    answer: str

    def __str__(self) -> str:
        return f"{self.request}\n  recorded: {self.recorded}\n  now:      {self.answer}"


async def replay(
    exchanges: Sequence[Exchange],
    topic_names: Mapping[uuid.UUID, str],
    bootstrap_servers: str,
    login: Login | None = None,
) -> list[Difference]:
    """Send the requests of a transcript to another cluster, and return the differences.

    The replay stops after DIFFERENCES_MAX of them. `topic_names` maps the recorded topic ids to
    names. Raises RaftlogError if there is no cluster at this address.
    """
    target = Target(bootstrap_servers, login)
    run = _Replay(exchanges, topic_names, target)
    try:
        await target.look()
        await run.run()
    finally:
        target.close()
    return run.differences


class _Replay:
    def __init__(
        self, exchanges: Sequence[Exchange], topic_names: Mapping[uuid.UUID, str], target: Target
    ) -> None:
        self.differences: list[Difference] = []
        self._has_timed_out = False
        self._exchanges = exchanges
        self._topic_names = topic_names  # By the recorded ids.
        self._ids = ReplayedIds(self._topic_names)
        self._target = target
        # The last request of each recorded connection.
        self._last: dict[int, asyncio.Task[None]] = {}

    async def run(self) -> None:
        # The sequence number of the recorded response, and the task that replays its request.
        in_flight: list[tuple[int, asyncio.Task[None]]] = []
        try:
            for exchange in self._exchanges:
                due = [task for answered, task in in_flight if answered < exchange.sent]
                await asyncio.gather(*due)
                in_flight = [
                    (answered, task) for answered, task in in_flight if answered >= exchange.sent
                ]
                if len(self.differences) >= DIFFERENCES_MAX:
                    return
                if self._is_sent(exchange):
                    previous = self._last.get(exchange.connection)
                    task = asyncio.create_task(self._replay_after(exchange, previous))
                    self._last[exchange.connection] = task
                    # Nothing waits for a request that the recording has no response for.
                    answered = sys.maxsize if exchange.answered is None else exchange.answered
                    in_flight.append((answered, task))
            await asyncio.gather(*(task for answered, task in in_flight if answered < sys.maxsize))
        finally:
            await cancel_and_wait([task for _, task in in_flight])

    def _is_sent(self, exchange: Exchange) -> bool:
        """True if the request is replayed. The module's docstring lists the exceptions."""
        if (
            exchange.request is None
            or exchange.api_key in _NOT_SENT
            or exchange.fault == "disconnected"
        ):
            return False
        if exchange.fault == "refused":
            return exchange.api_key == ApiKey.PRODUCE and bool(_served(exchange))
        response = exchange.decoded_response()
        if exchange.api_key == ApiKey.FETCH:
            return response is not None and any(True for _ in _fetched(response))
        facts = () if response is None else facts_of(response, {})
        errors = [fact.value for fact in facts if not fact.label and fact.value]
        was_not_ready = bool(errors) and _NOT_READY.issuperset(errors)
        return exchange.api_key == ApiKey.METADATA or not was_not_ready

    async def _replay_after(self, exchange: Exchange, previous: asyncio.Task[None] | None) -> None:
        """Replay a request after the previous one of its connection, as Kafka orders them."""
        if previous is not None:
            await asyncio.wait([previous])
        try:
            if exchange.api_key == ApiKey.FETCH:
                await self._fetch(exchange)
            else:
                await self._repeat(exchange)
        except (PeerUnreachable, UnsupportedVersion) as error:
            self._add_difference(exchange, "a response", str(error))

    async def _repeat(self, exchange: Exchange) -> None:
        """Send a request, retry while the cluster is not ready, and compare the response."""
        recorded = exchange.decoded_response()
        if recorded is not None and exchange.fault == "refused":
            recorded.responses = _served(exchange)
        expected = None if recorded is None else _comparable([recorded], self._topic_names)
        if expected is not None and not _NOT_READY.isdisjoint(fact.value for fact in expected):
            # Do not compare a transient state, such as that of a topic that was just created.
            expected = None
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        while True:
            answers, found = await self._ask(exchange)
            if expected is None or found == expected:
                break
            # The target may have more topics than the recorded cluster.
            if exchange.api_key == ApiKey.METADATA and expected < found:
                break
            retry_time_s = self._retry_time_s(exchange, found)
            if loop.time() - began_s >= retry_time_s:
                self._has_timed_out |= retry_time_s > 0
                self._add_difference(
                    exchange, text_of(sorted(expected - found)), text_of(sorted(found - expected))
                )
                break
            await asyncio.sleep(PAUSE_S)
            await self._target.look()
        if exchange.api_key in (ApiKey.CREATE_TOPICS, ApiKey.METADATA):
            await self._target.look()  # There may be a new topic.
        if recorded is not None and len(answers) == 1:
            self._ids.learn(recorded, answers[0], group_of(exchange.decoded_request()))

    def _retry_time_s(self, exchange: Exchange, found: set[Fact]) -> float:
        """Return how long to retry a request that has got this unexpected response."""
        is_ready = _NOT_READY.isdisjoint(fact.value for fact in found)
        if is_ready and exchange.api_key not in _READ_ONLY:
            return 0
        if self._has_timed_out:
            return NEXT_WAIT_S_MAX
        return DIFFERENT_S_MAX if is_ready else NOT_READY_S_MAX

    async def _ask(self, exchange: Exchange) -> tuple[list[Fields], set[Fact]]:
        """Return the answers of the nodes, and the facts in them."""
        request = exchange.decoded_request()
        if exchange.fault == "refused":
            served = [_identity(topic) for topic in _served(exchange)]
            request.topic_data = tuple(
                topic for topic in request.topic_data if _identity(topic) in served
            )
        self._ids.put_into(request, self._target.topic_id_of, group_of(request))
        if exchange.api_key == ApiKey.PRODUCE:
            request.acks = request.acks or 1  # With 0 there is no response to wait for.
        if exchange.api_key == ApiKey.CREATE_TOPICS:
            for topic in request.topics:
                topic.replication_factor = min(topic.replication_factor, self._target.size)
        answers = await self._target.ask(
            exchange.connection, exchange.client_id, exchange.api_key, exchange.api_version, request
        )
        return answers, _comparable(answers, self._target.topic_names)

    async def _fetch(self, exchange: Exchange) -> None:
        """Fetch the recorded records, and compare them one by one."""
        isolation_level = exchange.decoded_request().isolation_level
        response = exchange.decoded_response()
        assert response is not None
        for topic, partition, expected in _fetched(response):
            name = vars(topic).get("topic") or self._topic_names.get(topic.topic_id, "")
            found = await self._records(
                exchange, name, partition.partition_index, expected, isolation_level
            )
            different = next(
                (offset for offset, record in expected.items() if found.get(offset) != record), None
            )
            if different is not None:
                where = f"{name}-{partition.partition_index} offset {different}: "
                self._add_difference(
                    exchange,
                    where + _shown(expected[different]),
                    where + _shown(found.get(different)),
                )

    async def _records(
        self, exchange: Exchange, topic: str, index: int, expected: Records, isolation_level: int
    ) -> Records:
        """Return the records at the expected offsets, as far as there are any."""
        found: Records = {}
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        version = exchange.api_version
        limit_s = NEXT_WAIT_S_MAX if self._has_timed_out else DIFFERENT_S_MAX
        while max(expected) not in found and loop.time() - began_s < limit_s:
            partition = {
                "partition": index,
                "fetch_offset": max(found, default=min(expected) - 1) + 1,
                "partition_max_bytes": FETCH_BYTES_MAX,
            }
            named = (
                {"topic": topic}
                if version < TOPIC_IDS_FROM
                else {"topic_id": self._target.topic_id_of(topic)}
            )
            fields = {
                "max_wait": FETCH_WAIT_MS,
                "min_bytes": 1,
                "isolation_level": isolation_level,
                "topics": [{**named, "partitions": [partition]}],
            }
            request = decode_request(
                ApiKey.FETCH, version, encode_request_body(ApiKey.FETCH, version, fields)
            )
            answers = await self._target.ask(
                exchange.connection, exchange.client_id, ApiKey.FETCH, version, request
            )
            fetched = [records for answer in answers for _, _, records in _fetched(answer)]
            if not fetched:
                await asyncio.sleep(PAUSE_S)  # A failed fetch returns at once: do not spin.
                await self._target.look()  # The leader may have changed.
            for records in fetched:
                found.update(records)
        self._has_timed_out |= max(expected) not in found
        return found

    def _add_difference(self, exchange: Exchange, recorded: str, answer: str) -> None:
        request = (
            f"{api_name(exchange.api_key)} "
            f"{text_of(facts_of(exchange.decoded_request(), self._topic_names))}"
        )
        self.differences.append(
            Difference(request, recorded or "nothing more", answer or "nothing more")
        )


def _served(exchange: Exchange) -> tuple[Fields, ...]:
    """Return the topics of a refused Produce request that were written nevertheless.

    A fault that selects one topic lets the other topics of the request through.
    """
    response = exchange.decoded_response()
    topics = () if response is None else response.responses
    return tuple(
        topic
        for topic in topics
        if not any(partition.error_code for partition in topic.partition_responses)
    )


def _identity(topic: Fields) -> object:
    return vars(topic).get("name") or topic.topic_id


def _comparable(answers: Iterable[Fields], topic_names: Mapping[uuid.UUID, str]) -> set[Fact]:
    """Return the facts that must be equal in the recording and the replay.

    Internal topics are left out, because they may be created at another moment.
    """
    facts = (fact for answer in answers for fact in facts_of(answer, topic_names))
    return {
        fact for fact in facts if fact.label not in PASSING and not fact.subject.startswith("__")
    }


def _fetched(response: Fields) -> Iterator[tuple[Fields, Fields, Records]]:
    """Yield each partition with records, with its topic."""
    for topic in response.responses:
        for partition in topic.partitions:
            if records := decode_records(partition.records or b""):
                by_offset = {
                    record.offset: (record.key, record.value, record.headers) for record in records
                }
                yield topic, partition, by_offset


def _shown(record: tuple[Any, ...] | None) -> str:
    if record is None:
        return "no record"
    return ", ".join(
        f"{name} {str(value)[:SHOWN_CHARACTERS_MAX]}"
        for name, value in zip(("key", "value", "headers"), record, strict=True)
        if value
    )
