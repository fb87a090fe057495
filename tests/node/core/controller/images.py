"""Images and requests for the tests of the controller's deciders."""

from __future__ import annotations

import random
import uuid
from types import SimpleNamespace
from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.slices import at_once
from raftlog.node.core.controller.brokers import (
    decide_heartbeat,
    decide_register,
)
from raftlog.node.core.controller.topics import (
    decide_create_topics,
)
from raftlog.node.core.metadata.features import bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage, Partition
from raftlog.node.core.metadata.replay import apply_batch

SETTINGS = Settings(node_id=1, controller_quorum_voters=("1@h:1",))
NO_ID = uuid.UUID(int=0)


def fields(**values: Any) -> SimpleNamespace:
    return SimpleNamespace(**values)


def applied(image: MetadataImage, records: Any) -> MetadataImage:
    records = list(records)
    return apply_batch(image, records, offset=image.offset + len(records), epoch=1)[0]


def directory(node_id: int, index: int = 0) -> uuid.UUID:
    return uuid.UUID(int=1000 + 10 * node_id + index)


def registration(node_id: int, **changes: Any) -> SimpleNamespace:
    values: dict[str, Any] = {
        "broker_id": node_id,
        "cluster_id": "c",
        "incarnation_id": uuid.UUID(int=100 + node_id),
        "listeners": (),
        "features": (
            fields(name="metadata.version", min_supported_version=7, max_supported_version=33),
            fields(name="group.version", min_supported_version=0, max_supported_version=1),
            fields(name="streams.version", min_supported_version=0, max_supported_version=1),
            fields(name="transaction.version", min_supported_version=0, max_supported_version=2),
            fields(
                name="eligible.leader.replicas.version",
                min_supported_version=0,
                max_supported_version=1,
            ),
            fields(name="share.version", min_supported_version=0, max_supported_version=2),
        ),
        "previous_broker_epoch": -1,
        "rack": None,
        "is_migrating_zk_broker": False,
        "log_dirs": (directory(node_id),),
    }
    return fields(**{**values, **changes})


def register(image: MetadataImage, request: Any, *, alive: bool = False) -> Any:
    return at_once(
        decide_register(
            image,
            request,
            settings=SETTINGS,
            cluster_id="c",
            next_offset=image.offset,
            session_alive=alive,
        )
    )


def heartbeat(image: MetadataImage, node_id: int, **changes: Any) -> Any:
    values = {
        "broker_id": node_id,
        "broker_epoch": image.brokers[node_id].epoch,
        "current_metadata_offset": image.offset,
        "want_fence": False,
        "want_shut_down": False,
        "offline_log_dirs": (),
        "cordoned_log_dirs": None,
    }
    return at_once(
        decide_heartbeat(
            image, fields(**{**values, **changes}), settings=SETTINGS, registration_offset=0
        )
    )


def partition(replicas: tuple[int, ...], **changes: Any) -> Partition:
    values: dict[str, Any] = {
        "replicas": replicas,
        "isr": replicas,
        "leader": replicas[0],
        "leader_epoch": 0,
        "partition_epoch": 0,
        "directories": tuple(directory(node_id) for node_id in replicas),
    }
    return Partition(**{**values, **changes})


def three_brokers() -> MetadataImage:
    """Brokers 1 to 3, unfenced, and a topic `t` with three partitions that each lead one."""
    image = applied(MetadataImage(), bootstrap_records())
    for node_id in (1, 2, 3):
        image = applied(image, register(image, registration(node_id)).records)
        image = applied(image, heartbeat(image, node_id).records)
    assignments = tuple(
        fields(partition_index=index, broker_ids=ids)
        for index, ids in enumerate([(1, 2, 3), (2, 3, 1), (3, 1, 2)])
    )
    return applied(image, create(image, "t", assignments=assignments).records)


def create(
    image: MetadataImage,
    name: str,
    *,
    partitions: int = -1,
    factor: int = -1,
    assignments: Any = (),
    configs: Any = (),
) -> Any:
    asked = fields(
        name=name,
        num_partitions=partitions,
        replication_factor=factor,
        assignments=assignments,
        configs=configs,
    )
    request = fields(topics=(asked,), timeout=1, validate_only=False)
    return at_once(decide_create_topics(image, request, settings=SETTINGS, rng=random.Random(1)))
