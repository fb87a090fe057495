"""Refuses a destructive request if its subject has changed since the page was shown.

The page puts the `fingerprint` of the subject's state into its form, as the field `shown`. The
handler reads that state again, without the cache, and calls `check_unchanged` before it acts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError


class Outdated(ClientError):
    """The request is about a state that has changed."""

    def __init__(self, change: str, advice: str = "Look at it again, and then decide") -> None:
        super().__init__(f"nothing was changed, because {change} since it was shown. {advice}")


def fingerprint(*state: object) -> str:
    """Return a short text that changes with these values. Their `repr` must be stable."""
    return hashlib.sha256(repr(state).encode()).hexdigest()[:32]


def check_unchanged(shown: str | None, present: str, change: str) -> None:
    """Raise Outdated if two fingerprints differ. `change` says what has happened in that case."""
    if shown != present:
        raise Outdated(change)


def topic_ids(brokers: Brokers, topics: Iterable[str]) -> list[str]:
    """Return the ids that tell these topics from earlier ones with their names.

    Kafka has no ids before version 2.8. Raises ClientError.
    """
    names = sorted(set(topics))
    found = brokers.retry(lambda: brokers.metadata(names)).topics if names else ()
    return sorted(f"{topic.name} {getattr(topic, 'topic_id', None)}" for topic in found)
