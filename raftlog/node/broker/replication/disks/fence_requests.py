"""Gives up leadership during a long hang of a disk, if the active controller does not judge disks.

A controller of Apache Kafka does not. So the broker asks with `want_fence` in its heartbeats. It
also stops fetching, because its replicas would otherwise rejoin the ISR at once.
"""

from __future__ import annotations

from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import background_hang_ms_max
from raftlog.node.storage.directories.disk_watch import DiskWatch


class FenceRequests:
    """Decides whether the next heartbeat asks for fencing."""

    def __init__(self, watch: DiskWatch, hosted: HostedPartitions, *, lag_ms_max: int) -> None:
        self._watch = watch
        self._hosted = hosted
        self._hang_ms_max = background_hang_ms_max(lag_ms_max)
        # The offset of the image from which `_should_be_fenced` was computed.
        self._decided_offset = -1
        self._should_be_fenced = False

    def is_wanted(self, *, is_judged: bool) -> bool:
        """Return True to ask for fencing. Also pause or resume the fetchers.

        `is_judged` is True if the controller asks for reports, as it does during any hang.
        """
        is_overdue = any(
            disk.progress.stalled_ms >= self._hang_ms_max for disk in self._watch.disks
        )
        if is_judged or not is_overdue:
            self._hosted.may_fetch.set()
            return False
        self._hosted.may_fetch.clear()
        image = self._hosted.image
        if image.offset != self._decided_offset:
            self._decided_offset = image.offset
            self._should_be_fenced = should_be_fenced(image, self._hosted.node_id)
        return self._should_be_fenced


def should_be_fenced(image: MetadataImage, node_id: NodeId) -> bool:
    """Return whether a broker with a hung disk has something to hand over.

    A broker that was fenced at its own request stays fenced, unless a partition needs it as leader.
    """
    partitions = (
        partition for topic in image.topics.values() for partition in topic.partitions.values()
    )
    broker = image.brokers.get(node_id)
    if broker is not None and broker.fenced:
        return not any(each.leader == NO_NODE and node_id in each.replicas for each in partitions)
    return any(node_id in each.isr and len(each.isr) > 1 for each in partitions)
