"""A partition's remote segments, their retention and catalog, compared with simple models."""

from __future__ import annotations

import random
import uuid

import pytest

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.slices import at_once
from raftlog.node.core.archive import records
from raftlog.node.core.archive.catalog import Catalog, CatalogPosition
from raftlog.node.core.archive.objects import Indexes, Manifest, encode_objects
from raftlog.node.core.archive.retention import start_after_deletions, start_after_retention
from raftlog.node.core.archive.segments import (
    ArchiveName,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)
from raftlog.node.core.archive.waiting import Waiting
from raftlog.node.core.log.epochs import EpochCache
from tests.node.storage.storage_helpers import config_of
from tests.seeds import seeds

NAME = ArchiveName("flights", uuid.UUID(int=7), 3)
END = 40
RECORD_BYTES = 10
each_seed = pytest.mark.parametrize("seed", seeds(20, short=5, long=5))


def starts_of(history: list[int], start: int, end: int) -> tuple[tuple[int, int], ...]:
    """A history has the leader epoch of each offset."""
    return tuple(
        (history[offset], offset)
        for offset in range(start, end)
        if offset == start or history[offset] != history[offset - 1]
    )


def epochs_of(history: list[int]) -> EpochCache:
    epochs = EpochCache()
    for entry in starts_of(history, 0, len(history)):
        epochs.assign(*entry)
    return epochs


def segment_of(history: list[int], start: int, end: int, number: int = 0) -> RemoteSegment:
    """The record at offset n has the time n."""
    return RemoteSegment(
        bytes([number, start, end] + [0] * 13),
        start,
        end,
        (end - start) * RECORD_BYTES,
        end - 1,
        0,
        starts_of(history, start, end),
    )


def holding(*segments: RemoteSegment) -> RemotePartition:
    remote = RemotePartition(NAME)
    for segment in segments:
        remote.add(segment, SegmentState.COPY_FINISHED)
    return remote


def random_segments(rng: random.Random) -> tuple[list[int], dict[RemoteSegment, list[int]]]:
    """Return a log's history, and segments that overlap, each with its own history.

    Some are from a history that was lost.
    """
    history = sorted(2 * rng.randrange(5) for _ in range(END))
    fork = rng.randrange(1, END)
    lost = history[:fork] + [history[fork - 1] + 1] * (END - fork)
    segments = {}
    for number in range(25):
        start = rng.randrange(END) if number else 0
        own = rng.choice((history, history, lost))
        segments[segment_of(own, start, min(END, start + rng.randint(1, 12)), number)] = own
    return history, segments


@each_seed
def test_an_offset_is_found_exactly_if_a_segment_has_it_in_the_same_epoch(seed: int) -> None:
    history, segments = random_segments(random.Random(seed))
    remote = holding(*segments)
    epochs = epochs_of(history)
    for offset in range(END):
        holders = [
            one
            for one, own in segments.items()
            if one.start_offset <= offset < one.end_offset and own[offset] == history[offset]
        ]
        whole = [
            one for one in holders if segments[one][: one.end_offset] == history[: one.end_offset]
        ]
        for is_whole, expected in ((False, holders), (True, whole)):
            part = remote.part_at(offset, epochs, end_offset=END, is_whole=is_whole)
            assert part.segment in expected if expected else part is None
            assert (
                part is None
                or segments[part.segment][: part.end_offset] == history[: part.end_offset]
            )


@each_seed
def test_the_retention_never_takes_what_it_should_keep(seed: int) -> None:
    rng = random.Random(seed)
    history, segments = random_segments(rng)
    parts = list(holding(*segments).parts_from(0, epochs_of(history), end_offset=END))
    local_bytes = (END - parts[-1].end_offset) * RECORD_BYTES
    for kept in range(END + 1):
        for config in (
            config_of(retention_bytes=kept * RECORD_BYTES, retention_ms=-1),
            config_of(retention_ms=kept),
        ):
            start = at_once(
                start_after_retention(parts, config, local_bytes=local_bytes, now_ms=END)
            )
            assert (start or 0) <= END - kept
            assert kept or start == parts[-1].end_offset


def test_only_a_deletion_moves_the_start_over_a_gap() -> None:
    history = [0] * END
    first = segment_of(history, 0, 10)
    second = segment_of(history, 10, 20)

    def start_with(remote: RemotePartition) -> int:
        return start_after_deletions(
            remote, epochs_of(history), start_offset=0, local_start_offset=20
        )

    assert start_with(holding()) == start_with(holding(second)) == 0
    for deleted, start in ((segment_of([1] * END, 0, 10), 0), (first, 10)):
        remote = holding(deleted, second)
        remote.update(deleted.id, SegmentState.DELETE_STARTED)
        assert start_with(remote) == start


