"""Describes a change of the metadata in log lines for the operator.

The lines name new faults of brokers, new and deleted topics, and partitions with another leader
or ISR. The request of a client gets a further line, with what it has changed.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import Final

from raftlog.base.ids import NO_NODE, format_uuid
from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.base.protocol.history_text import LISTED_MAX, changes_text, escaped, owner_text
from raftlog.node.core.metadata.entities import MetadataDelta, Partition
from raftlog.node.core.metadata.image import MetadataImage

NAMED_MAX: Final = 5  # Topics or partitions that one change names. More are only counted.
EVENTS_PER_STEP: Final = 100
PARTITIONS_READ_MAX: Final = 1_000  # Reading more would block the event loop.


def log_lines(before: MetadataImage, after: MetadataImage, delta: MetadataDelta) -> Iterator[str]:
    """Return a line for each kind of change."""
    yield from _new_faults(before, after, delta)
    deleted = set(delta.deleted_topics.values())
    created = {
        name for name in delta.changed_topics if name not in before.topics or name in deleted
    }
    if created:
        shown = [
            f"{name} ({len(after.topics[name].partitions)} partitions)"
            for name in sorted(created)[:NAMED_MAX]
        ]
        yield f"created {_listed('topic', shown, len(created))}"
    if delta.deleted_topics:
        yield f"deleted {_listed('topic', sorted(deleted)[:NAMED_MAX], len(delta.deleted_topics))}"

    lines = []
    count = 0
    for topic, numbers in delta.changed_partitions.items():
        if topic in created:
            continue
        for number in numbers:
            count += 1
            if count > PARTITIONS_READ_MAX:
                yield f"more than {PARTITIONS_READ_MAX} partitions have changed"
                return
            former = before.topics[topic].partitions.get(number)
            if former is None:
                continue
            line = _changed(former, after.topics[topic].partitions[number])
            if line is not None:
                lines.append((f"{topic}-{number}", line))

    if len(lines) <= NAMED_MAX:
        yield from (f"{name}: {line}" for name, line in sorted(lines))
    else:
        leader_count = sum(line.startswith("leader") for _, line in lines)
        yield (
            f"{len(lines)} partitions have changed: {leader_count} have another leader, "
            f"{len(lines) - leader_count} only another ISR"
        )


def summary_of(events: Iterable[ClusterEvent]) -> Generator[None, None, str]:
    """Return the first events of a request in words. Yield after each slice of the others."""
    shown: list[str] = []
    created = None
    for count, event in enumerate(events, 1):
        if count % EVENTS_PER_STEP == 0:
            yield
        if event.kind == Kind.TOPIC_CREATED:
            created = event.topic
        elif event.kind == Kind.PARTITION_CREATED and event.topic == created:
            continue
        if len(shown) == LISTED_MAX:
            return f"{'; '.join(shown)}; and more"
        shown.append(_event_text(event))
    return "; ".join(shown)


def _event_text(event: ClusterEvent) -> str:
    if event.kind == Kind.REQUEST:
        return event.reason or "the metadata has changed"
    if event.kind in (Kind.TOPIC_CREATED, Kind.TOPIC_DELETED):
        return f"topic {event.topic} is {event.kind.removeprefix('topic-')}"
    if event.partition is not None:
        replicas = ",".join(map(str, event.replicas))
        leader = "none" if event.leader is None else event.leader
        return f"{event.topic}-{event.partition} has leader {leader} and replicas {replicas}"
    if event.kind == Kind.CONFIGS:
        return f"{owner_text(event)}: {changes_text(event)}"
    if event.kind == Kind.CLIENT_METRICS:
        return f"client metrics {escaped(event.names[0])}: {changes_text(event)}"
    return changes_text(event) if event.changes else f"node {event.node} is {event.kind}"


def _new_faults(before: MetadataImage, after: MetadataImage, delta: MetadataDelta) -> Iterator[str]:
    for node_id in sorted(delta.changed_brokers & before.brokers.keys() & after.brokers.keys()):
        for fault in after.brokers[node_id].faults:
            if fault not in before.brokers[node_id].faults:
                line = f"broker {node_id}: {fault.kind}"
                if fault.is_of_disk:
                    line += f", directory id {format_uuid(fault.directory_id)}"
                yield f"{line}, {fault.flush_ms} ms for a flush" if fault.flush_ms else line


def _changed(before: Partition, after: Partition) -> str | None:
    parts = []
    if after.leader != before.leader:
        parts.append(f"leader {_node(before.leader)} -> {_node(after.leader)}")
    if set(after.isr) != set(before.isr):
        parts.append(f"ISR {_nodes(before)} -> {_nodes(after)}")
    return ", ".join(parts) or None


def _node(node_id: int) -> str:
    return "none" if node_id == NO_NODE else str(node_id)


def _nodes(partition: Partition) -> str:
    return ",".join(map(str, sorted(partition.isr))) or "none"


def _listed(noun: str, shown: list[str], count: int) -> str:
    rest = f" and {count - len(shown)} more" if count > len(shown) else ""
    return f"{noun}{'s' if count > 1 else ''} {', '.join(shown)}{rest}"
