"""A topic that is created again begins above the leader epochs of the deleted one."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.slices import at_once
from raftlog.node.core.controller import first_epochs
from raftlog.node.core.controller.recovery import EPOCHS_SKIPPED, is_restored
from raftlog.node.core.controller.topics import decide_create_partitions, decide_delete_topics
from raftlog.node.core.metadata.first_epochs import first_epoch
from raftlog.node.core.metadata.image import MetadataImage, partition_record
from raftlog.ops.restore.metadata import Numbers, first_records
from tests.node.core.controller.images import SETTINGS, applied, create, fields, three_brokers


def created(image: MetadataImage, name: str) -> MetadataImage:
    return applied(image, create(image, name, partitions=2, factor=1).records)


def deleted(image: MetadataImage, name: str, epoch: int) -> MetadataImage:
    """Create a topic, and delete it when its second partition has this leader epoch."""
    image = created(image, name)
    topic = image.topics[name]
    last = replace(topic.partitions[1], leader_epoch=epoch)
    image = applied(image, [partition_record(topic.topic_id, 1, last)])
    request = fields(topics=(), topic_names=(name,))
    return applied(image, at_once(decide_delete_topics(image, request, settings=SETTINGS)).records)


def epochs(image: MetadataImage, name: str) -> list[int]:
    return [partition.leader_epoch for partition in image.topics[name].partitions.values()]


def test_only_the_successor_begins_higher_and_so_do_its_added_partitions() -> None:
    image = deleted(three_brokers(), "a", 7)
    assert epochs(created(image, "b"), "b") == [0, 0]
    image = created(image, "a")
    request = fields(topics=(fields(name="a", count=3, assignments=None),), validate_only=False)
    added = at_once(decide_create_partitions(image, request, rng=random.Random(1)))
    image = applied(image, added.records)
    assert epochs(image, "a") == [8, 8, 8]
    assert image.topics["a"].partitions[0].elections.are_clean_after(0)


def test_the_epoch_survives_a_snapshot_without_history_and_a_restore() -> None:
    image = deleted(three_brokers(), "a", 7)
    restored = first_records(image, (), {}, Numbers(2 * EPOCHS_SKIPPED, 0), node_count=1)
    for records in (image.snapshot_records(with_history=False), restored):
        assert first_epoch(applied(MetadataImage(), list(records)), "a") == 8


@pytest.mark.parametrize("last", [1_000_000, 2_000_003, 2_500_001])
def test_the_successor_of_a_restored_topic_does_not_look_restored(last: int) -> None:
    image = created(deleted(three_brokers(), "a", last), "a")
    partition = image.topics["a"].partitions[0]
    assert partition.leader_epoch > last
    assert not is_restored(partition)
    assert not first_epochs.follows_restore(partition.leader_epoch)
    assert first_epochs.follows_restore(last) == (last != 2_500_001)


@pytest.mark.parametrize("last", [499_999, 999_999, 2_749_999, 2_999_999])
def test_no_first_epoch_comes_near_that_of_a_restore(last: int) -> None:
    epoch = first_epoch(deleted(three_brokers(), "a", last), "a")
    assert not first_epochs.follows_restore(epoch)
    assert not first_epochs.follows_restore(epoch + 200_000)


def test_many_names_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_epochs, "NAMES_MAX", 3)
    image = three_brokers()
    for name, epoch in {"a": 1, "b": 9, "c": 2_000_001, "d": 2}.items():
        image = deleted(image, name, epoch)
    assert len(image.topic_configs(METADATA_TOPIC)) == 1
    assert epochs(created(image, "b"), "b") == [10, 10]
