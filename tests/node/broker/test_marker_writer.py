"""Writing markers to the partitions of this broker."""

from __future__ import annotations

import asyncio
from typing import Any

from raftlog.base.errors import ErrorCode, NotLeaderOrFollower
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.node.broker.transactions.marker_writer import MarkerWriter
from raftlog.node.broker.transactions.markers import TransactionEnd
from raftlog.node.core.log.producers import EndMarker
from raftlog.testing.simulation.virtual_time import run

DATA = TopicPartition("t", 0)
OFFSETS = TopicPartition(GROUP_METADATA_TOPIC, 1)


class Partitions:
    """Partitions that commit no marker. `writes` are the markers that wait."""

    def __init__(self) -> None:
        self.writes: list[asyncio.Future[Any]] = []

    def append_marker(self, partition: TopicPartition, **marker: Any) -> asyncio.Future[Any]:
        self.writes.append(asyncio.get_running_loop().create_future())
        return self.writes[-1]

    async def end_transaction(self, partition: int, **marker: Any) -> None:
        raise NotLeaderOrFollower("elsewhere")


def test_a_repeated_marker_is_appended_again_only_if_the_first_was_lost() -> None:
    async def main() -> None:
        partitions: Any = Partitions()
        writer = MarkerWriter(partitions, partitions)
        end = TransactionEnd(
            7, 0, EndMarker(committed=True, coordinator_epoch=1), 2, (DATA, OFFSETS)
        )
        assert await writer.write(end) == {
            DATA: ErrorCode.request_timed_out,
            OFFSETS: ErrorCode.not_leader_or_follower,
        }
        repeated = asyncio.ensure_future(writer.write(end))
        await asyncio.sleep(0.1)
        partitions.writes[0].set_exception(NotLeaderOrFollower("no longer"))
        assert (await repeated)[DATA] is ErrorCode.not_leader_or_follower
        assert len(partitions.writes) == 1
        repeated = asyncio.ensure_future(writer.write(end))
        await asyncio.sleep(0.1)
        partitions.writes[1].set_result(None)
        assert (await repeated)[DATA] is ErrorCode.none
        assert len(partitions.writes) == 2

    run(main())
