"""Chooses the replica that a consumer reads from (KIP-392).

The leader prefers an in-sync follower in the consumer's rack.
"""

from __future__ import annotations

from raftlog.base.ids import NO_NODE, NodeId, Offset
from raftlog.node.core.replication.leader import Brokers, LeaderState


def nearest_replica(
    leading: LeaderState,
    *,
    fetch_offset: Offset,
    client_rack: str,
    listener: str,
    brokers: Brokers,
    now_ms: int,
) -> NodeId:
    """Return the best follower in the client's rack, or NO_NODE for the leader.

    The follower must be in the ISR, and must have `fetch_offset` and the client's listener. Among
    several, the one with the largest log end wins.
    """
    leader = brokers.get(leading.node_id)
    if not client_rack or (leader is not None and leader.rack == client_rack):
        return NO_NODE
    nearest = NO_NODE
    best = (-1, 0, NO_NODE)
    for node_id, progress in leading.followers.items():
        broker = brokers.get(node_id)
        if (
            broker is None
            or broker.rack != client_rack
            or broker.fenced
            or broker.in_controlled_shutdown
            or listener not in broker.endpoints
        ):
            continue
        if (
            node_id in leading.isr
            and progress.log_start_offset <= fetch_offset <= progress.log_end_offset
        ):
            rank = (progress.log_end_offset, progress.caught_up_ms - now_ms, node_id)
            if rank > best:
                nearest = node_id
                best = rank
    return nearest
