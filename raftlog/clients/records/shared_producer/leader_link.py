"""A connection to a leader, and the requests that the shared producer sends on it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.protocol import lone_produce
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.connecting import open_connection
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.lookups import ALL_IN_SYNC, BY_NAME_VERSION_MAX
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import CLIENT_ID, CLIENT_SOFTWARE, WireClient, check

from .queues import NO_ANSWER, Batch
from .waiting import Blocking

# These are librdkafka's defaults. They can be long, because a change of leader ends a request.
REPLICATION_MS_MAX: Final = 30_000
REQUEST_S_MAX: Final = 60.0
TRUSTED_S: Final = 0.1  # After a longer rest, the broker may have closed the connection.
COMPRESSIONS: Final = {each.name.lower(): each for each in Compression}
_LONE_REQUEST: Final = lone_produce.LoneRequest(CLIENT_ID, timeout_ms=REPLICATION_MS_MAX)

type Answer = tuple[int, int | None]  # The error code and the base offset of a batch.
UNANSWERED: Final[Answer] = (NO_ANSWER, None)


class LeaderLink:
    """One thread uses a link. Others may only wake it, and call `abort`."""

    def __init__(self, session: Session, address: Address) -> None:
        self.address = address
        self.waiter = Blocking()
        self.batches: Sequence[Batch] = ()  # Those that are on their way.
        self.used_s = monotonic_s()  # When the last of them were sent.
        self.must_reconnect = False
        self.failure: ClientError | None = None  # Why its last attempt has failed.
        self._session = session
        self._has_fast_path = False
        self._client: WireClient | None = None

    def connect(self) -> None:
        """Make sure that the link is open and logged in. Raises ClientError."""
        if self._client is not None:
            is_trusted = monotonic_s() - self.used_s < TRUSTED_S
            if not self.must_reconnect and (is_trusted or self._client.is_usable()):
                self._client.renew_login()
                return
            self.close()
        session = self._session
        self.must_reconnect = False
        self._client = open_connection(session, self.address, timeout_s=session.timeout_s)
        lowest, highest = self._client.supported_versions().get(ApiKey.PRODUCE, (0, 0))
        self._has_fast_path = lowest <= lone_produce.VERSION <= highest

    def new_producer_id(self) -> int:
        """Ask the leader itself, because another broker may be frozen. Raises ClientError."""
        assert self._client is not None
        request = {"transactional_id": None, "transaction_timeout": REPLICATION_MS_MAX}
        answer = self._client.request(ApiKey.INIT_PRODUCER_ID, request)
        check(answer.error_code, about="getting a producer id")
        return int(answer.producer_id)

    def produce(self) -> list[Answer]:
        """Send `batches`, which have the same acks, and return the answers. Raises ClientError."""
        client = self._client
        assert client is not None
        client.timeout_s = REQUEST_S_MAX
        first = self.batches[0]
        if self._has_fast_path and len(self.batches) == 1 and first.format.acks == "all":
            frame = _LONE_REQUEST.frame(
                first.topic.layout.topic_id, first.partition, encoded(first)
            )
            (response,) = client.exchange(frame, 1)
            try:
                code, offset = lone_produce.result_in(response)
            except MalformedFrame as error:
                raise ClientError(f"{client.address}: {error}") from None
            return [(code, offset if offset >= 0 else None)]
        return self._produce_any(client)

    def _produce_any(self, client: WireClient) -> list[Answer]:
        request = _request_for(self.batches)
        if request["acks"] == 0:
            # With an outdated topic id, the records would be lost without an error.
            client.send(ApiKey.PRODUCE, request, version_max=BY_NAME_VERSION_MAX)
            return [(0, None)] * len(self.batches)

        answers: dict[tuple[object, int], Answer] = {}
        for topic in client.request(ApiKey.PRODUCE, request).responses:
            for result in topic.partition_responses:
                offset = result.base_offset if result.base_offset >= 0 else None
                answers[topic.name or topic.topic_id, result.index] = (
                    int(result.error_code),
                    offset,
                )
        return [
            answers.get((each.topic.name, each.partition))
            or answers.get((each.topic.layout.topic_id, each.partition), UNANSWERED)
            for each in self.batches
        ]

    def keep_alive(self) -> None:
        """Send a small request, so that no firewall forgets the connection."""
        if self._client is not None:
            self._client.timeout_s = self._session.timeout_s
            with suppress(ClientError):  # `connect` notices it.
                self._client.renew_login()
                self._client.request(ApiKey.API_VERSIONS, CLIENT_SOFTWARE, version_max=0)

    def abort(self) -> None:
        """End the running request, and discard what the broker has not received of it."""
        self.must_reconnect = True
        if client := self._client:
            client.abort()

    def close(self) -> None:
        if client := self._client:
            self._client = None
            client.close()


def _request_for(batches: Sequence[Batch]) -> dict[str, Any]:
    topics: dict[str, dict[str, Any]] = {}
    for batch in batches:
        name = batch.topic.name
        if name not in topics:
            # The id makes a broker refuse keys that were placed for an earlier topic of this name.
            topic_id = batch.topic.layout.topic_id
            topics[name] = {"name": name, "topic_id": topic_id, "partition_data": []}
        topics[name]["partition_data"].append({"index": batch.partition, "records": encoded(batch)})
    acks = batches[0].format.acks
    return {
        "transactional_id": None,
        "acks": ALL_IN_SYNC if acks == "all" else acks,
        "timeout": REPLICATION_MS_MAX,
        "topic_data": list(topics.values()),
    }


def encoded(batch: Batch) -> bytes:
    records = []
    for piece in batch.pieces:
        delivery = piece.delivery
        for index in piece.indexes:
            given = delivery.records[index]
            timestamp_ms = given.timestamp_ms or delivery.timestamp_ms
            fields = (0, timestamp_ms, given.key, given.value, given.headers)
            records.append(tuple.__new__(Record, fields))  # `Record(...)` is slower.
    compression = COMPRESSIONS[batch.format.compression]
    if batch.format.acks != "all":
        return encode_batch(records, compression=compression)
    return encode_batch(
        records,
        producer_id=batch.producer_id,
        producer_epoch=batch.epoch,
        base_sequence=batch.sequence,
        compression=compression,
    )
