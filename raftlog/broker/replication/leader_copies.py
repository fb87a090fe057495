"""Asks a leader whether it has the records of logs that this broker is about to delete."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Final, NamedTuple

from raftlog.environment import Network
from raftlog.errors import RaftlogError
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, NodeId, Offset, TopicPartition
from raftlog.network.peer_login import PeerLogin
from raftlog.network.peers import PeerConnection
from raftlog.protocol.apis import ApiKey

TIMEOUT_MS: Final = 5000


class LogEnd(NamedTuple):
    name: TopicPartition
    leader_epoch: LeaderEpoch  # The epoch of the last record.
    end_offset: Offset


async def held_by_leader(network: Network, login: PeerLogin, address: tuple[str, int], ends: Sequence[LogEnd], *, own_id: NodeId) -> set[LogEnd]:
    """Return the logs whose records the leader has. The result is empty if it does not answer."""
    try:
        with closing(await PeerConnection.open(network, *address, client_id=f"broker-{own_id}", timeout_ms=TIMEOUT_MS, login=login)) as peer:
            return await _ask(peer, {end.name: end for end in ends}, own_id)
    except RaftlogError:
        return set()


async def _ask(peer: PeerConnection, ends: dict[TopicPartition, LogEnd], own_id: NodeId) -> set[LogEnd]:
    asked: dict[str, list[dict[str, int]]] = {}
    for name, epoch, _ in ends.values():
        asked.setdefault(name.topic, []).append({"partition": name.partition, "current_leader_epoch": NO_LEADER_EPOCH, "leader_epoch": epoch})
    request = {"replica_id": own_id, "topics": [{"topic": topic, "partitions": partitions} for topic, partitions in asked.items()]}
    response = await peer.request(ApiKey.OFFSET_FOR_LEADER_EPOCH, request, timeout_ms=TIMEOUT_MS)
    held = set()
    for topic in response.topics:
        for answer in topic.partitions:
            end = ends.get(TopicPartition(topic.topic, answer.partition))
            if end is not None and not answer.error_code and answer.leader_epoch == end.leader_epoch and answer.end_offset >= end.end_offset:
                held.add(end)
    return held
