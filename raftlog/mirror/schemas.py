"""Copies schemas with their ids."""

from __future__ import annotations

from collections.abc import Collection

from raftlog.client.session import Session
from raftlog.ids import TopicName

from .options import MirrorOptions


class SchemaCopier:
    def __init__(self, source: Session, target: Session, options: MirrorOptions) -> None:
        raise NotImplementedError

    def copy(self, topics: Collection[TopicName]) -> list[str]:
        """Copy the schemas of these topics of the source, and return warnings."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError
