"""New and deleted topics: cases that tests/scenarios/controller does not cover."""

from __future__ import annotations

import uuid

import pytest

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidTopic,
)
from raftlog.base.slices import at_once
from raftlog.node.core.controller.brokers import (
    decide_fence,
)
from raftlog.node.core.controller.topics import (
    check_topic_name,
    decide_delete_topics,
    new_uuid,
)
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import (
    NO_ID,
    SETTINGS,
    applied,
    create,
    fields,
    three_brokers,
)


@pytest.fixture
def image() -> MetadataImage:
    return three_brokers()


class TestTopics:
    @pytest.mark.parametrize("name", ["a", "A-b_c.9", "x" * 249, "...", "__x"])
    def test_legal_names(self, name: str) -> None:
        check_topic_name(name)

    @pytest.mark.parametrize("name", ["", ".", "..", "x" * 250, "a b", "a/b", "ä", "a\n", "a\0"])
    def test_illegal_names(self, name: str) -> None:
        with pytest.raises(InvalidTopic):
            check_topic_name(name)

    def test_the_records_of_a_topic(self, image: MetadataImage) -> None:
        decision = create(
            image, "new", partitions=2, factor=2, configs=(fields(name="retention.ms", value="5"),)
        )
        kinds = [type(record).__name__ for record in decision.records]
        assert kinds == ["TopicRecord", "ConfigRecord", "PartitionRecord", "PartitionRecord"]
        result = decision.reply["topics"][0]
        assert (result["num_partitions"], result["replication_factor"]) == (2, 2)
        assert {entry["name"]: entry["config_source"] for entry in result["configs"]}[
            "retention.ms"
        ] == 1

    def test_a_null_config(self, image: MetadataImage) -> None:
        result = create(
            image, "new", partitions=1, factor=1, configs=(fields(name="retention.ms", value=None),)
        ).reply["topics"][0]
        assert result["error_code"] is ErrorCode.invalid_config
        assert "Null value not supported" in result["error_message"]

    def test_too_many_partitions(self, image: MetadataImage) -> None:
        assert (
            create(image, "new", partitions=10_001, factor=1).reply["topics"][0]["error_code"]
            is ErrorCode.policy_violation
        )

    def test_a_fenced_replica_is_not_in_the_first_isr(self, image: MetadataImage) -> None:
        down = applied(image, at_once(decide_fence(image, 1, settings=SETTINGS)).records)
        after = applied(
            down,
            create(
                down, "new", assignments=(fields(partition_index=0, broker_ids=(1, 2)),)
            ).records,
        )
        assert after.partition(("new", 0)).isr == (2,)
        assert after.partition(("new", 0)).leader == 2
        lone = create(
            down, "lone", assignments=(fields(partition_index=0, broker_ids=(1,)),)
        ).reply["topics"][0]
        assert lone["error_code"] is ErrorCode.invalid_replica_assignment

    def test_collisions_with_many_separators(self, image: MetadataImage) -> None:
        long = ".".join("a" * 12)
        after = applied(image, create(image, long, partitions=1, factor=1).records)
        result = create(after, long.replace(".", "_"), partitions=1, factor=1).reply["topics"][0]
        assert result["error_code"] is ErrorCode.invalid_topic_exception

    def test_delete_by_id_and_by_name(self, image: MetadataImage) -> None:
        topic_id = image.topics["t"].topic_id

        def codes(*topics: tuple[str | None, uuid.UUID]) -> list[ErrorCode]:
            request = fields(
                topics=tuple(fields(name=name, topic_id=each) for name, each in topics),
                topic_names=(),
            )
            reply = at_once(decide_delete_topics(image, request, settings=SETTINGS)).reply
            return [item["error_code"] for item in reply["responses"]]

        assert codes((None, topic_id)) == [ErrorCode.none]
        assert codes(("t", NO_ID)) == [ErrorCode.none]
        assert codes(("t", NO_ID), (None, topic_id)) == [ErrorCode.invalid_request], (
            "a topic given by name and by id must be refused and stay"
        )
        assert codes((None, uuid.UUID(int=9)), (None, NO_ID), ("t", topic_id)) == [
            ErrorCode.unknown_topic_id,
            ErrorCode.invalid_request,
            ErrorCode.invalid_request,
        ]

    def test_deletion_can_be_disabled(self, image: MetadataImage) -> None:
        settings = Settings(
            node_id=1, controller_quorum_voters=("1@h:1",), delete_topic_enable=False
        )
        with pytest.raises(ApiError) as refused:
            at_once(
                decide_delete_topics(
                    image, fields(topics=(), topic_names=("t",)), settings=settings
                )
            )
        assert refused.value.code is ErrorCode.topic_deletion_disabled

    def test_topic_ids_do_not_start_with_a_dash(self) -> None:
        class Rng:
            def __init__(self) -> None:
                self.values = [62 << 122 | 1 << 64, 5 << 122 | 1 << 64]

            def random(self) -> float:
                return 0.0

            def getrandbits(self, k: int, /) -> int:
                return self.values.pop(0)

        assert new_uuid(Rng()).int >> 122 == 5
