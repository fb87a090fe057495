"""A compacted topic with its clients.

A writer updates and deletes keys, and readers build the table from the start of the log.

These operations are not part of the check for lost writes, because compaction removes records.
Instead, a read from start to end must return the last acknowledged write of each key, or a later
one.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import LATEST, Client, Gone, Producer, Refused
from tests.simulation.cluster.configs import SET, TOPIC_RESOURCE
from tests.simulation.cluster.records import Seen, committed_in
from tests.simulation.cluster.transactional import ABORTED_SHARE, TransactionalProducer

TOPIC: Final = "table"
CONFIGS: Final = {
    "cleanup.policy": "compact",
    "min.insync.replicas": "2",
    "retention.ms": "-1",
    "segment.bytes": "1024",
    "min.cleanable.dirty.ratio": "0.2",
    "delete.retention.ms": "600000",  # Longer than any read, so that no reader misses a tombstone.
}
KEYS: Final = 6
TOMBSTONE_PROBABILITY: Final = 0.15
NEW_PRODUCER_PROBABILITY: Final = 0.05
POLICY_MS_MAX: Final = 5_000


def is_compacted(image: MetadataImage, topic: str) -> bool:
    """True if compaction may have left gaps. TOPIC keeps them while its policy is switched."""
    return topic == TOPIC or "compact" in image.topic_configs(topic).get("cleanup.policy", "")


@dataclass(slots=True)
class Ledger:
    """The writes to each key: the last acknowledged one, and those whose result is unknown."""

    # Offset and value.
    acknowledged: dict[bytes, tuple[int, bytes | None]] = field(default_factory=dict)
    uncertain: dict[bytes, set[bytes | None]] = field(default_factory=dict)
    aborted: set[bytes | None] = field(default_factory=set)

    def problems(
        self, acknowledged: dict[bytes, tuple[int, bytes | None]], records: list[Seen]
    ) -> list[str]:
        """Return what is wrong with a read.

        `acknowledged` has the last acknowledged writes at the time when the read started.
        """
        last = {record.key: record for record in records}
        found = []
        for key, (offset, value) in acknowledged.items():
            record = last.get(key)
            if record is None:
                if value is not None and None not in self.uncertain.get(key, ()):
                    found.append(f"key {key!r} is missing, {value!r} was acknowledged at {offset}")
            elif record.offset < offset:
                found.append(
                    f"key {key!r} has {record.value!r} of offset {record.offset}, "
                    f"{value!r} was acknowledged at {offset}"
                )
            elif record.offset == offset and record.value != value:
                found.append(
                    f"key {key!r} has {record.value!r} at offset {offset}, "
                    f"{value!r} was acknowledged there"
                )
        found += [
            f"key {record.key!r} has {record.value!r} of an aborted transaction"
            for record in last.values()
            if record.value in self.aborted
        ]
        offsets = [record.offset for record in records]
        if offsets != sorted(set(offsets)):
            found.append("offsets are out of order or repeated")
        return found


class TableWriter(Producer):
    """An idempotent producer that sends one batch at a time, so each key's writes are ordered."""

    def __init__(self, *args: Any, ledger: Ledger) -> None:
        super().__init__(*args, topic=TOPIC, partition=0, acks=-1, idempotent=True)
        self.ledger = ledger

    async def _send_one(self) -> None:
        rng = self.rng
        ledger = self.ledger
        pairs = []
        for key in rng.sample(range(KEYS), rng.randint(1, 3)):
            value = (
                None
                if rng.random() < TOMBSTONE_PROBABILITY
                else str(self.recorder.next_value()).encode()
            )
            pairs.append((b"key-%d" % key, value))
        for key, value in pairs:
            ledger.uncertain.setdefault(key, set()).add(value)
        records = [
            Record(index, 1_700_000_000_000, key, value, ())
            for index, (key, value) in enumerate(pairs)
        ]
        assert self._producer is not None
        producer_id, epoch = self._producer
        batch = encode_batch(
            records,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=self._sequence,
            compression=rng.choice((Compression.NONE, Compression.ZSTD)),
        )
        outcome, offset = await self._settle(batch)
        if outcome != "ok":
            self._producer = None
            return
        self._sequence += len(records)
        if rng.random() < NEW_PRODUCER_PROBABILITY:
            # Continue as a new producer. The broker must remember the old one after compaction.
            self._producer = None
        for index, (key, value) in enumerate(pairs):
            ledger.acknowledged[key] = (offset + index, value)


class TableTransactions(TransactionalProducer):
    """Writes to its own keys in transactions."""

    def __init__(self, *args: Any, ledger: Ledger, is_old: bool) -> None:
        super().__init__(*args, transactional_id=TOPIC, is_old=is_old)
        self.ledger = ledger
        # The offsets and values of the present transaction.
        self._written: dict[bytes, tuple[int, bytes | None]] = {}

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            self._written = {}
            outcome = await self.transact(self._write)
            if outcome == "ok":
                self.ledger.acknowledged.update(self._written)
            elif outcome == "fail":
                self.ledger.aborted.update(
                    value for _, value in self._written.values() if value is not None
                )
            await self.pause(500)

    async def _write(self) -> bool:
        for key in self.rng.sample([b"transaction-%d" % number for number in range(KEYS)], 3):
            value = (
                None
                if self.rng.random() < TOMBSTONE_PROBABILITY
                else str(self.recorder.next_value()).encode()
            )
            self.ledger.uncertain.setdefault(key, set()).add(value)
            self._written[key] = (-1, value)
            self._written[key] = (await self.write(TOPIC, 0, [(key, value)]), value)
        return self.rng.random() > ABORTED_SHARE


