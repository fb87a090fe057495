"""Changes of configs at run time.

All changes of one resource are made, or none. Source: KIP-339, KIP-226, KIP-714, KIP-848.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from raftlog.base.config.client_metrics import ClientMetricsConfig
from raftlog.base.config.group import KEYS as GROUP_KEYS
from raftlog.base.config.group import check_group_config
from raftlog.base.config.node import KEYS as SETTING_KEYS
from raftlog.base.config.node import ONLY_OVERRIDES, Settings, connection_overrides
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.topic import check, check_together
from raftlog.base.config.types import ConfigKey
from raftlog.base.errors import (
    ApiError,
    BrokerIdNotRegistered,
    ErrorCode,
    InvalidConfig,
    InvalidRequest,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.state_topics import config_problem, needed_configs
from raftlog.node.core.controller import archive, mirrors
from raftlog.node.core.controller.config_changes import (
    Changes,
    changes_of,
    check_known_broker_changes,
    node_id_of,
    problems_of,
)
from raftlog.node.core.controller.minimum_isr import noting_choice
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.features import ELR_FEATURE, MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage

# The configs of each type of resource that the metadata log stores.
CONFIG_KEYS: Final[Mapping[int, Mapping[str, ConfigKey]]] = {
    r.RESOURCE_TOPIC: TOPIC_KEYS,
    r.RESOURCE_BROKER: SETTING_KEYS,
    r.RESOURCE_GROUP: GROUP_KEYS,
    # Kafka refuses to append to these configs, although some are lists.
    r.RESOURCE_CLIENT_METRICS: {},
}


def decide_incremental_alter_configs(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide IncrementalAlterConfigs, which changes single configs."""
    return _decide(image, request, settings, incremental=True)


