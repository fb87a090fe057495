"""Which elections prove that a former leader's surplus records were never committed."""

from __future__ import annotations

import uuid
from dataclasses import astuple
from typing import Any

import pytest

from raftlog.base.slices import at_once
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import ELR_FEATURE, LOG_REPORTS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch, apply_in_slices

TOPIC_ID = uuid.UUID(int=1000)
SNAPSHOT = None


def change(**fields: Any) -> r.PartitionChangeRecord:
    return r.PartitionChangeRecord(partition_id=0, topic_id=TOPIC_ID, **fields)


def register(node_id: int, epoch: int, *names: str) -> r.RegisterBrokerRecord:
    features = tuple(
        r.RecordFeature(name=name, min_supported_version=0, max_supported_version=1)
        for name in names
    )
    return r.RegisterBrokerRecord(
        broker_id=node_id,
        incarnation_id=uuid.UUID(int=epoch),
        broker_epoch=epoch,
        end_points=(),
        features=features,
        rack=None,
        fenced=False,
    )


START = (
    r.FeatureLevelRecord(name=ELR_FEATURE, feature_level=1),
    register(1, 1),
    register(2, 2),
    r.TopicRecord(name="t", topic_id=TOPIC_ID),
    r.PartitionRecord(
        partition_id=0,
        topic_id=TOPIC_ID,
        replicas=(1, 2),
        isr=(1, 2),
        leader=1,
        leader_epoch=0,
        partition_epoch=0,
    ),
)
TWO_ELIGIBLE = change(isr=(1,), eligible_leader_replicas=(2,))
TWO_LEADS = change(leader=2, isr=(2,), eligible_leader_replicas=())
NOBODY = change(leader=-1, isr=())
MOVING = change(replicas=(3, 1, 2), adding_replicas=(3,), removing_replicas=(1, 2))
MOVED = change(leader=3, isr=(3,), replicas=(3,), adding_replicas=(), removing_replicas=())
HISTORIES: dict[str, tuple[list[Any], bool]] = {
    "a failover": ([TWO_LEADS], True),
    "the old leader restarts": ([TWO_LEADS, register(1, 10)], True),
    "a rolling restart": (
        [TWO_ELIGIBLE, register(2, 10), change(isr=(1, 2), eligible_leader_replicas=()), TWO_LEADS],
        True,
    ),
    "an eligible replica that has run all the time": (
        [TWO_ELIGIBLE, NOBODY, register(2, 2), TWO_LEADS],
        True,
    ),
    "an eligible replica that has checked its logs": (
        [TWO_ELIGIBLE, NOBODY, register(2, 10, LOG_REPORTS_FEATURE), TWO_LEADS],
        True,
    ),
    "an eligible replica that has restarted": (
        [TWO_ELIGIBLE, register(2, 10), NOBODY, TWO_LEADS],
        False,
    ),
    "the only replica has restarted in the ISR": (
        [change(isr=(1,), replicas=(1,), leader=-1), register(1, 10), change(leader=1)],
        False,
    ),
    "the only replica has stopped cleanly": (
        [
            change(isr=(), replicas=(2,), leader=-1, eligible_leader_replicas=(2,)),
            register(2, 10),
            TWO_LEADS,
        ],
        True,
    ),
    "a snapshot hides that restart": ([TWO_ELIGIBLE, register(2, 10), SNAPSHOT, TWO_LEADS], False),
    "an unclean election": (
        [NOBODY, change(leader=2, isr=(2,), leader_recovery_state=r.RECOVERING)],
        False,
    ),
    "the last known leader, without the feature": (
        [NOBODY, r.FeatureLevelRecord(name=ELR_FEATURE, feature_level=0), TWO_LEADS],
        False,
    ),
    "a new replica joins the ISR and leads": ([MOVING, MOVED], True),
    "a new replica leads, and no leader has seen it catch up": ([MOVING, NOBODY, MOVED], False),
    "a snapshot before the election": ([SNAPSHOT, TWO_LEADS], True),
    "a snapshot after the election": ([TWO_LEADS, SNAPSHOT], False),
}


def through_snapshot(image: MetadataImage) -> MetadataImage:
    values = map(r.encode, image.snapshot_records(with_history=True))
    return apply_batch(MetadataImage(), map(r.decode, values), offset=1, epoch=1)[0]


@pytest.mark.parametrize("name", HISTORIES)
def test_a_snapshot_with_the_history_changes_nothing_at_any_moment(name: str) -> None:
    replayed = loaded = apply_batch(MetadataImage(), START, offset=1, epoch=1)[0]
    for record in HISTORIES[name][0]:
        if record is not SNAPSHOT:
            replayed = apply_batch(replayed, [record], offset=1, epoch=1)[0]
            loaded = through_snapshot(apply_batch(loaded, [record], offset=1, epoch=1)[0])
            assert astuple(loaded.partition(("t", 0)).elections) == astuple(
                replayed.partition(("t", 0)).elections
            )


def test_a_snapshot_with_the_history_has_the_deleted_topics() -> None:
    topic_ids = [uuid.UUID(int=number) for number in range(1, 41)]
    records = [
        record
        for each in topic_ids
        for record in (r.TopicRecord(name="t", topic_id=each), r.RemoveTopicRecord(topic_id=each))
    ]
    image, _ = apply_batch(MetadataImage(), records, offset=1, epoch=1)
    assert sorted(through_snapshot(image).deletions) == topic_ids
    assert not list(image.snapshot_records())


@pytest.mark.parametrize("name", HISTORIES)
def test_elections(name: str) -> None:
    records, is_clean = HISTORIES[name]
    image, _ = apply_batch(MetadataImage(), START, offset=1, epoch=1)
    for record in records:
        before, batch = (
            (MetadataImage(), image.snapshot_records()) if record is SNAPSHOT else (image, [record])
        )
        image, _ = at_once(apply_in_slices(before, batch, offset=1, epoch=1))
    assert image.partition(("t", 0)).elections.are_clean_after(0) == is_clean
    assert image == apply_batch(MetadataImage(), image.snapshot_records(), offset=1, epoch=1)[0]
