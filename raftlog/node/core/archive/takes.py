"""The segments that a cluster had when it took the archive from a clone, below `raftlog/takes/`.

A *take* is a use of `archive.claim=take`. The two clones count their leader epochs independently,
so they may have different records at the same offset and epoch. Only the generation of an object
tells them apart. So the taking cluster first writes the list of its own segments, and then its
link. All later links refer to that list.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftlog.base.ids import TopicId
from raftlog.node.core.archive.owners import Token

TAKES: Final = "raftlog/takes/"
VERSION: Final = 1


class Take(Struct, frozen=True, kw_only=True):
    """The ids of the remote segments that the taking cluster had, by topic.

    It says nothing about topics that are not listed.
    """

    generation: int
    segments: dict[TopicId, frozenset[bytes]]

    def disowns(self, topic_id: TopicId, segment_id: bytes, generation: int | None) -> bool:
        """Return True if the other clone has uploaded this segment.

        Segments of Apache Kafka have no generation, and are never disowned.
        """
        return (
            generation is not None
            and generation < self.generation
            and segment_id not in self.segments[topic_id]
        )


def take_key(token: Token) -> str:
    return f"{TAKES}{token.generation:010d}-{token.chance}"
