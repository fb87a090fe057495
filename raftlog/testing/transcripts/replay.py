"""Replays a transcript: another cluster gets the same requests, and the answers that differ are
found.

A request is sent when all requests are answered whose responses the client had when it sent this
one. The replay does not wait for the time that has passed between them. Ids that the cluster gives
out are put into later requests: producers, members, topics. Each request goes to the node that has
to answer it in this cluster. Some requests are not sent:

- logins, telemetry, questions about leader epochs, and requests with passwords or tokens
- those that had no effect, because of a fault or because a node was not ready; clients have
  repeated them
- fetches without records
"""

from __future__ import annotations

import asyncio
import sys
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.errors import ErrorCode, UnsupportedVersion
from raftlog.network.peer_login import Login
from raftlog.network.peers import PeerUnreachable
from raftlog.protocol.apis import ApiKey, api_name
from raftlog.protocol.batches import decode_records
from raftlog.protocol.messages import Fields, decode_request, encode_request_body
from raftlog.testing.transcripts.facts import PASSING, Fact, facts_of, text_of
from raftlog.testing.transcripts.ids import ReplayedIds
from raftlog.testing.transcripts.recording import Exchange
from raftlog.testing.transcripts.target import Target, group_of

# A different answer to a question may become the expected one within this time.
DIFFERENT_S_MAX: Final = 5
NOT_READY_S_MAX: Final = 30  # A node may not be ready for a request within this time.
# After a request has waited that long in vain, the next ones wait no longer than this.
NEXT_WAIT_S_MAX: Final = 0.2
PAUSE_S: Final = 0.05
DIFFERENCES_MAX: Final = 20  # Later ones mostly follow from the first.
SHOWN_CHARACTERS_MAX: Final = 60  # Per key or value of a record.
FETCH_BYTES_MAX: Final = 1024 * 1024
FETCH_WAIT_MS: Final = 500
TOPIC_IDS_FROM: Final = 13  # The first version of Fetch without topic names.

