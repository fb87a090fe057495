"""Keeps the replica of a cancelled reassignment until the leader confirms that it has the records.

The leader may be dead and not fenced yet, so this replica may be the only one left. Its log is
renamed first. It is deleted only if the leader confirms, or if the topic was deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Network
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    LeaderEpoch,
    NodeId,
    Offset,
    TopicPartition,
    parse_uuid,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.directories.set_aside_logs import SetAsideInfo

TIMEOUT_MS: Final = 5000
LOGS_PER_REQUEST_MAX: Final = 100  # They are also renamed in one turn of the event loop.


class LogEnd(NamedTuple):
    name: TopicPartition
    leader_epoch: LeaderEpoch  # The epoch of the last record.
    end_offset: Offset


class CancelledMoves:
    """The renamed logs that wait for the answer of their leader, by path."""

    def __init__(
        self,
        network: Network,
        hosted: HostedPartitions,
        settings: Callable[[], Settings],
        login: PeerLogin,
    ) -> None:
        self.waiting: dict[str, tuple[LogEnd, SetAsideInfo]] = {}
        self._network = network
        self._hosted = hosted
        self._settings = settings
        self._login = login

    async def judge(self) -> tuple[list[str], dict[str, SetAsideInfo]]:
        """Ask one leader about its logs in `waiting`, and remove them from there.

        Return the paths of the logs that may be deleted, and the logs that must be kept.
        """
        addresses = {
            path: self._leader_address(end.name) for path, (end, _) in self.waiting.items()
        }
        address = next(iter(addresses.values()))
        same_leader = (path for path in addresses if addresses[path] == address)
        paths = list(islice(same_leader, LOGS_PER_REQUEST_MAX))
        held: set[LogEnd] = set()
        if address:
            ends = [end for end, _ in (self.waiting[path] for path in paths)]
            held = await self._held_by_leader(address, ends)

        needless = []
        kept = {}
        for path in paths:
            end, info = self.waiting.pop(path)
            if end in held or parse_uuid(info.topic_id) in self._hosted.image.deletions:
                needless.append(path)
            else:
                kept[path] = info
        return needless, kept

    def _leader_address(self, name: TopicPartition) -> tuple[str, int] | None:
        state = self._hosted.image.partition(name)
        if state is None:
            return None
        return self._hosted.image.address_of(
            state.leader, self._settings().inter_broker_listener_name
        )

    async def _held_by_leader(
        self, address: tuple[str, int], ends: Sequence[LogEnd]
    ) -> set[LogEnd]:
        """Return the logs whose records the leader has.

        The result is empty if it does not answer.
        """
        own_id = self._hosted.node_id
        try:
            peer = await PeerConnection.open(
                self._network,
                *address,
                client_id=f"broker-{own_id}",
                timeout_ms=TIMEOUT_MS,
                login=self._login,
            )
            with closing(peer):
                return await _ask(peer, {end.name: end for end in ends}, own_id)
        except RaftlogError:
            return set()


async def _ask(
    peer: PeerConnection, ends: dict[TopicPartition, LogEnd], own_id: NodeId
) -> set[LogEnd]:
    asked: dict[str, list[dict[str, int]]] = {}
    for name, epoch, _ in ends.values():
        asked.setdefault(name.topic, []).append(
            {
                "partition": name.partition,
                "current_leader_epoch": NO_LEADER_EPOCH,
                "leader_epoch": epoch,
            }
        )
    request = {
        "replica_id": own_id,
        "topics": [
            {"topic": topic, "partitions": partitions} for topic, partitions in asked.items()
        ],
    }
    response = await peer.request(ApiKey.OFFSET_FOR_LEADER_EPOCH, request, timeout_ms=TIMEOUT_MS)
    held = set()
    for topic in response.topics:
        for answer in topic.partitions:
            end = ends.get(TopicPartition(topic.topic, answer.partition))
            if (
                end is not None
                and not answer.error_code
                and answer.leader_epoch == end.leader_epoch
                and answer.end_offset >= end.end_offset
            ):
                held.add(end)
    return held
