"""Turns the events of the metadata log into the views that polling would give, at exact times."""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import NO_NODE
from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.clients.admin.placements import Placement, Placements

from .watch import NodeReplicas, PartitionView, TopicView

# A broker that registers again starts as fenced.
FENCING: Final = (Kind.FENCED, Kind.RESTARTED, Kind.UNREGISTERED)


class Replay:
    """The state of a cluster after the events so far."""

    def __init__(self, topic: str) -> None:
        self.is_complete = False  # True if no event is missing since the cluster's first entry.
        self._topic = topic
        self._controller = NO_NODE
        self._term = -1
        self._unfenced: set[int] = set()
        self._placements = Placements()

    def apply(self, event: ClusterEvent) -> None:
        self._placements.apply(event)
        if event.kind == Kind.BEGIN:
            self.is_complete = event.offset == 0
        elif event.kind == Kind.CONTROLLER and event.node is not None and event.term is not None:
            self._controller = event.node
            self._term = event.term
        elif event.kind == Kind.UNFENCED and event.node is not None:
            self._unfenced.add(event.node)
        elif event.kind in FENCING and event.node is not None:
            self._unfenced.discard(event.node)

    def view(self) -> TopicView:
        placements = self._placements
        own = placements.by_topic.get(self._topic, {})
        return TopicView(
            controller=self._controller,
            quorum_epoch=self._term,
            brokers=frozenset(self._unfenced),
            partitions=tuple(_partition(own[number]) for number in sorted(own)),
            nodes=tuple(
                NodeReplicas(node_id, hosted, hosted - placements.in_sync[node_id])
                for node_id, hosted in sorted(placements.hosted.items())
                if hosted
            ),
        )


def _partition(placement: Placement) -> PartitionView:
    leader = NO_NODE if placement.leader is None else placement.leader
    isr = tuple(placement.isr)
    return PartitionView(leader, placement.leader_epoch, isr, len(placement.replicas))
