"""The clients of a run with an operator: a writer for each partition, and the final reader."""

from __future__ import annotations

import contextlib
import random
from typing import Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import (
    EARLIEST,
    LATEST,
    PRODUCE_BY_ID_VERSION,
    Client,
    Gone,
    Refused,
)
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.operating.losses import Place
from tests.simulation.cluster.operating.machines import Machines
from tests.simulation.cluster.operating.segments import Stored, records_in

PAUSE_MS_MAX: Final = 400
PRODUCE_MS_MAX: Final = 1_500
BATCH_RECORDS_MAX: Final = 3
PADDING: Final = (("padding", bytes(60)),)  # So that segments roll.


class Visitor(Client):
    """A client of machines. It keeps no history: the checker of losses gets what it needs."""

    def __init__(self, name: str, cluster: Machines) -> None:
        rng = random.Random(f"{cluster.seed} {name}")
        super().__init__(
            name,
            cluster.network.view(name),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            rng,
            None,
        )
        self.cluster = cluster


class Writer(Visitor):
    """Writes to one partition with acks=all, and sends each record once.

    It stays with a broker until that fails, also with a replaced one.
    """

    def __init__(self, cluster: Machines, place: Place) -> None:
        super().__init__(f"writer of {place} {place.topic_id.hex[:4]}", cluster)
        self._place = place

    async def run(self) -> None:
        while self._place.topic_id in self.cluster.newest.topic_names:
            await self.write()
            await self.pause(PAUSE_MS_MAX)

    async def write(self) -> bool:
        """Send one batch. Return whether it was acknowledged."""
        place = self._place
        losses = self.cluster.losses
        values = [losses.new_value(place) for _ in range(self.rng.randint(1, BATCH_RECORDS_MAX))]
        batch = encode_batch(
            [
                Record(index, 1_700_000_000_000, None, value, PADDING)
                for index, value in enumerate(values)
            ]
        )
        topics = [
            {
                "topic_id": place.topic_id,
                "partition_data": [{"index": place.partition, "records": batch}],
            }
        ]
        fields = {
            "transactional_id": None,
            "acks": -1,
            "timeout": PRODUCE_MS_MAX,
            "topic_data": topics,
        }
        with contextlib.suppress(Gone, PeerUnreachable):
            port = await self.leader_port(place.topic, place.partition)
            machine = self.cluster.machine_at(port)
            answer = await self.ask(
                port,
                ApiKey.PRODUCE,
                fields,
                timeout_ms=PRODUCE_MS_MAX + 500,
                version=PRODUCE_BY_ID_VERSION,
            )
            result = answer.responses[0].partition_responses[0]
            if result.error_code == ErrorCode.none:
                self.cluster.note(
                    f"ack {place} at {result.base_offset} to "
                    f"{result.base_offset + len(values) - 1} by machine {machine}"
                )
                losses.acknowledged.update(
                    (value, result.base_offset + index) for index, value in enumerate(values)
                )
                is_replaced = machine in self.cluster.given_up
                if is_replaced and self.cluster.is_committed_on_lost_disks(place, values[0]):
                    # No process of its ISR could know yet that it was replaced.
                    losses.destroyed.update(values)
                return True
        self.forget_leader(place.topic, place.partition)
        return False


class Reader(Visitor):
    async def read(self, place: Place) -> list[Stored]:
        """Return all records of a partition. Try until that works."""
        while True:
            try:
                return await self._read(place, await self.leader_port(place.topic, place.partition))
            except Gone, PeerUnreachable:
                self.forget_leader(place.topic, place.partition)
                await self.pause()

    async def _read(self, place: Place, port: int) -> list[Stored]:
        position = await self._offset_at(place, port, EARLIEST)
        end = await self._offset_at(place, port, LATEST)
        records: list[Stored] = []
        while position < end:
            asked = {
                "partition": place.partition,
                "fetch_offset": position,
                "partition_max_bytes": 1 << 20,
            }
            topics = [{"topic": place.topic, "partitions": [asked]}]
            fields = {
                "replica_id": -1,
                "max_wait": 100,
                "min_bytes": 1,
                "max_bytes": 1 << 22,
                "topics": topics,
            }
            found = (await self.ask(port, ApiKey.FETCH, fields)).responses[0].partitions[0]
            if found.error_code != ErrorCode.none:
                raise Refused(f"fetch of {place}: {found.error_code!r}")
            fetched = [
                record
                for record in records_in(bytes(found.records or b""))
                if record.offset >= position
            ]
            if not fetched:
                raise Refused(f"fetch of {place}: no valid batch at offset {position}")
            records += fetched
            position = records[-1].offset + 1
        return records

    async def _offset_at(self, place: Place, port: int, timestamp: int) -> int:
        topics = [
            {
                "name": place.topic,
                "partitions": [{"partition_index": place.partition, "timestamp": timestamp}],
            }
        ]
        found = (
            (await self.ask(port, ApiKey.LIST_OFFSETS, {"replica_id": -1, "topics": topics}))
            .topics[0]
            .partitions[0]
        )
        if found.error_code != ErrorCode.none:
            raise Refused(f"ListOffsets of {place}: {found.error_code!r}")
        offset: int = found.offset
        return offset
