"""Consumers that read from followers, and one that reads converted batches.

The topic of the latter has its own compression type and LogAppendTime.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.base.protocol.batches import iterate_batches, verify
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.messages import Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import Consumer, Gone

STAMPED: Final = "stamped"
STAMPED_CONFIGS: Final = {
    "min.insync.replicas": "2",
    "compression.type": "gzip",
    "message.timestamp.type": "LogAppendTime",
    "segment.bytes": "65536",  # Some batches are large before compression.
}
# Share of fetches that go to the leader again, as clients do from time to time.
BACK_TO_LEADER: Final = 0.05
NO_REPLICA: Final = -1


class RackAwareConsumer(Consumer):
    """Sends its rack, and reads from the replica that the leader names (KIP-392).

    It does so until a fetch from that replica fails.
    """

    def __init__(self, *args: Any, topic: str, partition: int, rack: str) -> None:
        super().__init__(*args, topic=topic, partition=partition)
        self._rack = rack
        self._preferred = NO_REPLICA
        self._mark = 0
        self.read_from_followers = 0

    async def fetch(self) -> tuple[int, list[tuple[str, int, int]]]:
        """Fetch as Consumer.fetch.

        The high watermark is the highest that any replica has returned.
        """
        if self.strays(BACK_TO_LEADER):
            self._preferred = NO_REPLICA
        leader_port = await self.leader_port(self.topic, self.partition)
        port = self.port_of(self._preferred) or leader_port
        try:
            found = await self.fetch_from(port, rack=self._rack)
        except Gone, PeerUnreachable:
            self._preferred = NO_REPLICA
            raise
        if found.preferred_read_replica != NO_REPLICA:
            self._preferred = found.preferred_read_replica
            if found.records:
                self.recorder.report(
                    f"{self.process} was redirected to node {self._preferred} but also got records"
                )
        elif port != leader_port and found.records:
            self.read_from_followers += 1
        self._mark = max(self._mark, found.high_watermark)
        records = self.take_records(found)
        self._check_committed(port, found)
        return self._mark, records

    def _check_committed(self, port: int, found: Fields) -> None:
        """Check that a response ends below the high watermark.

        That holds for the replica's own high watermark, and for the highest one of the cluster.
        """
        ends = [header.end_offset for header, _ in iterate_batches(found.records or b"")]
        mark = self.oracle.mark(self.topic, self.partition)
        if ends and ends[-1] > found.high_watermark:
            self.recorder.report(
                f"port {port} served {self.name} up to {ends[-1]}, "
                f"above its high watermark {found.high_watermark}"
            )
        if ends and self.oracle.runs(port) and ends[-1] > mark:
            self.recorder.report(
                f"port {port} served {self.name} up to {ends[-1]}; "
                f"no node ever committed above {mark}"
            )


class StampedConsumer(Consumer):
    """Reads the topic `STAMPED`.

    Every batch must be compressed with gzip and have the same broker timestamp at each read.
    """

    def take_records(self, found: Fields) -> list[tuple[str, int, int]]:
        for header, batch in iterate_batches(found.records or b""):
            verify(batch)
            if header.compression != Compression.GZIP or not header.is_log_append_time:
                self.recorder.report(
                    f"{self.name} has a batch at {header.base_offset} with attributes "
                    f"{header.attributes:#x}"
                )
            self.recorder.stamped(self.name, header.base_offset, header.max_timestamp_ms)
        return super().take_records(found)
