"""The copy of a partition that is not tiered, below `raftlog/copies/TOPIC-ID/PARTITION/`.

A copy has pieces and heads, each named by its stamp. A piece has the three objects of a remote
segment, but its indexes know only the producers and transactions of its own batches. A head names
the pieces that make up the log. No object is ever replaced: the head with the highest stamp counts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from msgspec import Struct

from raftlog.core.archive.envelope import StoredOffset, pack, unpack
from raftlog.core.archive.objects import INDEXES, LOG, MANIFEST, topic_folder, topic_of
from raftlog.core.archive.segments import ArchiveName
from raftlog.core.log.epochs import EpochCache
from raftlog.environment import Buffer
from raftlog.errors import ObjectDamaged
from raftlog.ids import LeaderEpoch, Offset

BACKUPS: Final = "raftlog/copies/"
HEAD: Final = ".head"
VERSION: Final = 1
MERGED_PIECES_MIN: Final = 16
# A piece is uploaded again only as a part of one that is so many times as large.
MERGED_GROWTH_MIN: Final = 8

_SUFFIXES: Final = "|".join(map(re.escape, (HEAD, LOG, INDEXES, MANIFEST)))
_KEY: Final = re.compile(
    re.escape(BACKUPS)
    + "([^/]+/)([0-9]{1,10})/([0-9]{10})-([0-9]{10})-([0-9]{20})("
    + _SUFFIXES
    + ")"
)


class Stamp(NamedTuple):
    """When an object was written: under which owner of the archive, by which leader, and in which
    order.
    """

    generation: int
    leader_epoch: LeaderEpoch
    counter: int


Listing: TypeAlias = Mapping[tuple[Stamp, str], int]
"""The sizes of the objects of one copy, by their stamps and suffixes."""


class Piece(Struct, frozen=True, array_like=True, gc=False):
    """Whole batches of a log. `end_offset` is exclusive."""

    stamp: Stamp
    start_offset: Offset
    end_offset: Offset
    size_bytes: int


class Stray(Struct, frozen=True):
    """Pieces with records that the log has lost, as in an unclean election.

    They are kept for a time from `since_ms` on.
    """

    since_ms: int
    pieces: tuple[Piece, ...]


class Head(Struct, frozen=True, kw_only=True):
    """A log from `start_offset` to `end_offset`.

    The first piece may begin earlier. The times are by the leader's wall clock.
    """

    stamp: Stamp
    start_offset: StoredOffset
    end_offset: StoredOffset
    epochs: tuple[tuple[LeaderEpoch, Offset], ...]  # Each leader epoch with its first offset.
    pieces: tuple[Piece, ...]  # In order, without overlap.
    complete_ms: int  # It has all that was below the high watermark at this time. 0: unknown.
    cut_ms: int  # It has nothing that was written after this time.
    renewed_ms: int  # When the log was last copied from its start.
    strays: tuple[Stray, ...] = ()

    @property
    def size_bytes(self) -> int:
        return sum(piece.size_bytes for piece in self.pieces)

    def encode(self) -> bytes:
        return pack(self, version=VERSION)

    @classmethod
    def decode(cls, name: ArchiveName, stamp: Stamp, content: Buffer) -> Head:
        """Raises ObjectDamaged, NewerFormat."""
        key = backup_key(name, stamp) + HEAD
        head = unpack(key, content, cls, version=VERSION)
        if head.stamp != stamp:
            raise ObjectDamaged(
                f"{key} in the archive is damaged: it has the content of another object"
            )
        return head

    def missing(self, listing: Listing) -> Piece | None:
        """Return the first piece that can't be read, because an object is missing or has another
        size.
        """
        return next(
            (
                one
                for one in self.pieces
                if listing.get((one.stamp, LOG)) != one.size_bytes
                or not listing.get((one.stamp, MANIFEST))
            ),
            None,
        )

    def named(self) -> Iterator[Stamp]:
        """Yield the stamps of all objects that must stay as long as this head counts."""
        yield self.stamp
        for pieces in (self.pieces, *(stray.pieces for stray in self.strays)):
            yield from (piece.stamp for piece in pieces)

    def is_part_of(self, epochs: EpochCache, *, start_offset: Offset, end_offset: Offset) -> bool:
        """Return True if a log has, or has deleted, all records of this copy.

        Logs that agree on one record agree on all before it.
        """
        if self.end_offset > end_offset:
            return False
        return (
            self.end_offset <= start_offset
            or not self.pieces
            or (bool(self.epochs) and epochs.epoch_at(self.end_offset - 1) == self.epochs[-1][0])
        )


def backup_folder(name: ArchiveName) -> str:
    return f"{BACKUPS}{topic_folder(name.topic, name.topic_id)}{name.partition}/"


def backup_key(name: ArchiveName, stamp: Stamp) -> str:
    """Return the key of a head or a piece, without its suffix."""
    return f"{backup_folder(name)}{stamp.generation:010d}-{stamp.leader_epoch:010d}-{stamp.counter:020d}"


def parse_key(key: str) -> tuple[ArchiveName, Stamp, str] | None:
    """Return the partition, the stamp and the suffix of an object, or None if it is not part of a
    copy.
    """
    match = _KEY.fullmatch(key)
    topic = None if match is None else topic_of(match[1])
    if match is None or topic is None:
        return None
    return (
        ArchiveName(*topic, int(match[2])),
        Stamp(int(match[3]), int(match[4]), int(match[5])),
        match[6],
    )


def head_stamps(listing: Listing) -> list[Stamp]:
    """Return the stamps of the heads. The newest comes first."""
    return sorted((stamp for stamp, suffix in listing if suffix == HEAD), reverse=True)


def unmerged_count(pieces: Sequence[Piece], *, size_bytes_max: int) -> int:
    """Return how many pieces stay when the next one is added.

    That one replaces the others, so that small pieces do not pile up.
    """
    count = len(pieces)
    size_bytes = 0
    for place in range(len(pieces) - 1, -1, -1):
        size_bytes += pieces[place].size_bytes
        if size_bytes > size_bytes_max:
            break
        if (
            len(pieces) - place >= MERGED_PIECES_MIN
            and pieces[place].size_bytes * MERGED_GROWTH_MIN <= size_bytes
        ):
            count = place
    return count
