"""Prints the events of the metadata log as sentences. Every display of events uses this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.base.protocol.history_text import (
    changes_text,
    escaped,
    listed,
    owner_text,
    requester_text,
)
from raftlog.base.text.display import counted

from .faults import NodeFault, label_of

NAMED_MAX: Final = 3  # More topics or partitions with the same change share one line.
TOGETHER_MS: Final = 2000  # Changes within this time can share a line.

_OF_PARTITIONS: Final = (Kind.PARTITION_CREATED, Kind.LEADER, Kind.ISR, Kind.REPLICAS)
_SENTENCES: Final = {
    Kind.CONTROLLER: "term {term}: node {node} is the active controller",
    Kind.VOTERS: "the voters are {replicas}",
    Kind.REGISTERED: "node {node} has registered as a broker",
    Kind.RESTARTED: "node {node} has restarted",
    Kind.UNREGISTERED: "node {node} is unregistered",
    Kind.FENCED: "node {node} is fenced",
    Kind.UNFENCED: "node {node} is unfenced, and serves clients",
    Kind.DISK_FAILED: "node {node} has lost a log directory",
    Kind.TOPIC_CREATED: "topic {topic} is created",
    Kind.TOPIC_DELETED: "topic {topic} is deleted",
    Kind.FEATURES: "feature levels are set: {names}",
    Kind.USERS: "the credentials of {names} have changed",
    Kind.ACLS: "the ACLs have changed",
    Kind.QUOTAS: "the quotas have changed",
    Kind.TOKENS: "the delegation tokens have changed",
}
_CAUSES: Final = {
    Why.FENCED: "node {} is fenced",
    Why.SHUTDOWN: "node {} shuts down",
    Why.RESTARTED: "node {} has restarted",
    Why.UNREGISTERED: "node {} is unregistered",
    Why.DISK_FAILED: "node {} has lost a log directory",
    Why.REASSIGNMENT: "a reassignment removes node {}",
    Why.PREFERRED: "back to the preferred leader",
    Why.UNCLEAN: "an unclean election: records may be lost",
    Why.BROKEN_LINK: "a link of node {} is broken",
    Why.SLOW_NODE: "node {} is slow",
    Why.SLOW_DISK: "node {}'s disk is slow",
    Why.HUNG_DISK: "node {}'s disk hangs",
    Why.FULL_DISK: "node {}'s disk is full",
    Why.STALE_METADATA: "node {}'s metadata stands still",
}
_VERBS: Final = {
    Kind.TOPIC_CREATED: "are created",
    Kind.TOPIC_DELETED: "are deleted",
    Kind.CONFIGS: "have new configs",
}


class Line(NamedTuple):
    """A sentence about one or more events. The offset and the time are those of the first."""

    offset: int
    time_ms: int
    text: str


def clock_time(time_ms: int) -> str:
    """Return the local time of day, such as `14:02:07.311`."""
    moment = local_time(time_ms)
    return "??:??:??.???" if moment is None else f"{moment:%H:%M:%S}.{time_ms % 1000:03}"


def local_time(time_ms: int) -> datetime | None:
    """Return None if the log has no time, or one that a wrong clock has written."""
    try:
        return datetime.fromtimestamp(time_ms // 1000).astimezone() if time_ms > 0 else None
    except OSError, OverflowError, ValueError:
        return None


def lines_of(events: Iterable[ClusterEvent], *, is_detailed: bool = False) -> Iterator[Line]:
    """Yield a line for each event. Unless `is_detailed`, many similar events share one."""
    runs = ([event] for event in events) if is_detailed else _runs(events)
    for run in runs:
        # New leaders matter more than the ISRs that change with them.
        parts = sorted(_similar(run), key=lambda similar: similar[0].kind == Kind.ISR)
        lines = [line for similar in parts for line in _lines(similar)]
        yield from sorted(lines, key=lambda line: line.offset)


def sentence_of(event: ClusterEvent) -> str:
    """Return the sentence for one event."""
    if event.kind in _OF_PARTITIONS:
        return f"{event.topic}-{event.partition}: {_partition_change(event)}{_cause(event)}"
    if event.kind == Kind.BEGIN:
        if event.offset == 0:
            return "the history begins with the cluster's first entry"
        return "the history begins here: a snapshot has replaced the older entries"
    if event.kind == Kind.CONFIGS:
        return f"{owner_text(event)}: {changes_text(event) or f'{_some(event.names)} changed'}"
    if event.kind == Kind.CLIENT_METRICS:
        return f"client metrics {_some(event.names)}: {changes_text(event)}"
    if event.kind == Kind.REQUEST:
        return escaped(event.reason or f"a request {event.request} has changed the metadata")
    if event.changes and event.kind != Kind.FEATURES:
        return changes_text(event)
    if event.changes and event.request is not None:
        return f"feature levels: {changes_text(event)}"
    if event.kind == Kind.FENCED and event.cause == Why.SHUTDOWN:
        return f"node {event.node} shuts down, and is fenced"
    if event.kind == Kind.FENCED and event.reason:
        return f"node {event.node} is fenced: {escaped(event.reason)}"
    if event.kind in (Kind.FAULT, Kind.FAULT_ENDED):
        return _fault_change(event)
    sentence = _SENTENCES.get(event.kind, "an event that this release does not know: {kind}")
    return sentence.format(
        kind=event.kind,
        node=event.node,
        term=event.term,
        topic=event.topic,
        replicas=_ids(event.replicas),
        names=_some(event.names),
    )


def _fault_change(event: ClusterEvent) -> str:
    kind = event.cause or ""
    where = f" (directory id {_some(event.names)})" if event.names else ""
    if event.kind == Kind.FAULT_ENDED:
        # The controller also takes a slow node back while another broker has a worse fault.
        if kind == Why.SLOW_NODE:
            return f"node {event.node} no longer counts as slow"
        return f"node {event.node}'s {label_of(kind)} no longer counts as a fault{where}"
    return f"{NodeFault(event.node or 0, kind, flush_ms=event.flush_ms or 0)}{where}"


def _runs(events: Iterable[ClusterEvent]) -> Iterator[list[ClusterEvent]]:
    """Split the events into lists whose order does not matter, because each subject occurs once."""
    run: list[ClusterEvent] = []
    subjects: set[tuple[object, ...]] = set()
    for event in events:
        # One entry can change both the replicas and the leader of a partition.
        subject = event.topic, event.partition, event.kind == Kind.REPLICAS
        if run and (subject in subjects or not _may_join(run[0], event)):
            yield run
            run = []
            subjects = set()
        run.append(event)
        subjects.add(subject)
    if run:
        yield run


def _may_join(first: ClusterEvent, event: ClusterEvent) -> bool:
    are_about_topics = first.topic is not None and event.topic is not None
    return are_about_topics and abs(event.time_ms - first.time_ms) <= TOGETHER_MS


def _similar(run: Sequence[ClusterEvent]) -> Iterator[list[ClusterEvent]]:
    """Yield the lists of events that one sentence can describe."""
    for similar in grouped((_shape(event), event) for event in run).values():
        of_user_topics = [event for event in similar if not (event.topic or "").startswith("__")]
        if similar[0].kind != Kind.ISR and 0 < len(of_user_topics) <= NAMED_MAX < len(similar):
            # The many partitions of the internal topics must not hide the leaders of a user's few.
            yield of_user_topics
            yield [event for event in similar if event not in of_user_topics]
        else:
            yield similar


def _shape(event: ClusterEvent) -> tuple[object, ...]:
    if event.kind == Kind.ISR:
        return event.kind, _isr_change(event), _cause(event), _by(event)
    return event.kind, _cause(event), event.names, event.changes, _by(event)


def _lines(similar: Sequence[ClusterEvent]) -> list[Line]:
    if len(similar) <= NAMED_MAX:
        return [
            Line(event.offset, event.time_ms, sentence_of(event) + _by(event)) for event in similar
        ]
    first = similar[0]
    return [Line(first.offset, first.time_ms, _summary(similar) + _by(first))]


def _by(event: ClusterEvent) -> str:
    if event.user is None:
        return ""
    who = requester_text(user=event.user, address=event.address, client_id=event.client_id)
    return f", by {who}"


def _summary(similar: Sequence[ClusterEvent]) -> str:
    first = similar[0]
    topics = list(dict.fromkeys(event.topic or "" for event in similar))
    if first.kind not in _OF_PARTITIONS:
        verb = _VERBS.get(first.kind, "have changed")
        changes = f" ({changes_text(first)})" if first.changes else ""
        return f"{counted(len(topics), 'topic')} {verb}: {_some(topics)}{changes}"

    if first.kind == Kind.LEADER:
        change = f"leader {_tally(map(_leader_change, similar))}"
    elif first.kind == Kind.PARTITION_CREATED:
        change = f"created, leader {_tally(_id(event.leader) for event in similar)}"
    elif first.kind == Kind.ISR:
        change = _isr_change(first)
    else:
        change = "the replicas have changed"
    owners = " and ".join(topics) if len(topics) <= 2 else counted(len(topics), "topic")
    return f"{counted(len(similar), 'partition')} of {owners}: {change}{_cause(first)}"


def _partition_change(event: ClusterEvent) -> str:
    isr = f"ISR {_ids(event.isr)}"
    if event.kind == Kind.PARTITION_CREATED:
        return f"created, leader {_id(event.leader)}, {isr}"
    if event.kind == Kind.LEADER:
        return f"leader {_leader_change(event)}, epoch {event.leader_epoch}, {isr}"
    if event.kind == Kind.ISR:
        return f"{_isr_change(event)}, {isr}"
    return f"replicas {_ids(event.former_replicas)} -> {_ids(event.replicas)}"


def _leader_change(event: ClusterEvent) -> str:
    return f"{_id(event.former_leader)} -> {_id(event.leader)}"


def _isr_change(event: ClusterEvent) -> str:
    parts = []
    if left := sorted(set(event.former_isr) - set(event.isr)):
        parts.append(f"{_subject(left)} out of sync")
    if joined := sorted(set(event.isr) - set(event.former_isr)):
        parts.append(f"{_subject(joined)} in sync")
    return ", ".join(parts)


def _subject(node_ids: Sequence[int]) -> str:
    return f"node {node_ids[0]} is" if len(node_ids) == 1 else f"nodes {_ids(node_ids)} are"


def _cause(event: ClusterEvent) -> str:
    if event.cause is None:
        return ""
    cause = _CAUSES.get(event.cause, "for a reason that this release does not know")
    return f" ({cause.format(event.node)})"


def _tally(changes: Iterable[str]) -> str:
    """Return each change with its count, such as `3 -> 1 (167), 3 -> 2 (166)`."""
    counts = Counter(changes)
    if len(counts) == 1:
        return next(iter(counts))
    return _some([f"{change} ({count:,})" for change, count in sorted(counts.items())])


def _some(names: Sequence[str]) -> str:
    return escaped(listed(names[:NAMED_MAX], count=len(names)))


def _id(node_id: int | None) -> str:
    return "none" if node_id is None else str(node_id)


def _ids(node_ids: Collection[int]) -> str:
    return ",".join(map(str, node_ids)) or "none"
