"""`Admin`'s method for the history of the cluster. event_text.py prints its events."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.connection.errors import InvalidArgument, Unreachable

from .arguments import Names, names_of, timestamp_of
from .choosing import node_id_of
from .connected import Connected
from .queries.history import HistoryReader

MAY_BE_INCOMPLETE: Final = (
    "the node that has answered knows no active controller, so the history may lack its end; "
    "`raftlog doctor` says why"
)


@dataclass(frozen=True, slots=True)
class Selection:
    """Which events to show. The beginning of the history is always among them."""

    topics: tuple[str, ...] = ()  # Names or patterns.
    node: int | None = None
    since_ms: int = 0
    until_ms: int | None = None

    @property
    def has_passed(self) -> bool:
        return self.until_ms is not None and wall_ms() >= self.until_ms

    def of(self, events: Iterable[ClusterEvent]) -> Iterator[ClusterEvent]:
        return (event for event in events if event.kind == Kind.BEGIN or self._has(event))

    def _has(self, event: ClusterEvent) -> bool:
        if event.time_ms < self.since_ms:
            return False
        if self.until_ms is not None and event.time_ms >= self.until_ms:
            return False
        if self.topics and not self._has_topic(event.topic):
            return False
        return self.node is None or self.node in _nodes_of(event)

    def _has_topic(self, topic: str | None) -> bool:
        return topic is not None and any(fnmatchcase(topic, pattern) for pattern in self.topics)


def selection_of(
    topics: Names,
    *,
    node: int | None,
    since: datetime | timedelta | str | int | None,
    until: datetime | timedelta | str | int | None,
) -> Selection:
    """Raises InvalidArgument."""
    selection = Selection(
        topics=tuple(names_of(topics, "topic")),
        node=None if node is None else node_id_of(node),
        since_ms=0 if since is None else timestamp_of(since, "the start"),
        until_ms=None if until is None else timestamp_of(until, "the end"),
    )
    if selection.until_ms is not None and selection.until_ms < selection.since_ms:
        raise InvalidArgument(f"the end, {until}, is before the start, {since}")
    return selection


def _nodes_of(event: ClusterEvent) -> set[int | None]:
    """Return the nodes whose role the event changes."""
    nodes = {event.node}
    if event.leader != event.former_leader:
        nodes |= {event.leader, event.former_leader}
    nodes |= set(event.isr) ^ set(event.former_isr)
    return nodes | (set(event.replicas) ^ set(event.former_replicas))


class HistoryAdmin(Connected):
    """Reads the metadata log."""

    def cluster_history(
        self,
        topics: Names = (),
        *,
        node: int | None = None,
        since: datetime | timedelta | str | int | None = None,
        until: datetime | timedelta | str | int | None = None,
        follow: bool = False,
    ) -> Iterator[ClusterEvent]:
        """Iterate over what the metadata log has committed: who changed what, and who led when.

        The oldest event comes first. An event of the kind `begin` says where the history begins,
        unless `since` is later. Events that the user may not describe are left out.

        Args:
            topics: Only the events of these topics, which may be patterns.
            node: Only the events that change the role of this node.
            since: Only the events from this time on. A timedelta means that long ago.
            until: Only the events before this time.
            follow: Wait for new events, also while the cluster is down. Only `until` ends that.

        Raises:
            Refused: The cluster has no history, as Apache Kafka has none.
        """
        selection = selection_of(topics, node=node, since=since, until=until)
        return self._events(selection, follow=follow)

    def _events(self, selection: Selection, *, follow: bool) -> Iterator[ClusterEvent]:
        reader = HistoryReader(self._brokers, since_ms=selection.since_ms)
        yield from selection.of(reader.read())
        if not reader.has_controller:
            warnings.warn(MAY_BE_INCOMPLETE, RuntimeWarning, stacklevel=2)
        if follow:
            for events in new_events(reader, selection):
                yield from events


def new_events(reader: HistoryReader, selection: Selection) -> Iterator[list[ClusterEvent]]:
    """Yield the events of each poll until the selection's end. An outage yields empty lists."""
    has_passed = selection.has_passed
    while not has_passed:
        has_passed = selection.has_passed
        try:
            events = reader.gather()
        except Unreachable:
            reader.has_controller = False
            events = []
        yield list(selection.of(events))
