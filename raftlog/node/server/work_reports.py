"""Tells a user what this broker knows about the workers of a group."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftlog.base.ids import GroupId, TopicName
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.work_report import EXCEPTION_CHARS_MAX, GroupWork, Raised, TopicWork
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization.access import Access

RAISED_MAX: Final = 1000  # Beyond this, the oldest exception of an ordered worker is evicted.


class WorkReports:
    """Joins what the leaders know about queues with what ordered workers have reported."""

    def __init__(self, of_queue: Callable[[GroupId], GroupWork], access: Access | None) -> None:
        self._of_queue = of_queue
        self._access = access
        self._raised: dict[tuple[GroupId, TopicName], Raised] = {}

    def note_raised(self, group: GroupId, topic: TopicName, raised: Raised) -> None:
        """Remember an ordered worker's exception. Its commits tell whether that still applies."""
        self._raised.pop((group, topic), None)
        text = raised.exception[:EXCEPTION_CHARS_MAX]
        self._raised[group, topic] = replace(raised, exception=text)
        if len(self._raised) > RAISED_MAX:
            del self._raised[next(iter(self._raised))]

    def report(self, context: RequestContext, group: GroupId) -> GroupWork:
        """Return what the sender of a request may see."""
        work = self._of_queue(group)
        ordered = [
            TopicWork(topic, raised=raised)
            for (name, topic), raised in self._raised.items()
            if name == group
        ]
        visible = (
            self._redacted(context, each)
            for each in work.topics or ordered
            if self._allows(context, Operation.DESCRIBE, each.topic)
        )
        return replace(work, topics=tuple(visible))

    def _redacted(self, context: RequestContext, work: TopicWork) -> TopicWork:
        """The text of an exception can quote the record."""
        if work.raised is None or self._allows(context, Operation.READ, work.topic):
            return work
        return replace(work, raised=replace(work.raised, exception=""))

    def _allows(self, context: RequestContext, operation: Operation, topic: TopicName) -> bool:
        return self._access is None or self._access.allows(
            context, operation, ResourceType.TOPIC, topic, is_logged=False
        )
