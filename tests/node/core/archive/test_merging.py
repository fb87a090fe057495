"""Which small remote segments are merged, and what is left of a year of them."""

from __future__ import annotations

import random
import tracemalloc
from uuid import UUID

import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.topic import TopicConfig
from raftlog.base.slices import at_once
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.merging import Limits, merged_segment, next_step
from raftlog.node.core.archive.segments import (
    ArchiveName,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)

NODE = {"node.id": "1", "process.roles": "broker", "controller.quorum.voters": "0@h:1"}
NAME = ArchiveName("orders", UUID(int=1), 0)
DAY_MS = 86_400_000
UPLOAD_MS = 210_000  # Between two segments of a quiet partition.
PER_DAY = DAY_MS // UPLOAD_MS


def limits_of(**configs: object) -> Limits:
    overrides = {name.replace("_", "."): str(value) for name, value in configs.items()}
    return Limits.of(TopicConfig.resolve(load(overrides=NODE), overrides), interval_ms=300_000)


class Partition:
    """Does to its segments what a leader does."""

    def __init__(self, limits: Limits) -> None:
        self.remote = RemotePartition(NAME)
        self.limits = limits
        self.unusable: set[int] = set()  # By their start offsets.
        self.count = self.merged_bytes = self.settled_offset = 0
        self._random = random.Random(1)

    def upload(self, count: int, *, size_bytes: int = 1000) -> None:
        for number in range(self.count, self.count + count):
            start_offset = 10 * number
            now_ms = number * UPLOAD_MS
            segment = RemoteSegment(
                id=self._random.randbytes(16),
                start_offset=start_offset,
                end_offset=start_offset + 10,
                size_bytes=size_bytes,
                max_timestamp_ms=now_ms,
                started_ms=now_ms,
                epochs=((number // 1000, start_offset),),
            )
            self.remote.add(segment, SegmentState.COPY_FINISHED)
        self.count += count

    def delete(self, segment: RemoteSegment) -> None:
        self.remote.update(segment.id, SegmentState.DELETE_STARTED)
        self.remote.update(segment.id, SegmentState.DELETE_FINISHED)

    def merge_all(self) -> None:
        while True:
            step = at_once(
                next_step(
                    self.remote,
                    self.limits,
                    offset=self.settled_offset,
                    is_usable=lambda segment: segment.start_offset not in self.unusable,
                )
            )
            self.settled_offset = step.settled_offset
            if not step.sources:
                return
            if step.merged is None:
                merged = merged_segment(step.sources, random_bytes=self._random.randbytes(16))
                self.remote.add(merged, SegmentState.COPY_FINISHED)
                self.merged_bytes += merged.size_bytes
            else:
                for source in step.sources:
                    self.delete(source)

    def ranges(self) -> list[tuple[int, int]]:
        return [(each.start_offset, each.end_offset) for each in self.remote.finished]

    def check_adjacent(self) -> None:
        starts, ends = zip(*self.ranges(), strict=True)
        assert starts[1:] == ends[:-1]
        assert ends[-1] == 10 * self.count


def test_a_year_of_slow_writes_to_100_partitions_needs_less_than_100_mib() -> None:
    partition = Partition(limits_of(retention_ms=365 * DAY_MS))
    for _ in range(365):
        partition.upload(PER_DAY)
        partition.merge_all()
    partition.check_adjacent()
    assert partition.merged_bytes <= 1000 * partition.count  # No record is merged twice.
    partition.upload(PER_DAY)  # The most that waits for a merge.
    catalog = Catalog()
    catalog.partitions[NAME] = partition.remote
    snapshot = at_once(catalog.to_snapshot())
    tracemalloc.start()
    try:
        loaded = at_once(Catalog.from_snapshot(snapshot))
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert loaded.of(NAME).finished == partition.remote.finished
    assert 100 * size_bytes < 100 * 2**20


@pytest.mark.parametrize(
    ("configs", "count_max"),
    [
        pytest.param({"retention_ms": -1}, PER_DAY, id="no-limit"),
        pytest.param({"retention_ms": 100 * UPLOAD_MS}, 10, id="retention-ms"),
        pytest.param({"retention_ms": -1, "retention_bytes": 200_000}, 20, id="retention-bytes"),
        pytest.param({"retention_ms": -1, "segment_bytes": 7000}, 7, id="segment-bytes"),
        pytest.param({"retention_ms": -1, "segment_ms": 5 * UPLOAD_MS}, 5, id="segment-ms"),
        pytest.param({"retention_ms": -1, "segment_bytes": 3000}, 1, id="tiny-segment-bytes"),
    ],
)
def test_a_merged_segment_stays_within_the_limits_of_its_topic(
    configs: dict[str, int], count_max: int
) -> None:
    partition = Partition(limits_of(**configs))
    partition.upload(3 * PER_DAY)
    partition.merge_all()
    partition.check_adjacent()
    assert max(end - start for start, end in partition.ranges()) == 10 * count_max


def test_the_first_segment_does_not_grow_when_the_retention_has_deleted_its_predecessor() -> None:
    partition = Partition(limits_of(retention_ms=100 * UPLOAD_MS))
    partition.upload(50)
    for _ in range(20):
        partition.merge_all()
        partition.delete(partition.remote.finished[0])
        partition.settled_offset = 0  # As after an election.
        partition.upload(10)
    assert max(end - start for start, end in partition.ranges()) == 100


def test_no_run_has_an_unusable_segment_or_a_gap() -> None:
    partition = Partition(limits_of(retention_ms=100 * UPLOAD_MS))
    partition.upload(22)
    partition.unusable.add(60)
    partition.delete(partition.remote.finished[11])
    partition.merge_all()
    assert partition.ranges()[:5] == [(0, 10), (10, 60), (60, 70), (70, 110), (120, 210)]


def test_a_merged_segment_has_each_epoch_with_its_first_offset() -> None:
    partition = Partition(limits_of())
    partition.upload(1002)
    assert merged_segment(partition.remote.finished[998:], random_bytes=bytes(16)).epochs == (
        (0, 9980),
        (1, 10_000),
    )