class TableNoise(Producer):
    """Writes to its own keys with acks=1, so that logs contain records above the high watermark."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args, topic=TOPIC, partition=0, acks=1, idempotent=False)

    async def _send_one(self) -> None:
        keys = self.rng.sample((b"noise-0", b"noise-1", b"noise-2"), 2)
        await self._settle(
            encode_batch(
                [
                    Record(index, 1_700_000_000_000, key, bytes(40), ())
                    for index, key in enumerate(keys)
                ]
            )
        )


class PolicySwitcher(Client):
    """Switches compaction off and on again."""

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            for policy in ("delete", "compact"):
                await self.pause(POLICY_MS_MAX)
                await self.switch(TOPIC, policy)

    async def switch(self, topic: str, policy: str) -> None:
        while not await self._try_switch(topic, policy):
            await self.pause()

    async def _try_switch(self, topic: str, policy: str) -> bool:
        config = {"name": "cleanup.policy", "value": policy, "config_operation": SET}
        resource = {"resource_type": TOPIC_RESOURCE, "resource_name": topic, "configs": [config]}
        try:
            answer = await self.ask_anyone(
                ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [resource], "validate_only": False}
            )
        except Gone:
            return False
        return not answer.responses[0].error_code


class TableReader(Client):
    """Reads the table from the start of the log, again and again."""

    def __init__(self, *args: Any, ledger: Ledger) -> None:
        super().__init__(*args)
        self.ledger = ledger

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.read_to_end(tries_max=20)
            await self.pause(2_000)

    async def read_to_end(self, *, tries_max: int | None = None) -> None:
        """Read the table and report what is wrong.

        Stop after `tries_max` failed fetches; None means never.
        """
        acknowledged = dict(self.ledger.acknowledged)
        position = 0
        records = list[Seen]()
        failures = 0
        is_leader_sure = False
        while tries_max is None or failures < tries_max:
            try:
                if not is_leader_sure:
                    await self._require_sure_leader()
                    is_leader_sure = True
                end_offset, found, position = await self._fetch(position)
            except Gone, PeerUnreachable:
                failures += 1
                is_leader_sure = False
                self.forget_leader(TOPIC, 0)
                await self.pause()
                continue
            records += found
            # An open transaction may hide records that were acknowledged before.
            if position >= end_offset and all(
                position > offset for offset, _ in acknowledged.values()
            ):
                for problem in self.ledger.problems(acknowledged, records):
                    self.recorder.report(f"a read of {TOPIC}: {problem}")
                return
            if not found:
                failures += 1
                await self.pause()

    async def _require_sure_leader(self) -> None:
        """Raise Gone or PeerUnreachable unless the leader knows the end of the table (KIP-207).

        The fetches of a new leader may show an end below records that another replica has used for
        compaction. So Kafka Streams and `raftlog.read` take the end from ListOffsets, too.
        """
        port = await self.leader_port(TOPIC, 0)
        epoch = self.leader_epoch(TOPIC, 0)
        partition = {"partition_index": 0, "current_leader_epoch": epoch, "timestamp": LATEST}
        fields = {"replica_id": -1, "topics": [{"name": TOPIC, "partitions": [partition]}]}
        found = (await self.ask(port, ApiKey.LIST_OFFSETS, fields)).topics[0].partitions[0]
        if found.error_code != ErrorCode.none:
            raise Refused(f"ListOffsets of {TOPIC}: {found.error_code!r}")

    async def _fetch(self, position: int) -> tuple[int, list[Seen], int]:
        """Return (last stable offset, records, next position). Raises Gone, PeerUnreachable."""
        port = await self.leader_port(TOPIC, 0)
        target = {
            "partition": 0,
            "current_leader_epoch": self.leader_epoch(TOPIC, 0),
            "fetch_offset": position,
            "partition_max_bytes": self.rng.choice((100, 1 << 20)),
        }
        fields = {
            "replica_id": -1,
            "max_wait": 100,
            "min_bytes": 1,
            "max_bytes": 1 << 22,
            "isolation_level": 1,
        }
        found = await self.ask_for_records(
            port, {**fields, "topics": [{"topic": TOPIC, "partitions": [target]}]}
        )
        if found.error_code != ErrorCode.none:
            raise Refused(f"fetch of {TOPIC}: {found.error_code!r}")
        aborted = [
            (each.producer_id, each.first_offset) for each in found.aborted_transactions or ()
        ]
        return found.last_stable_offset, *committed_in(
            bytes(found.records or b""), aborted, position
        )
