"""A transactional producer that behaves like the Java client.

It uses the old protocol, or transactions of version 2 (KIP-890).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import GIVE_UP_MS, Client, Gone
from tests.simulation.cluster.groups import Partition, by_topic, coordinator_of

TRANSACTION: Final = 1  # The type of coordinator in FindCoordinator.
TIMEOUT_MS: Final = 4_000
INSIST_MS: Final = 15_000
ABORTED_SHARE: Final = 0.2  # Share of the transactions that clients abort on purpose.
# Share of the requests that the client gives up early, while they may still be in flight.
GIVE_UP_SHARE: Final = 0.1
GIVE_UP_SHARE_OF_WRITES: Final = 0.5
# Share of the writes that the network delivers after the client has given them up.
HELD_SHARE: Final = 0.03
OLD_VERSIONS: Final = {
    ApiKey.INIT_PRODUCER_ID: 4,
    ApiKey.ADD_PARTITIONS_TO_TXN: 3,
    ApiKey.PRODUCE: 11,
    ApiKey.ADD_OFFSETS_TO_TXN: 3,
    ApiKey.TXN_OFFSET_COMMIT: 3,
    ApiKey.END_TXN: 3,
}
NEW_VERSIONS: Final = {
    ApiKey.INIT_PRODUCER_ID: 5,
    ApiKey.PRODUCE: 12,
    ApiKey.TXN_OFFSET_COMMIT: 5,
    ApiKey.END_TXN: 5,
}
# Another producer has taken over, or a coordinator that has been replaced does not know the
# producer yet.
FENCED: Final = frozenset(
    {
        ErrorCode.invalid_producer_epoch,
        ErrorCode.producer_fenced,
        ErrorCode.invalid_producer_id_mapping,
    }
)
ABORTABLE: Final = frozenset(
    {
        ErrorCode.transaction_abortable,
        ErrorCode.illegal_generation,
        ErrorCode.unknown_member_id,
        ErrorCode.stale_member_epoch,
        ErrorCode.group_id_not_found,
    }
)
# Errors that occur while brokers fail. The client sends the request again.
RETRIED: Final = frozenset(
    {
        ErrorCode.concurrent_transactions,
        ErrorCode.coordinator_load_in_progress,
        ErrorCode.coordinator_not_available,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.kafka_storage_error,
        ErrorCode.leader_not_available,
        ErrorCode.network_exception,
        ErrorCode.not_coordinator,
        ErrorCode.not_enough_replicas,
        ErrorCode.not_enough_replicas_after_append,
        ErrorCode.not_leader_or_follower,
        ErrorCode.request_timed_out,
        ErrorCode.unknown_leader_epoch,
        ErrorCode.unknown_topic_or_partition,
    }
)
NOT_EXECUTED: Final = frozenset(
    {ErrorCode.concurrent_transactions, ErrorCode.coordinator_load_in_progress}
)


class Aborted(Exception):
    """The transaction can't be committed. The client aborts it and continues."""


class Fenced(Exception):
    """The client can't continue with its producer epoch, or it has crashed.

    It begins again with InitProducerId.
    """


