"""Finds what would keep a sink from working, without copying anything."""

from __future__ import annotations

from raftlog.admin.connected import connect
from raftlog.client.brokers import Brokers
from raftlog.client.session import Session
from raftlog.jobs.rights import may_use_topic

from ..client import TableClient
from .store import Store


def check_sink(session: Session, topic: str, store: Store, *, registry: str | None) -> list[str]:
    """Return the problems. Raises ClientError for one that ends the check."""
    with Brokers(session) as brokers, connect(TableClient, brokers) as client:
        if not may_use_topic(brokers, topic, "READ"):
            return [f"it needs READ on the topic {topic}"]
        found = client.find(topic)
        if registry is not None and (schemas := client.registry(registry)) is not None:
            schemas.has_schema(topic)
    if problems := store.problems():
        return problems
    store.load(str(found.id))
    if store.state is not None and store.state.topic_name not in (None, topic):
        return [f"{store.place} has the records of the topic {store.state.topic_name}"]
    return []
