"""A member of a share group for the tests of the command line and the console."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from command_line import CommandLine

from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection

FIND_COORDINATOR = 10
BEGINNING = (14, 15, 16)  # Errors of a coordinator that is not ready yet.


class ShareMember:
    """A member of a share group that only sends heartbeats. It leaves at the end."""

    HEARTBEAT = 76

    def __init__(self, cli: CommandLine, group: str, topic: str) -> None:
        self._group = group
        self._topic = topic
        host, _, port = cli.cluster.bootstrap_servers.split(",")[0].rpartition(":")
        self._server = (host, int(port))

    def __enter__(self) -> None:
        epoch = 0
        while not self._has_partitions(answer := asyncio.run(self._beat(epoch))):
            epoch = answer.member_epoch
            time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        asyncio.run(self._beat(-1))

    @staticmethod
    def _has_partitions(answer: Any) -> bool:
        return bool(answer.assignment and answer.assignment.topic_partitions)

    def _fields(self, epoch: int) -> dict[str, Any]:
        return {"subscribed_topic_names": [self._topic], "rack_id": None}

    async def _beat(self, epoch: int) -> Any:
        first = await PeerConnection.open(
            OsNetwork(), *self._server, client_id="test", timeout_ms=10_000
        )
        while True:
            found = (
                await first.request(
                    FIND_COORDINATOR,
                    {"key_type": 0, "coordinator_keys": [self._group]},
                    timeout_ms=10_000,
                )
            ).coordinators[0]
            if not found.error_code:
                break
            await asyncio.sleep(0.1)
        coordinator = await PeerConnection.open(
            OsNetwork(), found.host, found.port, client_id="test", timeout_ms=10_000
        )
        fields = {
            "group_id": self._group,
            "member_id": "m",
            "member_epoch": epoch,
            **self._fields(epoch),
        }
        answer = await coordinator.request(self.HEARTBEAT, fields, timeout_ms=10_000)
        first.close()
        coordinator.close()
        if answer.error_code in BEGINNING:
            await asyncio.sleep(0.1)
            return await self._beat(epoch)
        assert not answer.error_code, answer
        return answer
