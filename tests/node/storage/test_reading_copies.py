"""What a restore reads of the backups and of the brokers' progress.

Objects may be missing or damaged.
"""

from __future__ import annotations

from uuid import UUID

import pytest

from raftlog.base.errors import ObjectDamaged
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.archive import progress
from raftlog.node.core.archive.backups import HEAD, Head, Piece, Stamp, backup_key, unmerged_count
from raftlog.node.core.archive.envelope import NewerFormat, pack, seal
from raftlog.node.core.archive.objects import BLOCK_BYTES, LOG, MANIFEST, Indexes, encode_objects
from raftlog.node.core.archive.progress import (
    Entry,
    PartitionPosition,
    Progress,
    positions_of,
    progress_key,
)
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.storage.archive.archived_backups import list_backups, read_head, read_reports
from raftlog.ops.restore.sources import READ_BYTES, read_whole
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_store import MemoryStore

NAME = ArchiveName("a-topic", UUID(int=2**127 + 5), 3)
SMALL = bytes(encode_batch([Record(0, 0, None, b"value")]))
FIRST, SECOND = (backup_key(NAME, Stamp(1, 0, counter)) for counter in (0, 1))


def store_with(*contents: bytes) -> MemoryStore:
    """Return a store with a piece and a head for each content."""
    store = MemoryStore()
    pieces = list[Piece]()
    for number, content in enumerate(contents):
        stamp = Stamp(1, 0, number)
        pieces.append(Piece(stamp, number, number + 1, len(content)))
        segment = RemoteSegment(bytes(16), number, number + 1, len(content), 0, 0, ((0, number),))
        blocks = tuple(
            crc32c(content[start : start + BLOCK_BYTES])
            for start in range(0, len(content), BLOCK_BYTES)
        )
        manifest = encode_objects(
            NAME, segment, Indexes(b"", b"", b"", b"", b""), blocks, broker_id=1
        )[1]
        head = Head(
            stamp=stamp,
            start_offset=0,
            end_offset=number + 1,
            epochs=((0, 0),),
            pieces=tuple(pieces),
            complete_ms=0,
            cut_ms=0,
            renewed_ms=0,
        )
        store.objects |= {
            backup_key(NAME, stamp) + suffix: each
            for suffix, each in ((LOG, content), (MANIFEST, manifest), (HEAD, head.encode()))
        }
    return store


def read(store: MemoryStore, notices: list[str]) -> list[bytes]:
    async def main() -> list[bytes]:
        client = store.client()
        head = await read_head(
            client, NAME, (await list_backups(client))[NAME], notice=notices.append
        )
        parts = [
            part
            for piece in head.pieces
            async for part in read_whole(client, backup_key(NAME, piece.stamp), piece.size_bytes)
        ]
        return [b"".join(batch.content for batch in part) for part in parts]

    return virtual_time.run(main())


def test_batches_come_whole_although_they_are_read_in_blocks() -> None:
    large = bytes(encode_batch([Record(0, 0, None, bytes(READ_BYTES))]))
    assert read(store_with(SMALL + large + SMALL, SMALL), []) == [SMALL, large + SMALL, SMALL]


@pytest.mark.parametrize("suffix", [LOG, MANIFEST, HEAD])
def test_an_older_head_is_used_if_the_newest_is_of_no_use(suffix: str) -> None:
    store = store_with(SMALL, SMALL)
    notices = list[str]()
    store.objects[SECOND + suffix] = store.objects[FIRST + suffix][:-1]
    store.objects.pop(SECOND + MANIFEST if suffix == MANIFEST else "", None)
    assert read(store, notices) == [SMALL]
    assert len(notices) == 1
    assert SECOND in notices[0]
    assert "ends before offset 1" in notices[0]


def test_damage_and_newer_formats_are_clear_errors() -> None:
    store = store_with(SMALL, SMALL)
    store.objects[SECOND + LOG] = b"\1" + SMALL[1:]
    with pytest.raises(ObjectDamaged, match="is damaged between its bytes 0 and"):
        read(store, [])
    del store.objects[FIRST + LOG]
    with pytest.raises(ObjectDamaged, match="no older copy of a-topic-3 is whole"):
        read(store, [])
    store.objects[SECOND + HEAD] = seal(b"", version=2)
    with pytest.raises(NewerFormat):
        read(store, [])


def test_a_trickle_makes_few_pieces_and_is_uploaded_only_a_few_times() -> None:
    pieces = list[Piece]()
    uploaded = 0
    most = 0
    for _ in range(5000):
        count = unmerged_count(pieces, size_bytes_max=2**26)
        pieces[count:] = [
            Piece(Stamp(1, 0, 0), 0, 0, 1 + sum(piece.size_bytes for piece in pieces[count:]))
        ]
        uploaded = uploaded + pieces[-1].size_bytes
        most = max(most, len(pieces))
    assert most < 50
    assert uploaded < 5 * 5000


def test_the_latest_leader_says_where_a_partition_begins() -> None:
    store = MemoryStore()
    notices = list[str]()
    for node_id, written_ms, entry in [(1, 90, (4, 0, 20, 15, 70)), (2, 80, (5, 8, 30, 8, 0))]:
        found = Progress(
            generation=1,
            node_id=node_id,
            written_ms=written_ms,
            entries=[Entry(NAME.topic_id, 3, *entry)],
        )
        store.objects[progress_key(generation=1, node_id=node_id, counter=1)] = pack(
            found, version=progress.VERSION
        )
    store.objects[progress_key(generation=1, node_id=2, counter=2)] = b"damaged"
    assert positions_of(virtual_time.run(read_reports(store.client(), notice=notices.append))) == {
        (NAME.topic_id, 3): PartitionPosition(80, 5, 8, 30, 15, 70)
    }
    assert len(notices) == 1