class TransactionalProducer(Client):
    """Runs one transaction at a time, with one request at a time.

    The old protocol has a known flaw: a late request can belong to the next transaction, because
    the epoch is the same. Like the Java client after a failed batch, the producer then asks for a
    new epoch, here after every request without an answer. Version 2 needs no such care.
    """

    timeout_ms = TIMEOUT_MS

    def __init__(self, *args: Any, transactional_id: str, is_old: bool) -> None:
        super().__init__(*args)
        self.transactional_id = transactional_id
        self._is_old = is_old
        self._producer: tuple[int, int] | None = None
        self._sequences: dict[Partition, int] = {}
        self._in_transaction: set[Partition | str] = set()  # Partitions and groups.
        self._unsure = 0  # Requests of this epoch that may have been executed, or may still arrive.
        self._operation: Any = None
        self._held: list[asyncio.Future[None]] = []  # Late writes.

    @property
    def is_ready(self) -> bool:
        """True if the client has a producer epoch, and has not been fenced."""
        return self._producer is not None

    def begin_as(self, transactional_id: str) -> None:
        """Continue as a producer with another transactional id."""
        self.transactional_id = transactional_id
        self._producer = None

    async def begin_anew(self) -> bool:
        """Get a new epoch as a client that has just started.

        Return False if that is not possible now.
        """
        self._producer = None
        return await self._init()

    async def transact(self, work: Callable[[], Awaitable[bool]]) -> str:
        """Run `work` in a transaction.

        It returns whether to commit. Return "ok" if the transaction is committed, "fail" if not,
        else "info".
        """
        if self._producer is None and not await self._init():
            return "fail"
        self._operation = self.recorder.invoke("transaction", self.process)
        self._in_transaction.clear()
        outcome = "fail"
        unsure = 0
        try:
            if await work():
                outcome = "info"
                unsure = self._unsure
                await self._end(commits=True)
                outcome = "ok"
            else:
                await self._end(commits=False)
        except Aborted:
            if outcome == "info":
                self._producer = None
            else:
                await self._abort()
        except Fenced:
            self._producer = None
        if outcome == "info" and self._unsure == unsure:
            # The coordinator has refused to commit, and no other request to commit was sent.
            outcome = "fail"
        self.recorder.end(self._operation, outcome)
        if self._is_old and self._unsure and self._producer is not None:
            await self._init()
        return outcome

    async def _abort(self) -> None:
        try:
            await self._end(commits=False)
        except Aborted, Fenced:
            self._producer = None

    async def _end(self, *, commits: bool) -> None:
        """Raises Aborted, Fenced."""
        if not self._in_transaction:
            return
        fields = {**self._identity(), "committed": commits}
        answer = await self._coordinate(ApiKey.END_TXN, fields, lambda answer: answer.error_code)
        if not self._is_old:
            self._take_epoch(answer)

    async def _init(self) -> bool:
        """Get a producer id and epoch, or the next epoch.

        Return False if that is not possible now.
        """
        producer_id, epoch = self._producer or (-1, -1)
        fields = {
            "transactional_id": self.transactional_id,
            "transaction_timeout": self.timeout_ms,
            "producer_id": producer_id,
            "producer_epoch": epoch,
        }
        try:
            self._take_epoch(
                await self._coordinate(
                    ApiKey.INIT_PRODUCER_ID, fields, lambda answer: answer.error_code
                )
            )
        except Aborted, Fenced:
            self._producer = None
            return False
        return True

    def _take_epoch(self, answer: Fields) -> None:
        self._producer = (answer.producer_id, answer.producer_epoch)
        self._unsure = 0
        self._sequences.clear()
        self.recorder.producer_given(self.process, self._producer)

    def _identity(self) -> dict[str, Any]:
        assert self._producer is not None
        return {
            "transactional_id": self.transactional_id,
            "producer_id": self._producer[0],
            "producer_epoch": self._producer[1],
        }

    # --- inside a transaction ---------------------------------------------------------------------

    async def send(
        self, topic: str, partition: int, fields_of: Sequence[Mapping[str, Any]]
    ) -> None:
        """Write one record for each element, which has more fields for the history.

        Raises Aborted, Fenced.
        """
        operations = [
            self.recorder.invoke(
                "send",
                self.process,
                partition=f"{topic}-{partition}",
                value=self.recorder.next_value(),
                ordered=True,
                idempotent=True,
                transaction=self._operation.id,
                **fields,
            )
            for fields in fields_of
        ]
        offset = await self.write(
            topic,
            partition,
            [(None, str(operation.fields["value"]).encode()) for operation in operations],
        )
        for index, operation in enumerate(operations):
            self.recorder.end(operation, "ok", offset=offset + index)

    async def write(
        self, topic: str, partition: int, pairs: Sequence[tuple[bytes | None, bytes | None]]
    ) -> int:
        """Write one batch of keys and values, and return its offset. Raises Aborted, Fenced."""
        place = (topic, partition)
        if self._is_old and place not in self._in_transaction:
            wanted = {f"v3_and_below_{name}": value for name, value in self._identity().items()}
            wanted["v3_and_below_topics"] = [{"name": topic, "partitions": [partition]}]
            await self._coordinate(
                ApiKey.ADD_PARTITIONS_TO_TXN,
                wanted,
                lambda answer: (
                    answer.results_by_topic_v3_and_below[0]
                    .results_by_partition[0]
                    .partition_error_code
                ),
            )
        self._in_transaction.add(place)
        assert self._producer is not None
        batch = encode_batch(
            [
                Record(index, 1_700_000_000_000, key, value)
                for index, (key, value) in enumerate(pairs)
            ],
            producer_id=self._producer[0],
            producer_epoch=self._producer[1],
            base_sequence=self._sequences.get(place, 0),
            transactional=True,
        )
        offset = await self._produce(topic, partition, batch)
        self._sequences[place] = self._sequences.get(place, 0) + len(pairs)
        return offset

    async def _produce(self, topic: str, partition: int, batch: bytes) -> int:
        """Return the offset of the batch. Raises Aborted, Fenced."""
        data = [{"name": topic, "partition_data": [{"index": partition, "records": batch}]}]
        fields = {
            "transactional_id": self.transactional_id,
            "acks": -1,
            "timeout": 4_000,
            "topic_data": data,
        }

        async def ask() -> tuple[int, Fields]:
            answer = await self._ask(
                await self.leader_port(topic, partition), ApiKey.PRODUCE, fields
            )
            result = answer.responses[0].partition_responses[0]
            return result.error_code, result

        if self.strays(HELD_SHARE):
            self._unsure += 1
            self._held.append(asyncio.ensure_future(self._deliver_late(ask)))
            raise Aborted("the network holds the write back")
        return (
            await self._insist(
                ApiKey.PRODUCE, ask, forget=lambda: self.forget_leader(topic, partition)
            )
        ).base_offset

    async def _deliver_late(self, ask: Callable[[], Awaitable[object]]) -> None:
        """Deliver a write that the client has given up.

        Meanwhile it has probably aborted the transaction.
        """
        await asyncio.sleep(self.rng.random())
        with contextlib.suppress(Gone, PeerUnreachable):
            await ask()

    async def send_offsets(
        self,
        group: str,
        offsets: Mapping[Partition, int],
        *,
        generation: int = -1,
        member_id: str = "",
    ) -> None:
        """Commit a group's offsets with the transaction. Raises Aborted, Fenced."""
        operation = self.recorder.invoke(
            "commit",
            self.process,
            group=group,
            offsets={
                f"{topic}-{partition}": offset for (topic, partition), offset in offsets.items()
            },
            transaction=self._operation.id,
        )
        if self._is_old and group not in self._in_transaction:
            await self._coordinate(
                ApiKey.ADD_OFFSETS_TO_TXN,
                {**self._identity(), "group_id": group},
                lambda answer: answer.error_code,
            )
        self._in_transaction.add(group)
        fields = {
            **self._identity(),
            "group_id": group,
            "generation_id_or_member_epoch": generation,
            "member_id": member_id,
            "topics": by_topic(offsets),
        }

        async def ask() -> tuple[int, Fields]:
            answer = await self._ask(
                await coordinator_of(self, group), ApiKey.TXN_OFFSET_COMMIT, fields
            )
            return max(
                item.error_code for topic in answer.topics for item in topic.partitions
            ), answer

        await self._insist(
            ApiKey.TXN_OFFSET_COMMIT, ask, forget=lambda: self.coordinators.pop(group, None)
        )
        self.recorder.end(operation, "ok")

    # --- requests ---------------------------------------------------------------------------------

    async def _coordinate(
        self, api_key: ApiKey, fields: Mapping[str, Any], code_of: Callable[[Fields], int]
    ) -> Fields:
        """Ask the transaction coordinator. Raises Aborted, Fenced."""

        async def ask() -> tuple[int, Fields]:
            answer = await self._ask(
                await coordinator_of(self, self.transactional_id, key_type=TRANSACTION),
                api_key,
                fields,
            )
            return code_of(answer), answer

        return await self._insist(
            api_key, ask, forget=lambda: self.coordinators.pop(self.transactional_id, None)
        )

    async def _ask(self, port: int, api_key: ApiKey, fields: Mapping[str, Any]) -> Fields:
        version = (OLD_VERSIONS if self._is_old else NEW_VERSIONS)[api_key]
        return await self.ask(port, api_key, dict(fields), version=version)

    async def _insist(
        self,
        api_key: ApiKey,
        ask: Callable[[], Awaitable[tuple[int, Fields]]],
        *,
        forget: Callable[[], object],
    ) -> Fields:
        """Repeat a request until it succeeds.

        `ask` returns the error code and the answer. Raises Aborted, also after a while, and Fenced.
        """
        loop = asyncio.get_running_loop()
        gives_up_early = self.strays(
            GIVE_UP_SHARE_OF_WRITES if api_key == ApiKey.PRODUCE else GIVE_UP_SHARE
        )
        deadline_s = (
            loop.time() + (self.rng.randint(*GIVE_UP_MS) if gives_up_early else INSIST_MS) / 1000
        )
        while loop.time() < deadline_s:
            try:
                async with asyncio.timeout_at(deadline_s):
                    code, answer = await ask()
            except Gone:
                code = ErrorCode.coordinator_not_available
            except PeerUnreachable, TimeoutError:
                code = ErrorCode.network_exception
                self._unsure += 1
            else:
                if code == ErrorCode.none:
                    return answer
                self._unsure += code in RETRIED - NOT_EXECUTED
            # As in Kafka, a client of version 2 gets INVALID_TXN_STATE if it commits a transaction
            # that has timed out.
            if code in FENCED or (
                api_key == ApiKey.END_TXN and code == ErrorCode.invalid_txn_state
            ):
                raise Fenced(ErrorCode(code).name)
            # A leader or coordinator that has been replaced may not know of the transaction.
            if code in ABORTABLE or (
                api_key in (ApiKey.PRODUCE, ApiKey.TXN_OFFSET_COMMIT)
                and code == ErrorCode.invalid_txn_state
            ):
                raise Aborted(ErrorCode(code).name)
            if code not in RETRIED:
                self.recorder.report(
                    f"{self.process} got {ErrorCode(code).name} for {api_key.name}"
                )
                raise Fenced(ErrorCode(code).name)
            forget()
            await self.pause()
        raise Aborted("no answer in time")
