"""Elections of partition leaders: cases that tests/scenarios/controller does not cover."""

from __future__ import annotations

from typing import Any

import pytest

from raftlog.base.errors import (
    ErrorCode,
)
from raftlog.base.slices import at_once
from raftlog.node.core.controller.brokers import (
    decide_fence,
)
from raftlog.node.core.controller.directories import decide_assign_replicas_to_dirs
from raftlog.node.core.controller.elections import (
    Election,
    change_partition,
    decide_return_leadership,
)
from raftlog.node.core.controller.recovery import decide_elect_leaders
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage, Partition
from tests.node.core.controller.images import (
    NO_ID,
    SETTINGS,
    applied,
    directory,
    fields,
    partition,
    three_brokers,
)


@pytest.fixture
def image() -> MetadataImage:
    return three_brokers()


class TestElections:
    def change(
        self, before: Partition, up: set[int], election: Election = Election.ONLINE, **wanted: Any
    ) -> Any:
        return change_partition(
            before,
            topic_id=NO_ID,
            partition_id=0,
            acceptable=up.__contains__,
            election=election,
            **wanted,
        )

    def test_a_valid_leader_is_not_changed(self) -> None:
        assert self.change(partition((1, 2), leader=2), {1, 2}) is None

    def test_preferred(self) -> None:
        assert self.change(partition((1, 2), leader=2), {1, 2}, Election.PREFERRED).leader == 1
        assert (
            self.change(partition((1, 2), leader=2, isr=(2,)), {1, 2}, Election.PREFERRED) is None
        )

    def test_the_first_live_member_of_the_isr_in_replica_order(self) -> None:
        assert self.change(partition((1, 2, 3), isr=(3, 2)), {2, 3}, isr=(3, 2)).leader == 2

    def test_the_last_member_stays_in_the_isr(self) -> None:
        change = self.change(partition((1, 2), isr=(1,)), {2}, isr=())
        assert change.leader == -1
        assert change.isr is None
        assert self.change(partition((1, 2), isr=(1,), leader=-1), {2}, isr=()) is None

    def test_unclean(self) -> None:
        change = self.change(partition((1, 2), isr=(1,)), {2}, Election.UNCLEAN, isr=())
        assert (change.leader, change.isr, change.leader_recovery_state) == (2, (2,), 1)
        still = self.change(
            partition((1, 2), isr=(1,), recovery_state=1), {2}, Election.UNCLEAN, isr=()
        )
        assert still.leader_recovery_state == -1

    def test_recovered(self) -> None:
        assert (
            self.change(
                partition((1, 2), isr=(1,), recovery_state=1), {1}, recovery_state=0
            ).leader_recovery_state
            == 0
        )

    def test_eligible_leader_replicas_are_cleared_by_any_change(self) -> None:
        change = self.change(partition((1, 2), elr=(2,), last_known_elr=(2,)), {2})
        assert change.eligible_leader_replicas == ()
        assert change.last_known_elr == ()

    def test_leadership_returns_to_preferred_leaders(self, image: MetadataImage) -> None:
        moved = applied(
            image,
            [
                r.PartitionChangeRecord(
                    partition_id=0, topic_id=image.topics["t"].topic_id, leader=2
                )
            ],
        )
        assert at_once(decide_return_leadership(image)).records == []
        back = at_once(decide_return_leadership(moved)).records
        assert [(record.partition_id, record.leader) for record in back] == [(0, 1)]
        assert at_once(decide_return_leadership(moved, unstable={1})).records == []
        assert (
            at_once(
                decide_return_leadership(
                    applied(moved, at_once(decide_fence(moved, 1, settings=SETTINGS)).records)
                )
            ).records
            == []
        )

    def test_errors_of_elect_leaders(self, image: MetadataImage) -> None:
        asked = (fields(topic="t", partitions=(0, 9)), fields(topic="no", partitions=(0,)))
        reply = at_once(
            decide_elect_leaders(
                image,
                fields(election_type=0, topic_partitions=asked),
                settings=SETTINGS,
                reports={},
            )
        ).reply
        codes = [
            part["error_code"]
            for item in reply["replica_election_results"]
            for part in item["partition_result"]
        ]
        assert codes == [
            ErrorCode.election_not_needed,
            ErrorCode.unknown_topic_or_partition,
            ErrorCode.unknown_topic_or_partition,
        ]
        down = applied(image, at_once(decide_fence(image, 1, settings=SETTINGS)).records)
        reply = at_once(
            decide_elect_leaders(
                down,
                fields(election_type=0, topic_partitions=(fields(topic="t", partitions=(0,)),)),
                settings=SETTINGS,
                reports={},
            )
        ).reply
        assert (
            reply["replica_election_results"][0]["partition_result"][0]["error_code"]
            == ErrorCode.preferred_leader_not_available
        )
        reply = at_once(
            decide_elect_leaders(
                image,
                fields(election_type=2, topic_partitions=asked),
                settings=SETTINGS,
                reports={},
            )
        ).reply
        codes = [
            part["error_code"]
            for item in reply["replica_election_results"]
            for part in item["partition_result"]
        ]
        assert {reply["error_code"], *codes} == {ErrorCode.invalid_request}
        assert len(codes) == 3
        reply = at_once(
            decide_elect_leaders(
                image, fields(election_type=2, topic_partitions=None), settings=SETTINGS, reports={}
            )
        ).reply
        assert reply == {"error_code": ErrorCode.invalid_request, "replica_election_results": []}


def test_a_partition_without_a_leader_gets_one_when_its_replica_is_found(
    image: MetadataImage,
) -> None:
    """The disk of the only replica in sync was replaced: until the broker says where the replica is
    now, it can't lead.
    """
    topic = image.topics["t"]
    image = applied(
        image,
        [
            r.PartitionChangeRecord(
                partition_id=0,
                topic_id=topic.topic_id,
                isr=(1,),
                leader=-1,
                directories=(directory(1, 9),) * 3,
            )
        ],
    )
    topics = [fields(topic_id=topic.topic_id, partitions=[fields(partition_index=0)])]
    request = fields(
        broker_id=1,
        broker_epoch=image.brokers[1].epoch,
        directories=[fields(id_=directory(1), topics=topics)],
    )
    after = applied(
        image, at_once(decide_assign_replicas_to_dirs(image, request, settings=SETTINGS)).records
    )
    assert after.topics["t"].partitions[0].leader == 1
