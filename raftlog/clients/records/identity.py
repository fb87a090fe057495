"""Tells whether a topic is still the log in which a job has stored its position.

A restore keeps a topic's id. A mirror at the same offsets makes a topic with a new id, so the
config `mirror.origin` lists the topics that it continues, also after its promotion. Its text is the
version 1, and then a word `CLUSTER/TOPIC/ID` for each topic, oldest first. A promotion adds
`=END,END,…` to the last word: from these offsets on, the two topics have different records.

The same topic may still have lost its last records. Each job finds that with its own checksum of a
last record: see pipelines/jobs/.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

from raftlog.base.codes import Code
from raftlog.base.ids import (
    MIRROR_CONFIGS,
    MIRROR_ORIGIN_CONFIG,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    NO_UUID,
    Offset,
    TopicName,
)
from raftlog.clients.admin.queries.configs import TOPIC, Resource, config_values
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.connection.wire import check

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

VERSION: Final = "1"
WORD: Final = re.compile(r"(.*/[^/]+/[0-9a-f]{32})(?:=(\d{1,19}(?:,\d{1,19})*))?")
MOVES_MAX: Final = 8  # Earlier ones are forgotten.
TEXT_LENGTH_MAX: Final = 30_000  # The protocol limits the value of a config.


class Origin(NamedTuple):
    """One topic of one cluster. `str()` is the value of `mirror.source`."""

    cluster_id: str
    topic: TopicName
    topic_id: str  # In hexadecimal. It is all zeros before Kafka 2.8.

    def __str__(self) -> str:
        return "/".join(self)

    @classmethod
    def parse(cls, text: str | None) -> Origin | None:
        """Return None for an empty text."""
        if not text:
            return None
        rest, _, topic_id = text.rpartition("/")
        cluster_id, _, topic = rest.rpartition("/")
        return cls(cluster_id, topic, topic_id)

    def is_same(self, stored: Origin) -> bool:
        """True if this is the stored topic, or its restore. The stored id may have dashes."""
        stored_id = stored.topic_id.replace("-", "")
        if stored_id == NO_UUID.hex:  # An upgrade of Kafka may have given it an id since.
            return (self.cluster_id, self.topic) == (stored.cluster_id, stored.topic)
        return self.topic_id == stored_id


class Move(NamedTuple):
    """A topic that was mirrored, and the end of each partition at the promotion, if it is over."""

    origin: Origin
    ends: Sequence[Offset] | None = None

    def __str__(self) -> str:
        ends = "" if self.ends is None else "=" + ",".join(map(str, self.ends))
        return f"{self.origin}{ends}"


def moves_in(configs: Mapping[str, str]) -> tuple[Move, ...]:
    """Return the moves that have led to a topic. Those of an unknown version prove nothing."""
    version, *words = configs.get(MIRROR_ORIGIN_CONFIG, "").split(" ")
    moves = []
    for word in words if version == VERSION else ():
        if (found := WORD.fullmatch(word)) and (origin := Origin.parse(found[1])):
            ends = tuple(map(int, found[2].split(","))) if found[2] else None
            moves.append(Move(origin, ends))
    source = Origin.parse(configs.get(MIRROR_SOURCE_CONFIG))
    if source and not moves:
        moves.append(Move(source))
    if moves and not source and moves[-1].ends is None:
        # An earlier release, or a person, has promoted it. Any record may be its own.
        moves[-1] = Move(moves[-1].origin, (0,))
    return tuple(moves)


def encode_moves(moves: Sequence[Move]) -> str:
    """Return the value of `mirror.origin`, with as many of the last moves as fit."""
    words = [str(move) for move in moves[-MOVES_MAX:]]
    while len(" ".join(words)) > TEXT_LENGTH_MAX:
        del words[0]
    return " ".join([VERSION, *words])


def mirror_configs(brokers: Brokers, topic: TopicName) -> dict[str, str]:
    """Return the configs that mirrors set, or none if they are hidden. Raises ClientError."""
    try:
        return config_values(brokers, Resource(TOPIC, topic), MIRROR_CONFIGS)
    except NotAuthorized:
        return {}


def shared_ends(
    configs: Mapping[str, str], ends: Mapping[int, Offset]
) -> dict[str, dict[int, Offset]]:
    """Return the ids of the topics that a topic with these configs and ends continues.

    The ids have dashes, and the newest is first. Each has the offsets up to which both topics have
    the same records.
    """
    if configs.get(MIRROR_STOP_CONFIG):  # Its source may have other records by now.
        return {}
    shared = dict(ends)
    found: dict[str, dict[int, Offset]] = {}
    for move in reversed(moves_in(configs)):
        if move.ends is not None:
            limits = dict(enumerate(move.ends))
            shared = {number: min(end, limits.get(number, 0)) for number, end in shared.items()}
        with suppress(ValueError):  # Anyone may create a topic with any `mirror.source`.
            found.setdefault(str(UUID(move.origin.topic_id)), shared)
    return found


def identity_of(brokers: Brokers, topic: TopicName) -> Origin | None:
    """Return None if the topic does not exist."""
    return identity_in(brokers.retry(lambda: brokers.metadata([topic])), topic)


def identity_in(answer: Fields, topic: TopicName) -> Origin | None:
    """Like `identity_of`, from a Metadata response for this topic alone."""
    (found,) = answer.topics
    # A name that is too long for a topic is invalid.
    if found.error_code in (Code.UNKNOWN_TOPIC_OR_PARTITION, Code.INVALID_TOPIC_EXCEPTION):
        return None
    check(found.error_code, about=f"topic {topic}")
    topic_id = getattr(found, "topic_id", None) or NO_UUID
    return Origin(getattr(answer, "cluster_id", None) or "", topic, topic_id.hex)