@each_seed
def test_a_catalog_continues_from_any_snapshot_as_if_it_had_read_all(seed: int) -> None:
    rng = random.Random(seed)
    segments = list(random_segments(rng)[1])
    whole = Catalog(NAME.topic_id)
    resumed = Catalog(NAME.topic_id)
    states = dict[bytes, int]()
    for number in range(200):
        segment = rng.choice(segments)
        state = rng.choice(list(SegmentState))
        before = states.get(segment.id)
        if state is SegmentState.COPY_STARTED:
            record = records.added(NAME, segment, broker_id=1, has_aborted=False)
            states.setdefault(segment.id, 0)
        else:
            record = records.updated(NAME, segment, state, broker_id=1, now_ms=0)
            if (before, state) in ((0, 1), (0, 2), (1, 2)):
                states[segment.id] = state
            elif (before, state) == (2, 3):
                del states[segment.id]
        for catalog in (whole, resumed):
            catalog.replay(records.decode(records.encode(record)))
            catalog.positions[0] = CatalogPosition(number, 1)
        resumed = at_once(Catalog.from_snapshot(at_once(resumed.to_snapshot())))
        assert [resumed.of(NAME).state_of(one.id) for one in segments] == [
            states.get(one.id) for one in segments
        ]
    assert at_once(resumed.to_snapshot()) == at_once(whole.to_snapshot())


def test_each_damaged_or_cut_snapshot_is_refused() -> None:
    catalog = Catalog(NAME.topic_id)
    catalog.partitions[NAME] = holding(segment_of([0] * END, 0, 10))
    content = at_once(catalog.to_snapshot())
    for place in range(len(content)):
        for wrong in (
            content[:place],
            content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :],
        ):
            with pytest.raises(ValueError, match="damaged"):
                at_once(Catalog.from_snapshot(wrong))


def test_a_manifest_describes_its_segment_and_guards_its_indexes() -> None:
    segment = segment_of([0] * 5 + [2] * 5, 3, 10)
    indexes = Indexes(b"o" * 8, b"t" * 12, b"producers", b"epochs", b"a" * 34)
    content, encoded = encode_objects(NAME, segment, indexes, (1,), broker_id=1)
    manifest = Manifest.parse(encoded)
    assert manifest.described() == (NAME, segment)
    assert Indexes.parse(manifest, content) == indexes
    with pytest.raises(ValueError, match="checksum"):
        Indexes.parse(manifest, content[:-1])
    with pytest.raises(ValueError, match="its version is 2"):
        Manifest.parse(encoded.replace(b'"version":"1"', b'"version":"2"'))


def test_each_wrong_bit_of_a_manifest_is_noticed() -> None:
    encoded = encode_objects(
        NAME,
        segment_of([0] * 10, 3, 10),
        Indexes(b"", b"", b"", b"", b""),
        (1,),
        broker_id=1,
        generation=1,
    )[1]
    for place in range(8 * len(encoded)):
        wrong = bytearray(encoded)
        wrong[place // 8] ^= 1 << place % 8
        with pytest.raises(ValueError, match=r"^its? |plugin"):
            Manifest.parse(wrong)


@each_seed
def test_records_never_seem_to_have_waited_less_than_they_have(seed: int) -> None:
    rng = random.Random(seed)
    waiting = Waiting(-1)
    ends = [0]
    archived = 0
    for now_ms in range(1, 300):
        ends.append(ends[-1] + rng.randrange(3))
        waiting.note(ends[-1], archived_end=archived, now_ms=now_ms)
        archived = rng.randint(archived, ends[-1]) if rng.random() < 0.02 else archived
        assert waiting.since_ms(archived) <= max(
            time_ms for time_ms, end in enumerate(ends) if end <= archived
        )
    assert waiting.since_ms(ends[-1]) == now_ms


def test_deletions_of_a_longer_history_move_the_start_after_an_unclean_election() -> None:
    deleted = segment_of([0] * END, 0, 30)
    remote = holding(deleted)
    remote.update(deleted.id, SegmentState.DELETE_STARTED)
    assert (
        start_after_deletions(
            remote, epochs_of([0] * 10 + [1] * 5), start_offset=0, local_start_offset=5
        )
        == 5
    )


@pytest.mark.parametrize(
    ("own_border", "remote_border"),
    [(10, 12), (12, 10)],
    ids=["later-in-the-archive", "later-in-the-log"],
)
def test_a_segment_is_whole_although_compaction_has_moved_the_start_of_an_epoch(
    own_border: int, remote_border: int
) -> None:
    remote = holding(segment_of([0] * remote_border + [1] * END, 0, 20))
    for offset in range(20):
        assert (
            remote.part_at(
                offset, epochs_of([0] * own_border + [1] * END), end_offset=END, is_whole=True
            ).end_offset
            == 20
        )


def test_the_end_of_the_archive_is_found_without_a_search(monkeypatch: pytest.MonkeyPatch) -> None:
    history = [0] * END
    remote = holding(
        segment_of(history, 0, 20),
        *(segment_of(history, start, start + 1) for start in range(20, 30)),
    )
    monkeypatch.delattr(RemotePartition, "reaching")
    assert remote.part_at(30, epochs_of(history), end_offset=END, is_whole=True) is None


def test_batches_that_the_catalog_has_passed_do_not_move_it_back() -> None:
    catalog = Catalog()
    batch = encode_batch([Record(0, 0, None, None)])
    for offset in (5, 0):
        at_once(catalog.read(0, offset.to_bytes(8) + batch[8:], ignored=print))
    assert catalog.positions[0].offset == 6
