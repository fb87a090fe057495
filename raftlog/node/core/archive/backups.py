"""The backup of a partition that is not tiered, below `raftlog/copies/TOPIC-ID/PARTITION/`.

A backup consists of pieces and heads, each named by its stamp:

- A *piece* holds a range of batches. It has the three objects of a remote segment, but its indexes
  know only the producers and transactions of its own batches.
- A *head* lists the pieces that make up the log.

No object is ever overwritten. The head with the highest stamp is the current one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.environment import Buffer
from raftlog.base.errors import ObjectDamaged
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.core.archive.envelope import StoredOffset, pack, unpack
from raftlog.node.core.archive.objects import INDEXES, LOG, MANIFEST, topic_folder, topic_of
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.log.epochs import EpochCache

BACKUPS: Final = "raftlog/copies/"
HEAD: Final = ".head"
VERSION: Final = 1
MERGED_PIECES_MIN: Final = 16
# A piece is merged, and so uploaded again, only into a piece that is this many times as large.
MERGED_GROWTH_MIN: Final = 8

_SUFFIXES: Final = "|".join(map(re.escape, (HEAD, LOG, INDEXES, MANIFEST)))
_KEY: Final = re.compile(
    re.escape(BACKUPS)
    + "([^/]+/)([0-9]{1,10})/([0-9]{10})-([0-9]{10})-([0-9]{20})("
    + _SUFFIXES
    + ")"
)


class Stamp(NamedTuple):
    """The position of an object in the order of all writes to a backup.

    Stamps sort by the generation of the archive's owner, then by the leader epoch, then by a
    counter.
    """

    generation: int
    leader_epoch: LeaderEpoch
    counter: int


type Listing = Mapping[tuple[Stamp, str], int]
"""The sizes of the objects of one backup, by their stamps and suffixes."""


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
    complete_ms: int  # It has all records that were committed at this time. 0: unknown.
    cut_ms: int  # It has no record that was written after this time.
    renewed_ms: int  # When the log was last backed up from its start.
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
        """Return the first piece that lacks an object or has the wrong size, or None."""
        for piece in self.pieces:
            has_log = listing.get((piece.stamp, LOG)) == piece.size_bytes
            if not has_log or not listing.get((piece.stamp, MANIFEST)):
                return piece
        return None

    def named(self) -> Iterator[Stamp]:
        """Yield the stamps of all objects that must be kept as long as this head is in use."""
        yield self.stamp
        for pieces in (self.pieces, *(stray.pieces for stray in self.strays)):
            yield from (piece.stamp for piece in pieces)

    def is_part_of(self, epochs: EpochCache, *, start_offset: Offset, end_offset: Offset) -> bool:
        """Return True if a log has, or has deleted, all records of this backup."""
        if self.end_offset > end_offset:
            return False
        if self.end_offset <= start_offset or not self.pieces:
            return True
        if not self.epochs:
            return False
        # Logs that agree on one record agree on all before it, so compare only the last record.
        last_epoch, _ = self.epochs[-1]
        return epochs.epoch_at(self.end_offset - 1) == last_epoch


def backup_folder(name: ArchiveName) -> str:
    return f"{BACKUPS}{topic_folder(name.topic, name.topic_id)}{name.partition}/"


def backup_key(name: ArchiveName, stamp: Stamp) -> str:
    """Return the key of a head or a piece, without its suffix."""
    file_name = f"{stamp.generation:010d}-{stamp.leader_epoch:010d}-{stamp.counter:020d}"
    return backup_folder(name) + file_name


def parse_key(key: str) -> tuple[ArchiveName, Stamp, str] | None:
    """Return the partition, the stamp and the suffix of a backup's object, or None for others."""
    match = _KEY.fullmatch(key)
    if match is None:
        return None
    folder, partition, generation, leader_epoch, counter, suffix = match.groups()
    topic = topic_of(folder)
    if topic is None:
        return None
    stamp = Stamp(int(generation), int(leader_epoch), int(counter))
    return ArchiveName(*topic, int(partition)), stamp, suffix


def head_stamps(listing: Listing) -> list[Stamp]:
    """Return the stamps of the heads. The newest comes first."""
    return sorted((stamp for stamp, suffix in listing if suffix == HEAD), reverse=True)


def unmerged_count(pieces: Sequence[Piece], *, size_bytes_max: int) -> int:
    """Return how many of the first pieces are kept when the next piece is added.

    The new piece replaces the remaining ones, so that small pieces do not pile up.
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