Records: TypeAlias = "dict[int, tuple[Any, ...]]"  # Key, value and headers by offset.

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
_QUESTIONS: Final = frozenset(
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
    """Send the requests of a transcript to another cluster.

    Return the differences, up to DIFFERENCES_MAX.

    `topic_names` has the names by the recorded ids. Raises RaftlogError if there is no cluster at
    this address.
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
        self._has_waited_in_vain = False
        self._exchanges = exchanges
        self._topic_names = topic_names  # By the recorded ids.
        self._ids = ReplayedIds(self._topic_names)
        self._target = target
        # The last request of each recorded connection.
        self._last: dict[int, asyncio.Task[None]] = {}

    async def run(self) -> None:
        # When the response was recorded, and the same request now.
        open_: list[tuple[int, asyncio.Task[None]]] = []
        try:
            for exchange in self._exchanges:
                due = [task for answered, task in open_ if answered < exchange.sent]
                await asyncio.gather(*due)
                open_ = [(answered, task) for answered, task in open_ if answered >= exchange.sent]
                if len(self.differences) >= DIFFERENCES_MAX:
                    return
                if self._is_sent(exchange):
                    task = asyncio.create_task(
                        self._take_turn(exchange, self._last.get(exchange.connection))
                    )
                    self._last[exchange.connection] = task
                    open_.append(
                        (sys.maxsize if exchange.answered is None else exchange.answered, task)
                    )
            await asyncio.gather(*(task for answered, task in open_ if answered < sys.maxsize))
        finally:
            for _, task in open_:
                task.cancel()
            await asyncio.gather(*(task for _, task in open_), return_exceptions=True)

    def _is_sent(self, exchange: Exchange) -> bool:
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
        errors = (
            []
            if response is None
            else [fact.value for fact in facts_of(response, {}) if not fact.label and fact.value]
        )
        return (
            exchange.api_key == ApiKey.METADATA or not errors or not _NOT_READY.issuperset(errors)
        )

    async def _take_turn(self, exchange: Exchange, former: asyncio.Task[None] | None) -> None:
        """Kafka handles the requests of a connection one after the other."""
        if former is not None:
            await asyncio.wait([former])
        try:
            await (
                self._fetch(exchange)
                if exchange.api_key == ApiKey.FETCH
                else self._repeat(exchange)
            )
        except (PeerUnreachable, UnsupportedVersion) as error:
            self._note(exchange, "a response", str(error))

    async def _repeat(self, exchange: Exchange) -> None:
        """Send a request, again if the cluster is not ready for it.

        Note the difference to the recorded answer.
        """
        recorded = exchange.decoded_response()
        if recorded is not None and exchange.fault == "refused":
            recorded.responses = _served(exchange)
        expected = None if recorded is None else _comparable([recorded], self._topic_names)
        if expected is not None and not _NOT_READY.isdisjoint(fact.value for fact in expected):
            expected = None  # Such as the first answer about a topic that it has just created.
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        while True:
            answers, found = await self._ask(exchange)
            if (
                expected is None
                or found == expected
                or (exchange.api_key == ApiKey.METADATA and expected < found)
            ):
                break
            patience_s = self._patience_s(exchange, found)
            if loop.time() - began_s >= patience_s:
                self._has_waited_in_vain |= patience_s > 0
                self._note(
                    exchange, text_of(sorted(expected - found)), text_of(sorted(found - expected))
                )
                break
            await asyncio.sleep(PAUSE_S)
            await self._target.look()
        if exchange.api_key in (ApiKey.CREATE_TOPICS, ApiKey.METADATA):
            await self._target.look()  # There may be a new topic.
        if recorded is not None and len(answers) == 1:
            self._ids.learn(recorded, answers[0], group_of(exchange.decoded_request()))

    def _patience_s(self, exchange: Exchange, found: set[Fact]) -> float:
        """Return for how long a request with this answer is repeated."""
        is_ready = _NOT_READY.isdisjoint(fact.value for fact in found)
        if is_ready and exchange.api_key not in _QUESTIONS:
            return 0
        return (
            NEXT_WAIT_S_MAX
            if self._has_waited_in_vain
            else DIFFERENT_S_MAX
            if is_ready
            else NOT_READY_S_MAX
        )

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
        for topic in request.topics if exchange.api_key == ApiKey.CREATE_TOPICS else ():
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
                self._note(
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
        limit_s = NEXT_WAIT_S_MAX if self._has_waited_in_vain else DIFFERENT_S_MAX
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
            news = [records for answer in answers for _, _, records in _fetched(answer)]
            if not news:
                await asyncio.sleep(PAUSE_S)  # An error comes at once.
                await self._target.look()  # The leader may have changed.
            for records in news:
                found.update(records)
        self._has_waited_in_vain |= max(expected) not in found
        return found

    def _note(self, exchange: Exchange, recorded: str, answer: str) -> None:
        request = (
            f"{api_name(exchange.api_key)} "
            f"{text_of(facts_of(exchange.decoded_request(), self._topic_names))}"
        )
        self.differences.append(
            Difference(request, recorded or "nothing more", answer or "nothing more")
        )


def _served(exchange: Exchange) -> tuple[Fields, ...]:
    """Return the topics in the response to a Produce request that a fault has not refused.

    They were written.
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
    """Return the facts that must be equal.

    Internal topics may have been created at another moment.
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
                yield (
                    topic,
                    partition,
                    {
                        record.offset: (record.key, record.value, record.headers)
                        for record in records
                    },
                )


def _shown(record: tuple[Any, ...] | None) -> str:
    if record is None:
        return "no record"
    return ", ".join(
        f"{name} {str(value)[:SHOWN_CHARACTERS_MAX]}"
        for name, value in zip(("key", "value", "headers"), record, strict=True)
        if value
    )
