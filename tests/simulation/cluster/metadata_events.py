"""Checks the history: its events lead to the final image, and all nodes tell the same ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from raftlog.base.protocol.history import EARLIEST, ClusterEvent
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.node import Node

CHECKER = "history"


async def check_histories(nodes: Mapping[int, Node], report: Callable[[str, str], None]) -> None:
    stories: dict[int, tuple[list[ClusterEvent], int]] = {}
    for node_id, node in nodes.items():
        if node.controller is None or not node.controller.controller.image.offset:
            continue
        events, image, leadership = await _read(node)
        if problem := _difference(events, image, leadership):
            report(CHECKER, f"of node {node_id}: {problem}")
        stories[node_id] = events, image.offset

    # Each node's history begins at its own snapshot.
    start = max((events[0].offset for events, _ in stories.values()), default=0)
    end = min((end for _, end in stories.values()), default=0)
    shared = {
        tuple(event for event in events[1:] if start <= event.offset < end)
        for events, _ in stories.values()
    }
    if len(shared) > 1:
        report(CHECKER, f"the nodes tell different stories between offsets {start} and {end}")


async def _read(node: Node):
    role = node.controller
    events: list[ClusterEvent] = []
    offset = EARLIEST
    while offset < role.controller.image.offset:
        page = await role.history.read(offset, since_ms=0)
        if page.events and page.events[0].kind == "begin":
            events = []  # A new snapshot has moved the beginning.
        events += page.events
        offset = page.image.offset
    return events, role.controller.image, role.quorum.leadership


def _difference(events: Iterable[ClusterEvent], image: MetadataImage, leadership) -> str | None:
    begin, *changes = events
    controller = None
    serving = {}
    partitions = {}
    for event in changes:
        if event.kind == "controller":
            controller = event.node, event.term
        elif event.kind in ("registered", "restarted", "fenced", "unfenced", "unregistered"):
            serving[event.node] = event.kind == "unfenced"
        elif event.kind == "topic-deleted":
            partitions = {key: state for key, state in partitions.items() if key[0] != event.topic}
        elif event.partition is not None:
            leader = -1 if event.leader is None else event.leader
            partitions[event.topic, event.partition] = leader, set(event.isr), event.replicas

    is_same_term = leadership.epoch == image.epoch and leadership.leader_id >= 0
    if controller and is_same_term and controller != (leadership.leader_id, leadership.epoch):
        return f"the last controller is {controller}, not {leadership}"
    for node_id, is_serving in serving.items():
        if is_serving != (node_id in image.brokers and not image.brokers[node_id].fenced):
            return f"broker {node_id} ends as {'unfenced' if is_serving else 'fenced'}"
    final = {
        (name, number): (partition.leader, set(partition.isr), partition.replicas)
        for name, topic in image.topics.items()
        for number, partition in topic.partitions.items()
    }
    for key in partitions.keys() | (final.keys() if begin.offset == 0 else set()):
        if partitions.get(key) != final.get(key):
            return f"{key} ends as {partitions.get(key)}, not as {final.get(key)}"
    return None
