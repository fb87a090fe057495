"""Polls the leaders and ISRs of a chaos run's topic, with one thread for each node.

Nodes that were cut off or paused have stale metadata. So the newest answer is the one with the
highest quorum epoch, and then with the highest leader epochs.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient

PAUSE_S: Final = 0.4
REQUEST_TIMEOUT_S: Final = 1.5
TRANSACTION_TOPIC: Final = "__transaction_state"
FRESH_S: Final = 3.0  # Older answers are ignored.


@dataclass(frozen=True, slots=True)
class PartitionView:
    leader: int
    leader_epoch: int
    isr: tuple[int, ...]
    replicas: int


class NodeReplicas(NamedTuple):
    """How many replicas of all topics a node has."""

    node_id: int
    hosted: int
    out_of_sync: int


def count_replicas(
    partitions: Iterable[tuple[Collection[int], Collection[int]]],
) -> tuple[NodeReplicas, ...]:
    """Count the replicas of each node, given the replicas and the ISR of each partition."""
    hosted: Counter[int] = Counter()
    out_of_sync: Counter[int] = Counter()
    for replicas, isr in partitions:
        for node_id in replicas:
            hosted[node_id] += 1
            out_of_sync[node_id] += node_id not in isr
    return tuple(NodeReplicas(node, hosted[node], out_of_sync[node]) for node in sorted(hosted))


@dataclass(frozen=True, slots=True)
class TopicView:
    """The state of the topic, as one node answered at the monotonic time `seen_s`."""

    seen_s: float = 0.0
    controller: int = -1
    quorum_epoch: int = -1
    brokers: frozenset[int] = frozenset()
    partitions: tuple[PartitionView, ...] = ()
    other_in_sync: bool = True
    # The leaders of the partitions of all topics, by name.
    leaders: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    nodes: tuple[NodeReplicas, ...] = ()
    voters: frozenset[int] = frozenset()  # Empty if the active controller has not answered.

    @property
    def age_key(self) -> tuple[int, int, float]:
        """The sort key of views: a greater key means newer metadata."""
        return (
            self.quorum_epoch,
            sum(partition.leader_epoch for partition in self.partitions),
            self.seen_s,
        )

    @property
    def all_in_sync(self) -> bool:
        """True if the topic's partitions have leaders, and all topics have full ISRs."""
        whole = all(
            len(partition.isr) == partition.replicas and partition.leader >= 0
            for partition in self.partitions
        )
        return bool(self.partitions) and whole and self.other_in_sync

    def has_failed_over_since(self, before: TopicView) -> bool:
        """True if a partition or the quorum has had an election since an earlier view."""
        pairs = zip(self.partitions, before.partitions, strict=False)
        has_new_leader = any(new.leader_epoch > old.leader_epoch for new, old in pairs)
        return has_new_leader or self.quorum_epoch > before.quorum_epoch >= 0

    def leads(self, node_id: int) -> int:
        """Return the number of partitions that a node leads."""
        return sum(partition.leader == node_id for partition in self.partitions)


class TopicWatch:
    """Asks each node for the state of the topic, until `close`."""

    def __init__(self, addresses: Mapping[int, tuple[str, int]], topic: str) -> None:
        self._addresses = addresses
        self.topic = topic
        self._views: dict[int, TopicView] = {}
        # The nodes that should run. Others are asked too, but need not answer.
        self.members = set(addresses)
        self._stop = threading.Event()

    def start(self) -> None:
        for node_id in self._addresses:
            threading.Thread(
                target=self._run, args=(node_id,), name=f"watch {node_id}", daemon=True
            ).start()

    def close(self) -> None:
        self._stop.set()

    def newest(self) -> TopicView:
        """The newest answer, or an empty view if no node has answered lately."""
        since_s = time.monotonic() - FRESH_S
        fresh = [view for view in list(self._views.values()) if view.seen_s >= since_s]
        return max(fresh, key=lambda view: view.age_key, default=TopicView())

    def agree_since(self, moment_s: float) -> bool:
        """True if all members have reported a healthy cluster since this time.

        In a healthy cluster, all members are live and all replicas are in sync.
        """
        views = [self._views.get(node_id, TopicView()) for node_id in sorted(self.members)]
        return all(
            view.seen_s >= moment_s and view.all_in_sync and view.brokers >= self.members
            for view in views
        )

    def _run(self, node_id: int) -> None:
        client: WireClient | None = None
        while not self._stop.is_set():
            try:
                if client is None:
                    client = WireClient(*self._addresses[node_id], timeout_s=REQUEST_TIMEOUT_S)
                self._views[node_id] = self._request_view(client)
            except ClientError:
                if client is not None:
                    client.close()
                client = None
            self._stop.wait(PAUSE_S)

    def _request_view(self, client: WireClient) -> TopicView:
        # The time of the request: a paused node answers later, with old data.
        asked_s = time.monotonic()
        metadata = client.request(
            ApiKey.METADATA, {"topics": None, "allow_auto_topic_creation": False}
        )
        controller = int(metadata.controller_id)
        epoch = -1
        voters: frozenset[int] = frozenset()
        with contextlib.suppress(ClientError):
            quorum = describe_quorum(client)
            controller = quorum.leader_id
            epoch = quorum.leader_epoch
            voters = frozenset(voter.replica_id for voter in quorum.current_voters)
        found = {topic.name: topic.partitions for topic in metadata.topics}
        partitions = sorted(
            found.pop(self.topic, ()), key=lambda partition: partition.partition_index
        )
        others = [partition for topic in found.values() for partition in topic]
        return TopicView(
            seen_s=asked_s,
            controller=controller,
            quorum_epoch=epoch,
            brokers=frozenset(broker.node_id for broker in metadata.brokers),
            partitions=tuple(map(_partition, partitions)),
            leaders={
                topic.name: tuple(each.leader_id for each in topic.partitions)
                for topic in metadata.topics
            },
            voters=voters,
            nodes=count_replicas(
                (partition.replica_nodes, partition.isr_nodes)
                for partition in (*partitions, *others)
            ),
            other_in_sync=all(
                len(partition.isr_nodes) == len(partition.replica_nodes) for partition in others
            ),
        )


def _partition(found: Any) -> PartitionView:
    return PartitionView(
        found.leader_id,
        found.leader_epoch,
        tuple(sorted(found.isr_nodes)),
        len(found.replica_nodes),
    )