def decide_alter_configs(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AlterConfigs, which replaces all configs of a resource."""
    return _decide(image, request, settings, incremental=False)


def _decide(
    image: MetadataImage, request: Any, settings: Settings, *, incremental: bool
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    records: list[r.ConfigRecord] = []
    responses = []
    problems = problems_of(request.resources, incremental=incremental)
    for resource, problem in zip(request.resources, problems, strict=True):
        yield
        kind = resource.resource_type
        name = resource.resource_name
        try:
            if problem is not None:
                raise problem
            if kind not in CONFIG_KEYS:
                raise InvalidRequest(f"Unknown resource type {kind}")
            present = image.configs.get((kind, name), EMPTY)
            changes = changes_of(resource, present, CONFIG_KEYS[kind], incremental=incremental)
            if kind == r.RESOURCE_TOPIC:
                changes = archive.staying_tiered(image, present, changes, incremental=incremental)
                if not incremental:
                    changes = _keeping_state(name, mirrors.staying_mirror(changes))
            _CHECKS[kind](image, settings, name, changes)
            noted = noting_choice((kind, name), changes, settings=settings)
            records.extend(
                r.ConfigRecord(resource_type=kind, resource_name=name, name=config, value=value)
                for config, value in noted.items()
                if present.get(config) != value
            )
            code = ErrorCode.none
            message = None
        except ApiError as error:
            code = error.code
            message = str(error)
        responses.append(
            {
                "error_code": code,
                "error_message": message,
                "resource_type": kind,
                "resource_name": name,
            }
        )
    return Decision(
        [] if request.validate_only else [*records, *without_elrs(image, records)],
        {"responses": responses},
    )


def _keeping_state(topic: str, changes: Changes) -> dict[str, str | None]:
    """Return the changes of AlterConfigs, without its removal of configs that the topic needs."""
    needed = needed_configs(topic)
    return {
        name: value for name, value in changes.items() if value is not None or name not in needed
    }


def without_elrs(
    image: MetadataImage, records: Iterable[r.ConfigRecord]
) -> Iterator[r.PartitionChangeRecord]:
    """Remove the eligible leader replicas that depend on a changed `min.insync.replicas`.

    A partition without an ISR keeps them: it has committed nothing since they were chosen. (Kafka
    writes a ClearElrRecord, and such a partition never gets a leader.)
    """
    changed = {
        (record.resource_type, record.resource_name)
        for record in records
        if record.name == MIN_ISR_CONFIG
    }
    if not changed:
        return
    everywhere = (r.RESOURCE_BROKER, "") in changed
    for name, topic in image.topics.items():
        if not everywhere and (r.RESOURCE_TOPIC, name) not in changed:
            continue
        for partition_id, partition in topic.partitions.items():
            if partition.elr and partition.isr:
                yield r.PartitionChangeRecord(
                    partition_id=partition_id, topic_id=topic.topic_id, eligible_leader_replicas=()
                )


def _check_topic(image: MetadataImage, settings: Settings, name: str, changes: Changes) -> None:
    if not name:
        raise InvalidRequest("Default topic resources are not allowed.")
    check_topic_name(name)
    for config, value in changes.items():
        if value is not None:
            check(config)(value)
    before = image.topic_configs(name)
    after = {config: value for config, value in {**before, **changes}.items() if value is not None}
    check_together(after)
    if name not in image.topics:
        raise UnknownTopicOrPartition(f"The topic '{name}' does not exist.")
    mirrors.check_change(before=before, after=after)
    if name == REMOTE_METADATA_TOPIC or archive.ENABLE in {**before, **after}:
        archive.check_configs(
            image,
            BrokerConfigs.of(settings, image, settings.node_id).in_force(),
            name,
            before=before,
            after=after,
        )
    # A topic that has a wrong value already may keep it while other configs change.
    differing = {config: value for config, value in changes.items() if before.get(config) != value}
    if problem := config_problem(name, differing):
        raise InvalidConfig(f"{problem}.")


def _check_broker(image: MetadataImage, settings: Settings, name: str, changes: Changes) -> None:
    if name:
        node_id = node_id_of(name)
        if node_id < 0:
            raise InvalidRequest("Invalid negative broker ID.")
        voters = {voter.node_id for voter in settings.voters}
        if node_id not in image.brokers.keys() | image.controllers.keys() | voters:
            raise BrokerIdNotRegistered(f"No broker with id {node_id} found.")
    check_known_broker_changes(changes, per_broker=bool(name))

    # The ELR is only correct if the controller and all leaders use the same minimum.
    if MIN_ISR_CONFIG in changes and image.features.get(ELR_FEATURE):
        if name:
            raise InvalidConfig(
                f"Broker-level {MIN_ISR_CONFIG} cannot be altered while ELR is enabled."
            )
        if changes[MIN_ISR_CONFIG] is None:
            raise InvalidConfig(
                f"Cluster-level {MIN_ISR_CONFIG} cannot be removed while ELR is enabled."
            )

    after = {
        **image.configs.get((r.RESOURCE_BROKER, ""), EMPTY),
        **image.configs.get((r.RESOURCE_BROKER, name), EMPTY),
        **changes,
    }
    overrides = (
        after.get("max.connections.per.ip.overrides") or settings.max_connections_per_ip_overrides
    )
    is_limit_zero = (after.get("max.connections.per.ip") or "").strip() == "0"
    if is_limit_zero and not connection_overrides(overrides):
        # No client could connect to undo this change.
        raise InvalidRequest(ONLY_OVERRIDES)


def _check_client_metrics(
    image: MetadataImage, settings: Settings, name: str, changes: Changes
) -> None:
    if not name:
        raise InvalidRequest("Subscription name can't be empty")
    after = {**image.configs.get((r.RESOURCE_CLIENT_METRICS, name), EMPTY), **changes}
    ClientMetricsConfig.parse(
        {config: value for config, value in after.items() if value is not None}
    )


def _check_group(image: MetadataImage, settings: Settings, name: str, changes: Changes) -> None:
    """Check the new values together with the present ones. The group need not exist yet."""
    if not name:
        raise InvalidRequest("Default group resources are not allowed.")
    present = {
        config: value
        for config, value in image.configs.get((r.RESOURCE_GROUP, name), EMPTY).items()
        if config in GROUP_KEYS
    }
    check_group_config(
        {config: value for config, value in {**present, **changes}.items() if value is not None},
        settings,
    )


_CHECKS: Final = {
    r.RESOURCE_TOPIC: _check_topic,
    r.RESOURCE_BROKER: _check_broker,
    r.RESOURCE_GROUP: _check_group,
    r.RESOURCE_CLIENT_METRICS: _check_client_metrics,
}
