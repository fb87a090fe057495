"""Changes of an ISR: cases that tests/scenarios/controller does not cover."""

from __future__ import annotations

import uuid

import pytest

from raftlog.base.errors import (
    ApiError,
    ErrorCode,
)
from raftlog.base.slices import at_once
from raftlog.node.core.controller.partitions import decide_alter_partition
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import (
    SETTINGS,
    fields,
    three_brokers,
)


@pytest.fixture
def image() -> MetadataImage:
    return three_brokers()


class TestAlterPartition:
    def test_version_2_has_no_broker_epochs(self, image: MetadataImage) -> None:
        topic = image.topics["t"]
        asked = fields(
            partition_index=0,
            leader_epoch=0,
            new_isr=(1, 2),
            new_isr_with_epochs=(),
            leader_recovery_state=0,
            partition_epoch=0,
        )
        unknown = fields(topic_id=uuid.UUID(int=9), partitions=(asked,))
        missing = fields(**{**vars(asked), "partition_index": 9})
        request = fields(
            broker_id=1,
            broker_epoch=image.brokers[1].epoch,
            topics=(fields(topic_id=topic.topic_id, partitions=(asked, missing)), unknown),
        )
        reply = at_once(decide_alter_partition(image, request, settings=SETTINGS)).reply
        codes = [part["error_code"] for item in reply["topics"] for part in item["partitions"]]
        assert codes == [
            ErrorCode.none,
            ErrorCode.unknown_topic_or_partition,
            ErrorCode.unknown_topic_id,
        ]
        assert reply["topics"][0]["partitions"][0]["isr"] == (1, 2)

    def test_a_stale_broker_epoch_refuses_the_request(self, image: MetadataImage) -> None:
        for node_id, epoch in ((1, 0), (77, 0)):
            with pytest.raises(ApiError) as refused:
                at_once(
                    decide_alter_partition(
                        image,
                        fields(broker_id=node_id, broker_epoch=epoch, topics=()),
                        settings=SETTINGS,
                    )
                )
            assert refused.value.code is ErrorCode.stale_broker_epoch

    def test_a_member_of_another_epoch_is_ineligible(self, image: MetadataImage) -> None:
        members = (fields(broker_id=1, broker_epoch=-1), fields(broker_id=2, broker_epoch=0))
        asked = fields(
            partition_index=0,
            leader_epoch=0,
            new_isr=(),
            new_isr_with_epochs=members,
            leader_recovery_state=0,
            partition_epoch=0,
        )
        topics = (fields(topic_id=image.topics["t"].topic_id, partitions=(asked,)),)
        request = fields(broker_id=1, broker_epoch=image.brokers[1].epoch, topics=topics)
        reply = at_once(decide_alter_partition(image, request, settings=SETTINGS)).reply
        assert reply["topics"][0]["partitions"][0]["error_code"] is ErrorCode.ineligible_replica
