"""Clients that behave like real ones with default settings, and note when they make progress.

They wait 30 s for a response, and refresh their metadata only after an error. Then they ask the
broker that they used last, for as long as its connection is open.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster import share_workers
from tests.simulation.cluster.clients import Client, Consumer, Producer
from tests.simulation.cluster.groups import commit_offsets
from tests.simulation.cluster.readers import NO_REPLICA, RackAwareConsumer
from tests.simulation.cluster.transactional import TransactionalProducer

REQUEST_TIMEOUT_MS: Final = 30_000
RETRY_BACKOFF_S: Final = 0.1


class DefaultClient(Client):
    is_erratic = False
    _last_port = 0

    async def step(self) -> bool:
        """Do one piece of work. Return True if it has succeeded."""
        raise NotImplementedError

    async def pause(self, ms_max: int = 0) -> None:
        await asyncio.sleep(RETRY_BACKOFF_S)

    async def ask(self, port: int, api_key: int, fields: dict[str, Any], **options: Any) -> Fields:
        self._last_port = port
        if "timeout" in fields:
            fields = {**fields, "timeout": REQUEST_TIMEOUT_MS}
        options["timeout_ms"] = REQUEST_TIMEOUT_MS
        return await super().ask(port, api_key, fields, **options)

    async def ask_anyone(self, api_key: int, fields: dict[str, Any], **options: Any) -> Fields:
        last = self._connections.get(self._last_port)
        if last is not None and not last.closed:
            try:
                return await self.ask(self._last_port, api_key, fields)
            except PeerUnreachable:
                await self.pause()
        return await super().ask_anyone(api_key, fields)


class Writer(DefaultClient, Producer):
    async def step(self) -> bool:
        before = self.acknowledged
        if not self.idempotent or self._producer is not None or await self._init_producer():
            await self._send_one()
        return self.acknowledged > before


class Reader(DefaultClient, Consumer):
    async def step(self) -> bool:
        return bool(await self.poll())


class EpochlessReader(Reader):
    """Like aiokafka, it names no leader epoch. So it stays with a former leader."""

    def leader_epoch(self, topic: str, partition: int) -> int:
        return -1


class NearReader(Reader, RackAwareConsumer):
    """It reads from a follower."""

    async def step(self) -> bool:
        # Real clients also refresh their metadata if they are sent to a broker that it lacks.
        if self._preferred != NO_REPLICA and self.port_of(self._preferred) is None:
            self.forget_leader(self.topic, self.partition)
        return await super().step()


class Committer(DefaultClient):
    def __init__(self, *args: Any, group: str, topic: str) -> None:
        super().__init__(*args)
        self._group = group
        self._topic = topic

    async def step(self) -> bool:
        return await commit_offsets(self, self._group, {(self._topic, 0): 0}) == ErrorCode.none


class Transactor(DefaultClient, TransactionalProducer):
    """Each of its transactions writes to all partitions."""

    timeout_ms = 60_000

    def __init__(self, *args: Any, transactional_id: str, topic: str, partitions: int) -> None:
        super().__init__(*args, transactional_id=transactional_id, is_old=False)
        self._topic = topic
        self._partitions = partitions

    async def step(self) -> bool:
        return await self.transact(self._write_all) == "ok"

    async def _write_all(self) -> bool:
        for partition in range(self._partitions):
            await self.write(self._topic, partition, [(None, b"0")])
        return True


class Worker(DefaultClient, share_workers.Worker):
    def __init__(self, *args: Any, partition: int) -> None:
        super().__init__(*args, ledger=share_workers.Ledger())
        self._partition = partition
        self.is_careful = True

    async def step(self) -> bool:
        before = len(self._ledger.finished_s)
        await self.work()
        return len(self._ledger.finished_s) > before
