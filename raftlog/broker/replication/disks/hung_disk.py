"""Gives up leadership while a disk hangs, wherever another replica can take over.

The broker asks the controller with `want_fence` in its heartbeats; see `decide_heartbeat`. It also
stops fetching, because its replicas would otherwise rejoin the ISR at once. Partitions without
another in-sync replica stay here, and serve what they can from memory.
"""

from __future__ import annotations

from raftlog.broker.replication.partitions.hosted import HostedPartitions
from raftlog.core.metadata.image import MetadataImage
from raftlog.ids import NO_NODE, NodeId
from raftlog.storage.directories.hung_disks import HungDiskWatch


class Resignation:
    """Decides whether the next heartbeat asks to resign."""

    def __init__(self, watch: HungDiskWatch, hosted: HostedPartitions) -> None:
        self._watch = watch
        self._hosted = hosted
        # The offset of the image from which `_should_resign` was computed.
        self._decided_offset = -1
        self._should_resign = False

    def is_wanted(self) -> bool:
        """Return True if the broker should resign. Also pause or resume the fetchers."""
        self._watch.look()
        if self._watch.hang is None:
            self._hosted.may_fetch.set()
            return False
        self._hosted.may_fetch.clear()
        image = self._hosted.image
        if image.offset != self._decided_offset:
            self._decided_offset = image.offset
            self._should_resign = should_resign(image, self._hosted.node_id)
        return self._should_resign


def should_resign(image: MetadataImage, node_id: NodeId) -> bool:
    """Return whether a broker with a hung disk has something to hand over.

    Controllers of Kafka and of earlier releases fence a broker that asks. It then stays fenced,
    unless a partition needs it as leader.
    """
    partitions = (
        partition for topic in image.topics.values() for partition in topic.partitions.values()
    )
    broker = image.brokers.get(node_id)
    if broker is not None and broker.fenced:
        return not any(each.leader == NO_NODE and node_id in each.replicas for each in partitions)
    return any(node_id in each.isr and len(each.isr) > 1 for each in partitions)
