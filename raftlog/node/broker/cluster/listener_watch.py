"""Keeps a broker fenced while its listeners keep it from replicating, and reports such brokers."""

from __future__ import annotations

import logging

from raftlog.base.ids import NodeId
from raftlog.base.protocol.health_report import ListenerReport
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.listeners import can_replicate, mismatched_peers, must_stay_fenced

logger = logging.getLogger(__name__)


class ListenerWatch:
    """Compares this broker's registration with the others' whenever one of them changes."""

    def __init__(self, node_id: NodeId, metadata: MetadataFollower) -> None:
        self._node_id = node_id
        self._warning = ""
        self.wants_fence = False
        metadata.subscribe(self._follow)

    def _follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if not delta.changed_brokers:
            return
        self.wants_fence = must_stay_fenced(image, self._node_id)
        warning = self._warning_for(image)
        if warning and warning != self._warning:
            logger.warning("%s", warning)
        self._warning = warning

    def _warning_for(self, image: MetadataImage) -> str:
        peers = mismatched_peers(image, self._node_id)
        if not peers:
            return ""
        own = ", ".join(image.brokers[self._node_id].endpoints)
        effect = " This broker stays fenced, and leads no partition." if self.wants_fence else ""
        return (
            f"this broker has the listeners {own}, but broker {peers[0].node_id} has "
            f"{', '.join(peers[0].endpoints)}, so they can't replicate.{effect} Each broker needs "
            "the listener that the others have as inter.broker.listener.name"
        )


def listener_reports(image: MetadataImage, node_id: NodeId) -> tuple[ListenerReport, ...]:
    """Describe the brokers whose listeners have other names than this broker's."""
    own = image.brokers.get(node_id)
    if own is None:
        return ()
    return tuple(
        ListenerReport(
            each.node_id,
            listeners=tuple(each.endpoints),
            peer_listeners=tuple(own.endpoints),
            is_fenced=each.fenced,
            is_mismatched=not can_replicate(own, each),
        )
        for _, each in sorted(image.brokers.items())
        if each.endpoints.keys() != own.endpoints.keys()
    )
