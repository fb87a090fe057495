"""Members of the consumer protocol (KIP-848).

They send heartbeats, follow their assignment, poll and commit.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Sequence
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import Client, Consumer, Gone
from tests.simulation.cluster.groups import (
    HEARTBEAT_S,
    OFFSETS_TOPIC,
    commit_offsets,
    coordinator_of,
    offsets_partition,
    read_offsets,
)

SESSION_MS: Final = 6000
# Members revoke partitions at once, so this timeout never removes one.
REBALANCE_MS: Final = 60_000
# A session lasts at least this long after its last heartbeat, even with drifting clocks.
CLAIM_S: Final = 0.5 * SESSION_MS / 1000
COMMIT_VERSION: Final = 9
# The member is not in the group, or not in this epoch: another member may own its partitions.
FENCED: Final = frozenset(
    {ErrorCode.unknown_member_id, ErrorCode.fenced_member_epoch, ErrorCode.group_id_not_found}
)


class ConsumerMember(Client):
    """A member of a consumer group.

    It owns its assigned partitions until it revokes them, crashes, or its session may have ended.

    Until then it claims them with the recorder, which reports a partition with two owners. As in
    Kafka, a deposed coordinator may still respond until it learns of the election. Such a response
    does not renew a claim.
    """

    consumer_class = Consumer

    def __init__(self, *args: Any, group: str, topic: str, by_regex: bool = False) -> None:
        super().__init__(*args)
        self._args = args
        self.group = group
        self.topic = topic
        self._subscription = (
            {"subscribed_topic_names": [], "subscribed_topic_regex": topic}
            if by_regex
            else {"subscribed_topic_names": [topic]}
        )
        self._topic_id: uuid.UUID | None = None
        self._consumers: dict[int, Consumer] = {}
        self._crash()

    def _crash(self) -> None:
        """Continue as a new member with another member id."""
        self._give_up(set(self._consumers))
        self._member_id = str(uuid.UUID(int=self.rng.getrandbits(128), version=4))
        self._epoch = 0

    @property
    def _name(self) -> str:
        return f"{self.process}/{self._member_id}"

    async def run(self, *, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < until_s:
            try:
                await self._take_part(await coordinator_of(self, self.group), until_s)
            except Gone, PeerUnreachable:
                self.coordinators.pop(self.group, None)
                await self.pause()

    async def _take_part(self, port: int, until_s: float) -> None:
        """Send heartbeats, poll and commit with one coordinator. Raises Gone, PeerUnreachable."""
        loop = asyncio.get_running_loop()
        while loop.time() < until_s:
            await self._heartbeat(port)
            if self._consumers:
                await self.work(list(self._consumers.values()))
            await asyncio.sleep(HEARTBEAT_S)
            what = self.rng.random()
            if what < 0.03:
                # Long enough to be removed from the group without noticing.
                await asyncio.sleep(1.5 * SESSION_MS / 1000)
                if self._consumers:
                    await self._commit()
            elif what < 0.06:
                self._crash()
            elif what < 0.09:
                await self._leave(port)

    async def work(self, consumers: Sequence[Consumer]) -> None:
        """Poll and commit once."""
        for consumer in consumers:
            await consumer.poll()
        if self.rng.random() < 0.7:
            await self._commit()

    async def _heartbeat(self, port: int) -> None:
        """Send a full heartbeat, so that the response has the full assignment."""
        owned = (
            [{"topic_id": self._topic_id, "partitions": sorted(self._consumers)}]
            if self._consumers
            else []
        )
        asked_s = asyncio.get_running_loop().time()
        answer = await self._ask(
            port,
            self._epoch,
            rebalance_timeout=REBALANCE_MS,
            topic_partitions=owned,
            **self._subscription,
        )
        if answer.error_code in FENCED:
            self._give_up(set(self._consumers))
            self._epoch = 0
            return
        if answer.error_code != ErrorCode.none:
            raise Gone(ErrorCode(answer.error_code).name)
        if answer.member_epoch < self._epoch:
            self.recorder.report(
                f"{self._name} went back from epoch {self._epoch} to {answer.member_epoch}"
            )
        self._epoch = answer.member_epoch
        topics = () if answer.assignment is None else answer.assignment.topic_partitions
        for topic in topics:
            self._topic_id = topic.topic_id
        assigned = {partition for topic in topics for partition in topic.partitions}
        self._give_up(set(self._consumers) - assigned)
        if not self.oracle.is_deposed(port, OFFSETS_TOPIC, offsets_partition(self.group)):
            self.recorder.claim(
                self.group, self._name, self._places(assigned), until_s=asked_s + CLAIM_S
            )
        await self._take(assigned - set(self._consumers))

    async def _take(self, partitions: set[int]) -> None:
        """Start at the committed offsets.

        Raises Gone if they are unknown; the next heartbeat then does not list these partitions as
        owned.
        """
        if not partitions:
            return
        offsets = await read_offsets(
            self, self.group, [(self.topic, partition) for partition in sorted(partitions)]
        )
        if offsets is None:
            # After that heartbeat, the coordinator may give them to another member at once.
            self.recorder.disclaim(self.group, self._name, self._places(partitions))
            raise Gone("its offsets are not known")
        self.recorder.end(self.recorder.invoke("reposition", self.process), "ok")
        for partition in sorted(partitions):
            consumer = self.consumer_class(*self._args, topic=self.topic, partition=partition)
            consumer.position = max(offsets[self.topic, partition], 0)
            self._consumers[partition] = consumer

    def _give_up(self, partitions: set[int]) -> None:
        for partition in partitions:
            del self._consumers[partition]
        if partitions:
            self.recorder.disclaim(self.group, self._name, self._places(partitions))

    async def _commit(self) -> None:
        positions = {
            (self.topic, partition): consumer.position
            for partition, consumer in self._consumers.items()
        }
        asked_s = asyncio.get_running_loop().time()
        code = await commit_offsets(
            self,
            self.group,
            positions,
            generation=self._epoch,
            member_id=self._member_id,
            version=COMMIT_VERSION,
        )
        if code == ErrorCode.none:
            self.recorder.owner_committed(
                self.group, self._name, self._places(set(self._consumers)), asked_s=asked_s
            )

    async def _leave(self, port: int) -> None:
        self._give_up(set(self._consumers))
        member_id = self._member_id
        self._epoch = 0
        self._crash()
        await self._ask(port, -1, member_id=member_id)

    def _places(self, partitions: set[int]) -> list[str]:
        return [f"{self.topic}-{partition}" for partition in sorted(partitions)]

    async def _ask(self, port: int, epoch: int, **fields: Any) -> Fields:
        said = {
            "group_id": self.group,
            "member_id": self._member_id,
            "member_epoch": epoch,
            "topic_partitions": None,
            **fields,
        }
        return await self.ask(port, ApiKey.CONSUMER_GROUP_HEARTBEAT, said)
