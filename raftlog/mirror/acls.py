"""Copies ACLs."""

from __future__ import annotations

from collections.abc import Collection

from raftlog.client.brokers import Brokers
from raftlog.ids import TopicName

from .options import MirrorOptions


class AclCopier:
    def __init__(self, source: Brokers, target: Brokers, options: MirrorOptions) -> None:
        raise NotImplementedError

    def copy(self, topics: Collection[TopicName]) -> list[str]:
        """Copy the ACLs of these topics of the source, and return warnings."""
        raise NotImplementedError
