"""Transactions under faults.

Writers fill the topic `orders`. Other clients mirror it to the topic `copies`, and commit each
batch together with their positions.

At the end the mirror must equal the original. Readers see only committed records.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from raftlog.base.protocol.messages import Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import LATEST, Admin, Client, Consumer, Gone, Producer
from tests.simulation.cluster.consumers import ConsumerMember
from tests.simulation.cluster.groups import Auditor, Member, Rejoin, fetch_offsets
from tests.simulation.cluster.records import committed_in
from tests.simulation.cluster.tables import TOPIC as TABLE
from tests.simulation.cluster.tables import Ledger, TableTransactions
from tests.simulation.cluster.transactional import (
    ABORTED_SHARE,
    TIMEOUT_MS,
    Fenced,
    TransactionalProducer,
)

ORDERS: Final = "orders"
COPIES: Final = "copies"
PARTITIONS: Final = 3
# After the faults, the last transactions time out and get their markers in less time.
STUCK_S_MAX: Final = 40.0


class Writer(TransactionalProducer):
    """Writes transactions to several partitions.

    It aborts some, lets some time out, and crashes in others.

    With `moves_on`, it sometimes continues with a new transactional id. Nobody then repairs what
    was left of the old one.
    """

    def __init__(self, *args: Any, moves_on: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._moves_on = moves_on

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.transact(self._write)
            if self._moves_on and self.rng.random() < 0.3:
                self.begin_as(f"{self.process} {self.recorder.next_value()}")
            await self.pause(500)

    async def _write(self) -> bool:
        for _ in range(self.rng.randint(1, 3)):
            await self.send(ORDERS, self.rng.randrange(PARTITIONS), [{}] * self.rng.randint(1, 3))
            what = self.rng.random()
            if what < 0.03:
                await asyncio.sleep(1.5 * TIMEOUT_MS / 1000)
            elif what < 0.06:
                raise Fenced("it crashed")
        return self.rng.random() > ABORTED_SHARE


class CommittedConsumer(Consumer):
    """Reads only the records of committed transactions."""

    isolation_level = 1

    def take_records(self, found: Fields) -> list[tuple[str, int, int]]:
        aborted = [
            (each.producer_id, each.first_offset) for each in found.aborted_transactions or ()
        ]
        records, self.position = committed_in(bytes(found.records or b""), aborted, self.position)
        return [(self.name, record.offset, int(record.value or b"0")) for record in records]


class Copier(TransactionalProducer):
    """Mirrors what consumers read, in transactions with the new positions of the consumers."""

    async def copy(
        self,
        consumers: Sequence[Consumer],
        *,
        group: str,
        generation: int = -1,
        member_id: str = "",
    ) -> str:
        """Mirror once and return the outcome of the transaction.

        If it is "fail", the consumers go back to where they were.
        """
        before = [consumer.position for consumer in consumers]
        found = [await consumer.poll() for consumer in consumers]

        async def work() -> bool:
            for consumer, records in zip(consumers, found, strict=True):
                if records:
                    await self.send(
                        COPIES,
                        consumer.partition,
                        [{"copy_of": [name, offset]} for name, offset, _ in records],
                    )
            offsets = {
                (consumer.topic, consumer.partition): consumer.position for consumer in consumers
            }
            await self.send_offsets(group, offsets, generation=generation, member_id=member_id)
            return self.rng.random() > ABORTED_SHARE

        if before == [consumer.position for consumer in consumers]:
            return "ok"
        outcome = await self.transact(work)
        if outcome == "fail":
            for consumer, position in zip(consumers, before, strict=True):
                consumer.position = position
                self.recorder.end(self.recorder.invoke("reposition", consumer.process), "ok")
        return outcome


class ClassicCopier(Member):
    """A member of a classic group that mirrors its partitions.

    Its generation protects the mirror from former members (KIP-447).
    """

    consumer_class = CommittedConsumer

    def __init__(self, *args: Any, producer: Copier, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._producer = producer

    async def work(self, consumers: Sequence[Consumer]) -> None:
        if (
            await self._producer.copy(
                consumers, group=self.group, generation=self._generation, member_id=self._member_id
            )
            == "info"
        ):
            raise Rejoin("its positions are unknown")


class ConsumerCopier(ConsumerMember):
    """The same with the consumer protocol."""

    consumer_class = CommittedConsumer

    def __init__(self, *args: Any, producer: Copier, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._producer = producer

    async def work(self, consumers: Sequence[Consumer]) -> None:
        if (
            await self._producer.copy(
                consumers, group=self.group, generation=self._epoch, member_id=self._member_id
            )
            == "info"
        ):
            self._crash()


class LoneCopier(Copier):
    """Mirrors one partition without being a member of a group.

    Its transactional id protects the mirror from other clients with the same id.
    """

    def __init__(self, *args: Any, group: str, partition: int, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._args = args
        self._group = group
        self._partition = partition

    async def run(self, *, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < until_s:
            # The order matters: a new epoch ends the transactions of the others, and then the
            # offset is read.
            if not await self.begin_anew():
                await self.pause()
                continue
            found = await fetch_offsets(self, self._group, [(ORDERS, self._partition)])
            if found is None or found.is_deposed:
                await self.pause()
                continue
            consumer = CommittedConsumer(*self._args, topic=ORDERS, partition=self._partition)
            consumer.position = max(found.offsets[ORDERS, self._partition], 0)
            self.recorder.end(self.recorder.invoke("reposition", self.process), "ok")
            while (
                loop.time() < until_s
                and self.is_ready
                and await self.copy([consumer], group=self._group) != "info"
            ):
                await self.pause(1_000)
            await self.pause(3_000)  # Meanwhile another client takes over.


class Copying:
    """All transactional clients.

    `client` returns the first arguments of a client, with a name of the given kind.
    """

    def __init__(
        self, client: Callable[[str], tuple[Any, ...]], rng: random.Random, ledger: Ledger
    ) -> None:
        self._client = client
        self._ledger = ledger
        self._rng = rng
        self._groups = dict.fromkeys(range(PARTITIONS), "copiers")
        self._mirroring: list[asyncio.Task[None]] = []

    async def run(self, *, until_s: float) -> None:
        """Write until the end of the faults. The copiers go on until `finish`."""
        admin = Admin(*self._client("admin"))
        for topic in (ORDERS, COPIES):
            await admin.create_topic(
                topic, partitions=PARTITIONS, replicas=3, configs={"min.insync.replicas": "2"}
            )
        loop = asyncio.get_running_loop()
        self._mirroring = [
            loop.create_task(copier.run(until_s=math.inf)) for copier in self._copiers()
        ]
        # Two of the writers share a transactional id, so that each fences the other.
        writers = [
            Writer(
                *self._client("writer"),
                transactional_id=f"writer {is_old}",
                is_old=is_old,
                moves_on=True,
            )
            for is_old in (True, False)
        ]
        writers += (
            Writer(
                *self._client("rival"), transactional_id="rivals", is_old=self._rng.random() < 0.5
            )
            for _ in range(2)
        )
        plain = Producer(
            *self._client("plain"), topic=ORDERS, partition=0, acks=-1, idempotent=True
        )
        readers = [
            CommittedConsumer(*self._client("reader"), topic=COPIES, partition=partition)
            for partition in range(PARTITIONS)
        ]
        table = TableTransactions(
            *self._client("table"), ledger=self._ledger, is_old=self._rng.random() < 0.5
        )
        auditor = Auditor(
            *self._client("auditor"),
            groups=[(group, [(ORDERS, partition)]) for partition, group in self._groups.items()],
        )
        await asyncio.gather(
            *(client.run(until_s=until_s) for client in (*writers, plain, *readers, table, auditor))
        )

    def _copiers(self) -> Iterator[ClassicCopier | ConsumerCopier | LoneCopier]:
        is_classic = self._rng.random() < 0.5
        for number in range(2):
            producer = Copier(
                *self._client("copier"),
                transactional_id=f"copier {number}",
                is_old=self._rng.random() < 0.5,
            )
            if is_classic:
                yield ClassicCopier(
                    *self._client("copying"),
                    group="copiers",
                    topic=ORDERS,
                    partitions=PARTITIONS - 1,
                    producer=producer,
                )
            else:
                yield ConsumerCopier(
                    *self._client("copying"), group="copiers", topic=ORDERS, producer=producer
                )
        if is_classic:
            partition = PARTITIONS - 1
            self._groups[partition] = "lone copiers"
            for _ in range(2):
                is_old = self._rng.random() < 0.5
                yield LoneCopier(
                    *self._client("lone"),
                    transactional_id="lone",
                    is_old=is_old,
                    group="lone copiers",
                    partition=partition,
                )

    async def finish(self) -> None:
        """Wait until everything is mirrored, and read both topics."""
        inspector = Inspector(*self._client("inspector"), groups=self._groups)
        await inspector.wait_until_stable(TABLE, partitions=1)
        await inspector.wait_until_stable(ORDERS)
        await inspector.wait_until_mirrored()
        for task in self._mirroring:
            task.cancel()
        await inspector.wait_until_stable(COPIES)
        places = [
            (topic, partition) for topic in (ORDERS, COPIES) for partition in range(PARTITIONS)
        ]
        finals = [
            CommittedConsumer(*self._client("final"), topic=topic, partition=partition)
            for topic, partition in places
        ]
        await asyncio.gather(*(final.read_to_end() for final in finals))


class Inspector(Client):
    """Waits until everything is mirrored and no transaction is open."""

    def __init__(self, *args: Any, groups: dict[int, str]) -> None:
        """`groups` are those that mirror each partition."""
        super().__init__(*args)
        self._args = args
        self._groups = groups

    async def wait_until_mirrored(self) -> None:
        for partition, group in self._groups.items():
            while True:
                found = await fetch_offsets(self, group, [(ORDERS, partition)])
                if found is not None and max(
                    found.offsets[ORDERS, partition], 0
                ) >= await self._end(ORDERS, partition, CommittedConsumer):
                    break
                await self.pause(1_000)

    async def wait_until_stable(self, topic: str, *, partitions: int = PARTITIONS) -> None:
        """Wait until consumers can read all committed records.

        Report a last stable offset that does not advance.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + STUCK_S_MAX
        for partition in range(partitions):
            while (stable := await self._end(topic, partition, CommittedConsumer)) < (
                end := await self._end(topic, partition, Consumer)
            ):
                if loop.time() > deadline_s:
                    self.recorder.report(
                        f"the last stable offset of {topic}-{partition} stays at {stable}, "
                        f"and the log ends at {end}"
                    )
                    break
                await self.pause(1_000)

    async def _end(self, topic: str, partition: int, consumer_class: type[Consumer]) -> int:
        """Return the offset up to which such a consumer can read."""
        consumer = consumer_class(*self._args, topic=topic, partition=partition)
        while True:
            try:
                return await consumer.offset_at(
                    LATEST, await consumer.leader_port(topic, partition)
                )
            except Gone, PeerUnreachable:
                consumer.forget_leader(topic, partition)
                await self.pause()
