"""Internal topics get the missing replicas once there are enough brokers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
from coordinator_fakes import LoopClock, image, virtually

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.internal_replicas import SETTLED_MS, InternalReplicas, extended
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.entities import MetadataDelta
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.persistent import PersistentMap

NAMES = (GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC)


def with_topics(
    found: MetadataImage, *replicas: tuple[int, ...], adding: tuple[int, ...] = ()
) -> MetadataImage:
    """Return the image with both internal topics, whose partitions have these replicas."""
    model = found.topics[GROUP_METADATA_TOPIC]
    partitions = {
        number: msgspec.structs.replace(
            model.partitions[0], replicas=placed, isr=placed, adding=adding
        )
        for number, placed in enumerate(replicas)
    }
    return msgspec.structs.replace(
        found,
        topics=PersistentMap(
            {
                name: msgspec.structs.replace(model, name=name, partitions=partitions)
                for name in NAMES
            }
        ),
    )


class Controller:
    def __init__(self) -> None:
        self.asked: list[tuple[int, Any]] = []
        self.errors: list[ErrorCode] = []

    async def request(self, api_key: int, fields: Any, *, timeout_ms: int) -> Any:
        self.asked.append((api_key, fields))
        result = SimpleNamespace(
            error_code=self.errors.pop() if self.errors else ErrorCode.none, error_message="no"
        )
        return SimpleNamespace(
            error_code=ErrorCode.none,
            error_message=None,
            responses=[SimpleNamespace(partitions=[result], **vars(result))],
        )


def asked_after(
    found: MetadataImage, *errors: ErrorCode, wait_ms: int = SETTLED_MS, **settings: Any
) -> list[tuple[int, Any]]:
    """Return what a broker asks of the controller once it has seen an image for `wait_ms`."""
    controller = Controller()
    controller.errors = list(errors)

    async def scenario() -> None:
        metadata = MetadataFollower(MetadataImage())
        own = {"node_id": 1, "controller_quorum_voters": ("1@127.0.0.1:1",)}
        known = Settings(**{**own, "auto_replication_factor": 0, **settings})
        replicas = InternalReplicas(known, metadata=metadata, channel=controller, clock=LoopClock())
        metadata.publish(found, MetadataDelta(changed_brokers={1}))
        await asyncio.sleep(wait_ms / 1000 + 0.1)
        await replicas.close()

    virtually(scenario)
    return controller.asked


def test_missing_replicas_are_added_once_there_are_enough_brokers():
    asked = asked_after(with_topics(image(brokers=3), (1,), (2,)))
    added = [
        topic
        for key, fields in asked
        if key == ApiKey.ALTER_PARTITION_REASSIGNMENTS
        for topic in fields["topics"]
    ]
    assert [topic["name"] for topic in added] == list(NAMES)
    assert all(
        {number: set(one["replicas"]) for number, one in enumerate(topic["partitions"])}
        == {0: {1, 2, 3}, 1: {1, 2, 3}}
        for topic in added
    )


def test_nothing_is_changed_without_need():
    assert not asked_after(with_topics(image(brokers=3), (1,)), wait_ms=SETTLED_MS - 1000), (
        "others may still be starting"
    )
    assert not asked_after(with_topics(image(brokers=2), (1,)))
    assert not asked_after(with_topics(image(brokers=3, fenced=1), (1,)))
    assert not asked_after(with_topics(image(brokers=3, leader=2), (1,))), (
        "the leader of the first partition does it"
    )
    assert not asked_after(with_topics(image(brokers=3), (1, 2, 3)))
    assert not asked_after(with_topics(image(brokers=3), (1,), (1, 2))), (
        "an administrator has moved some partitions"
    )
    assert not asked_after(with_topics(image(brokers=3), (1, 2), adding=(2,)))
    assert not asked_after(
        with_topics(image(brokers=3), (1,)),
        offsets_topic_replication_factor=1,
        transaction_state_log_replication_factor=1,
    )


def test_the_offsets_get_a_replica_on_a_second_machine():
    assert asked_after(with_topics(image(brokers=2), (1,)), auto_replication_factor=1)


def test_a_refused_request_is_repeated():
    found = with_topics(image(brokers=3), (1, 2))
    assert len(asked_after(found, ErrorCode.not_controller, wait_ms=2 * SETTLED_MS)) == 4


def test_new_replicas_are_spread_over_racks_and_brokers():
    found = with_topics(image(brokers=5), *[(1,)] * 6)
    brokers = {
        node_id: msgspec.structs.replace(broker, rack="a" if node_id <= 2 else "b")
        for node_id, broker in found.brokers.items()
    }
    found = msgspec.structs.replace(found, brokers=brokers)
    replicas = extended(found, found.topics[GROUP_METADATA_TOPIC], 2)
    assert [placed for _, placed in sorted(replicas.items())] == [(1, 3), (1, 4), (1, 5)] * 2
