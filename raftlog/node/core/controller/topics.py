"""Creates and deletes topics, and adds partitions.

An error of one topic does not affect the others in the request.

Source: Kafka's ReplicationControlManager and ControllerApis; KIP-4, KIP-195, KIP-516, KIP-525.
"""

from __future__ import annotations

import re
import uuid
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import product
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.config.topic import KEYS, check, check_together
from raftlog.base.config.types import text_of
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidConfig,
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    InvalidRequest,
    InvalidTopic,
    PolicyViolation,
    TopicAlreadyExists,
    UnknownTopicId,
    UnknownTopicOrPartition,
    error_for,
)
from raftlog.base.ids import (
    DIRECTORY_MIGRATING,
    DIRECTORY_UNASSIGNED,
    METADATA_TOPIC,
    NO_UUID,
    RESERVED_UUIDS_MAX,
    TOPIC_NAME_CHARACTERS_MAX,
    TOPIC_NAME_PATTERN,
    NodeId,
    TopicId,
    TopicName,
)
from raftlog.base.protocol.error_phrases import CORDONED
from raftlog.base.state_topics import config_problem, needed_configs, state_of
from raftlog.node.core.controller import archive, first_epochs, mirrors
from raftlog.node.core.controller.auto_replication import (
    with_auto_replication,
    with_brokers_choices,
)
from raftlog.node.core.controller.placement import Rng, place
from raftlog.node.core.decision import Deciding, Decision, gathered
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import BrokerConfigs, ConfigSource
from raftlog.node.core.metadata.features import CASELESS_FEATURE
from raftlog.node.core.metadata.first_epochs import first_epoch
from raftlog.node.core.metadata.image import MetadataImage, Partition, Topic, partition_record
from raftlog.node.core.metadata.replay import apply_in_slices

PARTITIONS_PER_REQUEST_MAX: Final = 10_000  # Kafka's limit.
# A name with more spellings in '.' and '_' is compared with all topics instead, which is cheaper.
COLLISION_PROBES_MAX: Final = 256

_LEGAL: Final = re.compile(TOPIC_NAME_PATTERN)


def check_topic_name(name: TopicName) -> None:
    """Raise InvalidTopic if the name is not allowed."""
    problem = None
    if not name:
        problem = "the empty string is not allowed"
    elif name in (".", ".."):
        problem = f"'{name}' is not allowed"
    elif len(name) > TOPIC_NAME_CHARACTERS_MAX:
        problem = (
            f"the length of '{name}' is longer than the max allowed length "
            f"{TOPIC_NAME_CHARACTERS_MAX}"
        )
    elif not _LEGAL.fullmatch(name):
        problem = (
            f"'{name}' contains one or more characters other than ASCII alphanumerics, '.', "
            "'_' and '-'"
        )
    if problem is not None:
        raise InvalidTopic(f"Topic name is invalid: {problem}")


