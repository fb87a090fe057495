"""What a cluster knew of an archive when it took that from a copy of itself, below
`raftlog/takes/`.

The two copies count their leader epochs independently, so they may have different records at the
same offset and epoch. Only the generation of an object tells them apart. Before its link, the taker
writes which segments it has. All later links name that object.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftlog.core.archive.owners import Token
from raftlog.ids import TopicId

TAKES: Final = "raftlog/takes/"
VERSION: Final = 1


class Take(Struct, frozen=True, kw_only=True):
    """The ids of the remote segments of each topic that the taker had.

    It says nothing about other topics.
    """

    generation: int
    segments: dict[TopicId, frozenset[bytes]]

    def disowns(self, topic_id: TopicId, segment_id: bytes, generation: int | None) -> bool:
        """Return True if the other copy has uploaded a segment.

        Those of Apache Kafka have no generation.
        """
        return (
            generation is not None
            and generation < self.generation
            and segment_id not in self.segments[topic_id]
        )


def take_key(token: Token) -> str:
    return f"{TAKES}{token.generation:010d}-{token.chance}"
