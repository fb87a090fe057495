"""Which brokers can replicate with each other, judged by the names of their listeners.

A follower fetches from the leader's listener that has the name of the follower's own
`inter.broker.listener.name`. So two brokers must each have the other's. The right way to change
that name never breaks this rule: add the listener everywhere, switch to it, and remove the old one.
"""

from __future__ import annotations

from raftlog.base.ids import NodeId
from raftlog.node.core.metadata.entities import Broker
from raftlog.node.core.metadata.image import MetadataImage


def can_replicate(one: Broker, other: Broker) -> bool:
    """False if one of two brokers is known to lack the listener that the other fetches from."""
    return _has_listener_of(one, other) and _has_listener_of(other, one)


def _has_listener_of(leader: Broker, follower: Broker) -> bool:
    if (name := follower.replication_listener) is not None:
        return name in leader.endpoints
    return not follower.endpoints or not follower.endpoints.keys().isdisjoint(leader.endpoints)


def mismatched_peers(image: MetadataImage, node_id: NodeId) -> list[Broker]:
    """Return the unfenced brokers with which a broker can't replicate."""
    own = image.brokers.get(node_id)
    if own is None:
        return []
    peers = (each for _, each in sorted(image.brokers.items()) if each is not own)
    return [each for each in peers if not each.fenced and not can_replicate(own, each)]


def must_stay_fenced(image: MetadataImage, node_id: NodeId) -> bool:
    """True if the brokers that can't replicate with this one are the larger part of the cluster.

    Of two equal parts, the one that has registered later gives way.
    """
    others = mismatched_peers(image, node_id)
    if not others:
        return False
    own = image.brokers[node_id]
    alike = [each for each in image.brokers.values() if can_replicate(own, each)]
    if len(others) != len(alike):
        return len(others) > len(alike)
    return max(each.epoch for each in alike) > max(each.epoch for each in others)
