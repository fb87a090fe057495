"""Replays the events of the metadata log, to get the leaders and ISRs at their exact times."""

from __future__ import annotations

from raftlog.ids import NO_NODE
from raftlog.protocol.history import ClusterEvent, Kind

from .watch import PartitionView, TopicView, count_replicas


class Replay:
    """The state of a cluster after the events so far."""

    def __init__(self, topic: str) -> None:
        self.is_complete = False  # True if no event is missing since the cluster's first entry.
        self._topic = topic
        self._controller = NO_NODE
        self._term = -1
        # The last event of each partition, by topic and number. It has the whole state.
        self._topics: dict[str | None, dict[int, ClusterEvent]] = {}

    def apply(self, event: ClusterEvent) -> None:
        if event.partition is not None:
            self._topics.setdefault(event.topic, {})[event.partition] = event
        elif event.kind == Kind.TOPIC_DELETED:
            self._topics.pop(event.topic, None)
        elif event.kind == Kind.BEGIN:
            self.is_complete = event.offset == 0
        elif event.kind == Kind.CONTROLLER and event.node is not None and event.term is not None:
            self._controller = event.node
            self._term = event.term

    def view(self) -> TopicView:
        own = self._topics.get(self._topic, {})
        everything = (event for topic in self._topics.values() for event in topic.values())
        return TopicView(
            controller=self._controller,
            quorum_epoch=self._term,
            partitions=tuple(_partition(own[number]) for number in sorted(own)),
            nodes=count_replicas((event.replicas, event.isr) for event in everything),
        )


def _partition(event: ClusterEvent) -> PartitionView:
    leader = NO_NODE if event.leader is None else event.leader
    return PartitionView(leader, event.leader_epoch or 0, event.isr, len(event.replicas))