def decide_create_topics(
    image: MetadataImage, request: Any, *, settings: Settings, rng: Rng
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide CreateTopics.

    Replicas are placed as if the topics were created one after the other.
    """
    counts = Counter(topic.name for topic in request.topics)
    records: list[r.MetadataRecord] = []
    results: list[dict[str, Any]] = []
    seen: set[TopicName] = set()
    working = image
    configs = BrokerConfigs.of(settings, image, settings.node_id)
    defaults = _default_configs(configs)
    in_force = configs.in_force()
    for topic in request.topics:
        yield
        if topic.name in seen:
            continue
        seen.add(topic.name)
        try:
            if counts[topic.name] > 1:
                raise InvalidRequest("Duplicate topic name.")
            created, result = yield from _create(
                working, topic, settings=settings, in_force=in_force, defaults=defaults, rng=rng
            )
        except ApiError as error:
            results.append({"name": topic.name, **_failure(error)})
            continue
        if len(records) + len(created) > PARTITIONS_PER_REQUEST_MAX:
            raise error_for(
                ErrorCode.policy_violation, "Excessively large number of partitions per request."
            )
        results.append(result)
        records.extend(created)
        if len(seen) < len(counts):
            # The remaining topics must see this topic's name and replicas. Its configs are left
            # out, because applying a config copies the image's mapping of all configs.
            placed = [record for record in created if not isinstance(record, r.ConfigRecord)]
            working, _ = yield from apply_in_slices(
                working, placed, offset=working.offset, epoch=working.epoch
            )
    return Decision([] if request.validate_only else records, {"topics": results})


def _create(
    image: MetadataImage,
    topic: Any,
    *,
    settings: Settings,
    in_force: Settings,
    defaults: Sequence[dict[str, Any]],
    rng: Rng,
) -> Generator[None, None, tuple[list[r.MetadataRecord], dict[str, Any]]]:
    """Return the records of a new topic and its part of the reply.

    `defaults` are the configs of a topic without overrides.
    """
    _check_new_name(image, topic.name)
    configs = {**needed_configs(topic.name), **_checked_configs(topic.configs)}
    configs = archive.with_default(image, in_force, topic.name, configs)
    archive.check_configs(image, in_force, topic.name, before={}, after=configs)
    mirrors.check_new_topic(image, topic.name, configs)
    if problem := config_problem(topic.name, configs):
        raise InvalidConfig(f"{problem}.")

    if topic.assignments:
        placements = yield from _manual_assignments(image, topic)
    else:
        placements = yield from _automatic_assignments(image, topic, settings=settings, rng=rng)
    _check_partition_count(topic.name, len(placements))
    partitions = yield from gathered(
        _new_partition(image, topic.name, replicas) for replicas in placements
    )

    topic_id = new_uuid(rng)
    records: list[r.MetadataRecord] = [r.TopicRecord(name=topic.name, topic_id=topic_id)]
    for name, value in configs.items():
        records.append(
            r.ConfigRecord(
                resource_type=r.RESOURCE_TOPIC, resource_name=topic.name, name=name, value=value
            )
        )
    records += yield from gathered(
        partition_record(topic_id, partition_id, partition)
        for partition_id, partition in enumerate(partitions)
    )
    return records, _created(
        topic.name, topic_id, partitions, _effective_configs(defaults, configs)
    )


def default_partition_count(name: TopicName, settings: Settings) -> int:
    """Return the number of partitions of a new topic for which the client gives none."""
    state = state_of(name)
    return (
        settings.num_partitions
        if state is None or not state.partition_count
        else state.partition_count
    )


def _check_partition_count(name: TopicName, count: int) -> None:
    state = state_of(name)
    if state is not None and state.partition_count not in (None, count):
        raise PolicyViolation(f"{name} can't have {count} partitions: {state.repartitioning}.")


def _created(
    name: TopicName,
    topic_id: TopicId,
    partitions: Sequence[Partition],
    configs: list[dict[str, Any]],
) -> dict[str, Any]:
    return {
        "name": name,
        "topic_id": topic_id,
        "error_code": ErrorCode.none,
        "error_message": None,
        "topic_config_error_code": 0,
        "num_partitions": len(partitions),
        "replication_factor": len(partitions[0].replicas),
        "configs": configs,
    }


def describe_created(
    image: MetadataImage, topics: Iterable[Topic], *, settings: Settings
) -> Iterator[dict[str, Any]]:
    """Yield what the reply to CreateTopics says about existing topics."""
    defaults = _default_configs(BrokerConfigs.of(settings, image, settings.node_id))
    for topic in topics:
        configs = _effective_configs(defaults, dict(image.topic_configs(topic.name)))
        yield _created(topic.name, topic.topic_id, list(topic.partitions.values()), configs)


def _check_new_name(image: MetadataImage, name: TopicName) -> None:
    check_topic_name(name)
    if name == METADATA_TOPIC:
        raise InvalidRequest(f"Creation of internal topic {METADATA_TOPIC} is prohibited.")
    if name in image.topics:
        raise TopicAlreadyExists(f"Topic '{name}' already exists.")
    existing = _colliding(image, name)
    if existing is not None:
        raise InvalidTopic(f"Topic '{name}' collides with existing topic: {existing}")

    # On a case-insensitive disk, two names that differ only in case would share their directories.
    caseless = [
        broker.node_id for broker in image.brokers.values() if CASELESS_FEATURE in broker.features
    ]
    if not caseless:
        return
    lowered = name.lower()
    existing = next((other for other in image.topics if other.lower() == lowered), None)
    if existing is not None:
        raise InvalidTopic(
            f"Topic '{name}' collides with existing topic: {existing}. "
            f"A disk of broker {caseless[0]} ignores the case of names."
        )


def _colliding(image: MetadataImage, name: TopicName) -> TopicName | None:
    """Return an existing topic whose name differs from `name` only in '.' and '_', or None.

    The metrics of two such topics would have the same name.
    """
    parts = re.split(r"[._]", name)
    if len(parts) == 1:
        return None
    spellings: Iterable[TopicName]
    if 2 ** (len(parts) - 1) <= COLLISION_PROBES_MAX:
        spellings = (
            "".join(part + mark for part, mark in zip(parts, (*marks, ""), strict=True))
            for marks in product("._", repeat=len(parts) - 1)
        )
        return next((spelling for spelling in spellings if spelling in image.topics), None)
    unified = name.replace(".", "_")
    return next(
        (existing for existing in image.topics if existing.replace(".", "_") == unified), None
    )


def _checked_configs(configs: Iterable[Any]) -> dict[str, str]:
    values: dict[str, str] = {}
    nulls = [config.name for config in configs if config.value is None]
    if nulls:
        raise InvalidConfig(f"Null value not supported for topic configs: {','.join(nulls)}")
    for config in configs:
        check(config.name)(config.value)
        values[config.name] = config.value
    check_together(values)
    return values


def _default_configs(configs: BrokerConfigs) -> list[dict[str, Any]]:
    """Return the configs of a topic without overrides, sorted by name, for the reply (KIP-525)."""
    in_force = configs.in_force()
    entries = []
    for name, key in sorted(KEYS.items()):
        values = configs.topic(key, {})
        source = values[0].source if values else ConfigSource.DEFAULT
        value = text_of(key.default_by(in_force))
        entries.append(
            {
                "name": name,
                "value": value,
                "read_only": False,
                "config_source": source,
                "is_sensitive": key.is_sensitive,
            }
        )
    return entries


def _effective_configs(
    defaults: Sequence[dict[str, Any]], overrides: dict[str, str]
) -> list[dict[str, Any]]:
    changed = {
        name: {"value": value, "config_source": ConfigSource.TOPIC}
        for name, value in overrides.items()
    }
    if overrides.get(archive.ENABLE) == archive.BY_DEFAULT:
        changed[archive.ENABLE] = {"value": "true", "config_source": ConfigSource.STATIC_BROKER}
    return [
        entry | changed[entry["name"]] if entry["name"] in changed else entry for entry in defaults
    ]


def _automatic_assignments(
    image: MetadataImage, topic: Any, *, settings: Settings, rng: Rng
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    factor = topic.replication_factor
    partitions = topic.num_partitions
    if factor < -1 or factor == 0:
        raise InvalidReplicationFactor(
            "Replication factor must be larger than 0, or -1 to use the default value."
        )
    if partitions < -1 or partitions == 0:
        raise InvalidPartitions("Number of partitions was set to an invalid non-positive value.")
    if factor == -1:
        chosen = with_brokers_choices(settings, image)
        factor = with_auto_replication(chosen, image).default_replication_factor
    if partitions == -1:
        partitions = default_partition_count(topic.name, settings)
    if partitions > PARTITIONS_PER_REQUEST_MAX:
        raise error_for(
            ErrorCode.policy_violation, "Excessively large number of partitions per request."
        )
    return (yield from _placed(image, partitions=partitions, factor=factor, rng=rng))


def _placed(
    image: MetadataImage, *, partitions: int, factor: int, rng: Rng
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    try:
        return (yield from place(image, partitions=partitions, replication_factor=factor, rng=rng))
    except InvalidReplicationFactor as error:
        raise InvalidReplicationFactor(
            f"Unable to replicate the partition {factor} time(s): {error}"
        ) from None


def _manual_assignments(
    image: MetadataImage, topic: Any
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    if topic.replication_factor != -1:
        raise InvalidRequest(
            "A manual partition assignment was specified, but replication factor was not set to -1."
        )
    if topic.num_partitions != -1:
        raise InvalidRequest(
            "A manual partition assignment was specified, but numPartitions was not set to -1."
        )
    placements: dict[int, tuple[NodeId, ...]] = {}
    factor: int | None = None
    for assignment in topic.assignments:
        yield
        index = assignment.partition_index
        if index in placements:
            raise InvalidReplicaAssignment(
                f"Found multiple manual partition assignments for partition {index}"
            )
        check_assignment(image, assignment.broker_ids, factor=factor)
        check_machines(image, assignment.broker_ids)
        _check_online(image, assignment.broker_ids, partition_id=index)
        placements[index] = tuple(assignment.broker_ids)
        factor = len(assignment.broker_ids)
    if sorted(placements) != list(range(len(placements))):
        raise InvalidReplicaAssignment(
            "partitions should be a consecutive 0-based integer sequence"
        )
    return [placements[index] for index in range(len(placements))]


def check_assignment(
    image: MetadataImage,
    replicas: Sequence[NodeId],
    *,
    factor: int | None = None,
    present: Sequence[NodeId] = (),
) -> None:
    """Raise InvalidReplicaAssignment if a partition can't have these replicas.

    `factor` is the required number of replicas. The replicas in `present` exist already, so they
    may stay on a cordoned broker.
    """
    start = "The manual partition assignment includes"
    if not replicas:
        raise InvalidReplicaAssignment(f"{start} an empty replica list.")
    for node_id in sorted(replicas):
        if node_id not in image.brokers:
            raise InvalidReplicaAssignment(
                f"{start} broker {node_id}, but no such broker is registered."
            )
        if node_id not in present and not image.brokers[node_id].takes_replicas:
            raise InvalidReplicaAssignment(
                f"{start} broker {node_id}, but all its log directories are {CORDONED}."
            )
        if replicas.count(node_id) > 1:
            raise InvalidReplicaAssignment(f"{start} the broker {node_id} more than once.")
    if factor is not None and len(replicas) != factor:
        raise InvalidReplicaAssignment(
            f"{start} a partition with {len(replicas)} replica(s), "
            "but this is not consistent with previous partitions, "
            f"which have {factor} replica(s)."
        )


def check_machines(
    image: MetadataImage, replicas: Sequence[NodeId], *, settled: Sequence[NodeId] = ()
) -> None:
    """Raise InvalidReplicaAssignment if two of these registered brokers are on one machine.

    Two brokers may share a machine if both are in `settled`: they have their replicas already.
    """
    first_on: dict[str | NodeId, NodeId] = {}
    # Settled brokers come first, so that a new broker on their machine is the one that is refused.
    for node_id in sorted(replicas, key=lambda node_id: node_id not in settled):
        machine = image.brokers[node_id].machine
        if first_on.setdefault(machine, node_id) != node_id and node_id not in settled:
            raise InvalidReplicaAssignment(
                f"The manual partition assignment includes the brokers {first_on[machine]} and "
                f"{node_id}, which are both on the machine {machine}."
            )


def _check_online(image: MetadataImage, replicas: Sequence[NodeId], *, partition_id: int) -> None:
    if not any(image.brokers[node_id].active for node_id in replicas):
        raise InvalidReplicaAssignment(
            "All brokers specified in the manual partition assignment for partition "
            f"{partition_id} are fenced or in controlled shutdown."
        )


def _new_partition(
    image: MetadataImage, name: TopicName, replicas: tuple[NodeId, ...]
) -> Partition:
    """Return a new partition. Its ISR has the replicas on active brokers."""
    isr = tuple(node_id for node_id in replicas if image.brokers[node_id].active)
    assert isr
    directories = tuple(default_directory(image, node_id) for node_id in replicas)
    return Partition(
        replicas=replicas,
        isr=isr,
        leader=isr[0],
        leader_epoch=first_epoch(image, name),
        partition_epoch=0,
        directories=directories,
    )


def default_directory(image: MetadataImage, node_id: NodeId) -> uuid.UUID:
    """Return the directory for a new replica.

    A broker with several directories chooses one itself. Source: KIP-858.
    """
    directories = image.brokers[node_id].directories
    if not directories:
        return DIRECTORY_MIGRATING
    return directories[0] if len(directories) == 1 else DIRECTORY_UNASSIGNED


def new_uuid(rng: Rng) -> uuid.UUID:
    """Return a random id.

    Its base64 form does not begin with '-', so that command lines don't take it for an option.
    """
    while True:
        candidate = uuid.UUID(int=rng.getrandbits(128), version=4)
        # The top 6 bits are the first character, and 62 is '-' in URL-safe base64.
        if candidate.int >= RESERVED_UUIDS_MAX and candidate.int >> 122 != 62:
            return candidate


def decide_delete_topics(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide DeleteTopics. Raises TOPIC_DELETION_DISABLED if delete.topic.enable is false."""
    if not settings.delete_topic_enable:
        raise error_for(ErrorCode.topic_deletion_disabled, "Topic deletion is disabled.")
    asked: list[tuple[TopicName | None, TopicId]] = [
        (name, NO_UUID) for name in request.topic_names or ()
    ]
    asked += [(topic.name, topic.topic_id) for topic in request.topics or ()]
    counts = Counter(asked)
    by_name: dict[TopicId, Topic] = {}
    by_id: dict[TopicId, Topic] = {}
    results = []
    for name, topic_id in dict.fromkeys(asked):
        yield
        try:
            topic = _to_delete(image, name, topic_id, repeated=counts[name, topic_id] > 1)
            archive.check_kept(image, topic.name)
        except ApiError as error:
            results.append({"name": name, "topic_id": topic_id, **_failure(error)})
            continue
        if name is None:
            by_id[topic.topic_id] = topic
        else:
            by_name[topic.topic_id] = topic

    deleted = []
    for topic in {**by_id, **by_name}.values():
        result = {
            "name": topic.name,
            "topic_id": topic.topic_id,
            "error_code": ErrorCode.none,
            "error_message": None,
        }
        # A topic that is given both by name and by id is a duplicate, which is an error.
        if topic.topic_id in by_id and topic.topic_id in by_name:
            result |= _failure(
                InvalidRequest("The provided topic name maps to an ID that was already supplied.")
            )
        else:
            deleted.append(topic)
        results.append(result)
    records: list[r.MetadataRecord] = [
        r.RemoveTopicRecord(topic_id=topic.topic_id) for topic in deleted
    ]
    records += yield from first_epochs.records_for(image, deleted)
    return Decision(records, {"responses": results})


def _to_delete(
    image: MetadataImage, name: TopicName | None, topic_id: TopicId, *, repeated: bool
) -> Topic:
    if name is None and topic_id.int == 0:
        raise InvalidRequest("Neither topic name nor id were specified.")
    if name is not None and topic_id.int != 0:
        raise InvalidRequest("You may not specify both topic name and topic id.")
    if repeated:
        raise InvalidRequest("Duplicate topic name." if name is not None else "Duplicate topic id.")
    topic: Topic | None = image.topic_by_id(topic_id) if name is None else image.topics.get(name)
    if topic is not None:
        return topic
    if name is None:
        raise UnknownTopicId("This server does not host this topic ID.")
    raise UnknownTopicOrPartition("This server does not host this topic-partition.")


def decide_create_partitions(
    image: MetadataImage, request: Any, *, rng: Rng
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide CreatePartitions."""
    counts = Counter(topic.name for topic in request.topics)
    records: list[r.MetadataRecord] = []
    results = []
    for asked in {topic.name: topic for topic in request.topics}.values():
        yield
        try:
            if counts[asked.name] > 1:
                raise InvalidRequest("Duplicate topic name.")
            added = yield from _add_partitions(image, asked, rng)
        except ApiError as error:
            results.append({"name": asked.name, **_failure(error)})
            continue
        records.extend(added)
        results.append({"name": asked.name, "error_code": ErrorCode.none, "error_message": None})
    return Decision([] if request.validate_only else records, {"results": results})


def _add_partitions(
    image: MetadataImage, asked: Any, rng: Rng
) -> Generator[None, None, Sequence[r.MetadataRecord]]:
    topic: Topic | None = image.topics.get(asked.name)
    if topic is None:
        raise UnknownTopicOrPartition("This server does not host this topic-partition.")
    archive.check_kept(image, topic.name)
    present = len(topic.partitions)
    if asked.count == present:
        raise InvalidPartitions(f"Topic already has {present} partition(s).")
    if asked.count < present:
        raise InvalidPartitions(
            f"The topic {asked.name} currently has {present} partition(s); "
            f"{asked.count} would not be an increase."
        )
    if (state := state_of(topic.name)) and state.repartitioning:
        raise PolicyViolation(f"{topic.name} can't get more partitions: {state.repartitioning}.")
    if asked.count - present > PARTITIONS_PER_REQUEST_MAX:
        raise error_for(
            ErrorCode.policy_violation, "Excessively large number of partitions per request."
        )

    # Replicas that an ongoing reassignment will remove do not count for the replication factor.
    factor = len(next(iter(topic.partitions.values())).target_replicas)
    if asked.assignments is None:
        placements = yield from _placed(
            image, partitions=asked.count - present, factor=factor, rng=rng
        )
    else:
        if len(asked.assignments) != asked.count - present:
            raise InvalidReplicaAssignment(
                f"Attempted to add {asked.count - present} additional partition(s), "
                f"but only {len(asked.assignments)} assignment(s) were specified."
            )
        placements = [tuple(assignment.broker_ids) for assignment in asked.assignments]
        for index, replicas in enumerate(placements):
            yield
            check_assignment(image, replicas, factor=factor)
            check_machines(image, replicas)
            _check_online(image, replicas, partition_id=present + index)
    new = enumerate(placements, present)
    return (
        yield from gathered(
            partition_record(topic.topic_id, index, _new_partition(image, topic.name, replicas))
            for index, replicas in new
        )
    )


def _failure(error: ApiError) -> dict[str, Any]:
    return {"error_code": error.code, "error_message": str(error)}
