"""Requests about topics: create, describe, change and delete them, and elect leaders."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicId, TopicPartition
from raftlog.base.state_topics import state_of
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import (
    AlreadyExists,
    ClientError,
    NotFound,
    Refused,
    errors_about,
)
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.connection.wire import check, error_of

from .configs import BROKER, Resource, config_values, describe_configs
from .partitions import grouped, no_such_topic

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

PARTITIONS_PER_PAGE: Final = 2000  # Kafka's own limit.
PREFERRED: Final = 0
UNCLEAN: Final = 1
UNCLEAN_VERSION_MIN: Final = 1  # Version 0 of ElectLeaders would elect the preferred leaders.
DEFAULTS_VERSION_MIN: Final = 4  # From this version on, CreateTopics takes -1 for a default.
AUTO_CREATE: Final = "auto.create.topics.enable"
# Apache Kafka answers before its brokers know a change. They usually do a few milliseconds later.
SHOWN_WAIT_S: Final = 2.0
SHOWN_POLL_S: Final = 0.02


def partition_count_of(brokers: Brokers, topic: str) -> int:
    """Return 0 if the topic does not exist. Raises ClientError."""
    (found,) = brokers.retry(lambda: brokers.metadata([topic])).topics
    if found.error_code != Code.UNKNOWN_TOPIC_OR_PARTITION:
        check(found.error_code, about=f"topic {topic}")
    return len(found.partitions)


def create_if_missing(
    brokers: Brokers,
    name: str,
    *,
    configs: Mapping[str, str] | None = None,
    optional_configs: Mapping[str, str] | None = None,
    **options: Any,
) -> Refused | None:
    """Like `create_topics` for one topic, but it is no error if another client was faster.

    `optional_configs` are left out if the cluster refuses them. `configs` override them.
    """
    both = {**(optional_configs or {}), **(configs or {})}
    error = create_topics(brokers, [name], configs=both, **options)[name]
    if optional_configs and error and error.code in (Code.INVALID_CONFIG, Code.POLICY_VIOLATION):
        error = create_topics(brokers, [name], configs=configs, **options)[name]
    return None if isinstance(error, AlreadyExists) else error


def create_topics(
    brokers: Brokers,
    names: Sequence[str],
    *,
    partitions: int | None = None,
    replication_factor: int | None = None,
    configs: Mapping[str, str] | None = None,
    assignment: Sequence[Sequence[int]] | None = None,
    validate_only: bool = False,
) -> dict[str, Refused | None]:
    """Create topics that all have the same settings.

    Returns the error of each, None for success. Raises ClientError.
    """
    common = creation_of(
        brokers,
        partitions=partitions,
        replication_factor=replication_factor,
        configs=configs,
        assignment=assignment,
    )
    creations = [{"name": name, **common} for name in names]
    return send_creations(brokers, creations, validate_only=validate_only)


def creation_of(
    brokers: Brokers,
    *,
    partitions: int | None,
    replication_factor: int | None,
    configs: Mapping[str, str] | None,
    assignment: Sequence[Sequence[int]] | None,
) -> dict[str, Any]:
    """Return the fields of a topic in CreateTopics, apart from its name. Raises ClientError."""
    has_defaults = brokers.retry(
        lambda: brokers.client().supports(ApiKey.CREATE_TOPICS, DEFAULTS_VERSION_MIN)
    )
    if not has_defaults and not assignment:
        partitions = partitions or _default(brokers, "num.partitions")
        replication_factor = replication_factor or _default(brokers, "default.replication.factor")
    return {
        "num_partitions": partitions or -1,
        "replication_factor": replication_factor or -1,
        "assignments": [
            {"partition_index": number, "broker_ids": nodes}
            for number, nodes in enumerate(assignment or ())
        ],
        "configs": [{"name": name, "value": value} for name, value in (configs or {}).items()],
    }


def send_creations(
    brokers: Brokers, creations: Sequence[Mapping[str, Any]], *, validate_only: bool
) -> dict[str, Refused | None]:
    """Like `create_topics`, for topics with their own fields."""
    request = {"topics": creations, "validate_only": validate_only}
    return _change(brokers, ApiKey.CREATE_TOPICS, request, is_shown=lambda count: count > 0)


def _default(brokers: Brokers, name: str) -> int:
    """Return a broker's default for new topics. Raises ClientError."""
    broker = Resource(BROKER, str(brokers.retry(brokers.node_ids)[0]))
    with errors_about(f"before Kafka 2.4, a new topic needs the broker's {name}"):
        return int(config_values(brokers, broker, [name])[name])


def default_replication_factor(brokers: Brokers, name: str) -> int:
    """Return the number of replicas that a new topic would get, or -1. Raises ClientError.

    Unlike the broker's configs, this needs only the right to create the topic.
    """
    topic = {
        "name": name,
        "num_partitions": 1,
        "replication_factor": -1,
        "assignments": [],
        "configs": [],
    }
    request = {"topics": [topic], "timeout": brokers.timeout_ms, "validate_only": True}
    (answer,) = brokers.ask_controller(ApiKey.CREATE_TOPICS, request, at_bootstrap=True).topics
    return int(answer.replication_factor)


def create_partitions(
    brokers: Brokers,
    names: Sequence[str],
    total: int,
    *,
    assignment: Sequence[Sequence[int]] | None = None,
    validate_only: bool = False,
) -> dict[str, Refused | None]:
    """Give each topic `total` partitions.

    Returns the error of each, None for success. Raises ClientError.
    """
    # Apache Kafka and earlier releases would accept these.
    refused = {
        name: Refused(
            Code.POLICY_VIOLATION, f"it can't get more partitions: {state.repartitioning}"
        )
        for name in names
        if (state := state_of(name)) and state.repartitioning
    }
    allowed = [name for name in names if name not in refused]
    assignments = None if assignment is None else [{"broker_ids": nodes} for nodes in assignment]
    request = {
        "topics": [{"name": name, "count": total, "assignments": assignments} for name in allowed],
        "validate_only": validate_only,
    }
    return refused | _change(
        brokers, ApiKey.CREATE_PARTITIONS, request, is_shown=lambda count: count >= total
    )


def delete_topics(brokers: Brokers, names: Sequence[str]) -> dict[str, Refused | None]:
    """Delete topics. Returns the error of each, None for success. Raises ClientError."""
    return _change(
        brokers,
        ApiKey.DELETE_TOPICS,
        {"topics": [{"name": name} for name in names], "topic_names": names},
        is_shown=lambda count: count == 0,
    )


def delete_topic_by_id(brokers: Brokers, topic_id: TopicId) -> None:
    """Delete a topic, but no later one of the same name. Raises ClientError."""
    request = {"topics": [{"name": None, "topic_id": topic_id}]}
    (error,) = _change(
        brokers, ApiKey.DELETE_TOPICS, request, is_shown=lambda count: count == 0
    ).values()
    if error is not None:
        raise error


def _change(
    brokers: Brokers, api_key: int, request: Mapping[str, Any], *, is_shown: Callable[[int], bool]
) -> dict[str, Refused | None]:
    """Send a change, and wait until the metadata shows it.

    `is_shown` decides that by the number of a topic's partitions.
    """
    if not request["topics"]:
        return {}
    answer = brokers.ask_controller(
        api_key, {"timeout": brokers.timeout_ms, **request}, repeatable=False, at_bootstrap=True
    )
    # Each of the three APIs has its own name for the list of results.
    results = next(
        getattr(answer, name)
        for name in ("topics", "responses", "results")
        if hasattr(answer, name)
    )
    outcomes = {
        topic.name: error_of(
            topic.error_code,
            "no such topic"
            if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
            else topic.error_message,
        )
        for topic in results
    }
    if not request.get("validate_only"):
        _wait_until_shown(
            brokers, [name for name, problem in outcomes.items() if problem is None], is_shown
        )
        TopicChanges.note()
    return outcomes


def _wait_until_shown(
    brokers: Brokers, names: Sequence[str], is_shown: Callable[[int], bool]
) -> None:
    """Wait for SHOWN_WAIT_S at most. This never raises, because the change has been made."""
    deadline_s = monotonic_s() + min(SHOWN_WAIT_S, brokers.timeout_s)
    with contextlib.suppress(ClientError):
        while names and monotonic_s() < deadline_s:
            visible = (
                topic
                for topic in brokers.metadata(names).topics
                if topic.error_code != Code.TOPIC_AUTHORIZATION_FAILED
            )
            if names := [topic.name for topic in visible if not is_shown(len(topic.partitions))]:
                time.sleep(SHOWN_POLL_S)


def elect_leaders(
    brokers: Brokers, partitions: Sequence[TopicPartition] | None, election_type: int
) -> dict[TopicPartition, ClientError | None]:
    """Elect the leaders of these partitions or, for None, of all that need an election.

    Returns the error of each, None for success. Raises ClientError.
    """
    topics = (
        None
        if partitions is None
        else [
            {"topic": topic, "partitions": numbers}
            for topic, numbers in grouped(partitions).items()
        ]
    )
    request = {
        "election_type": election_type,
        "topic_partitions": topics,
        "timeout": brokers.timeout_ms,
    }
    version_min = UNCLEAN_VERSION_MIN if election_type == UNCLEAN else 0
    answer = brokers.ask_controller(
        ApiKey.ELECT_LEADERS, request, version_min=version_min, at_bootstrap=True
    )
    check(answer.error_code)
    return {
        TopicPartition(topic.topic, item.partition_id): error_of(
            item.error_code, item.error_message
        )
        for topic in answer.replica_election_results
        for item in topic.partition_result
    }


def describe_topics(brokers: Brokers, names: Sequence[str]) -> dict[str, Fields | ClientError]:
    """Return each topic with its partitions, or its error.

    Older clusters are asked with Metadata. Raises ClientError.
    """

    def ask() -> dict[str, Fields | ClientError]:
        has_pages = ApiKey.DESCRIBE_TOPIC_PARTITIONS in brokers.client().supported_versions()
        found = (
            _all_pages(brokers, names)
            if has_pages
            else {topic.name: topic for topic in brokers.metadata(names).topics}
        )
        return {name: _problem(found[name]) or found[name] for name in names}

    return brokers.retry(ask)


def _all_pages(brokers: Brokers, names: Sequence[str]) -> dict[str, Fields]:
    """Page through DescribeTopicPartitions, and return each topic with all its partitions."""
    found: dict[str, Fields] = {}
    position: tuple[str, int] | None = None
    cursor = None
    while True:
        request = {
            "topics": [{"name": name} for name in sorted(names)],
            "response_partition_limit": PARTITIONS_PER_PAGE,
            "cursor": cursor,
        }
        answer = brokers.ask(ApiKey.DESCRIBE_TOPIC_PARTITIONS, request)
        for topic in answer.topics:
            if topic.name in found and topic.partitions:
                found[topic.name].partitions = (*found[topic.name].partitions, *topic.partitions)
            else:
                found.setdefault(topic.name, topic)
        following = answer.next_cursor
        if following is None:
            return found
        # A cursor that does not advance would make this loop endless.
        if position is not None and (following.topic_name, following.partition_index) <= position:
            return found
        position = (following.topic_name, following.partition_index)
        cursor = {"topic_name": following.topic_name, "partition_index": following.partition_index}


def _problem(topic: Fields) -> ClientError | None:
    """Return why a topic can't be described.

    Raises Refused for an error that may go away by itself.
    """
    if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
        return no_such_topic(topic.name)
    try:
        check(topic.error_code, about=f"topic {topic.name}")
    except ClientError as problem:
        if is_retriable(problem):
            raise
        return problem
    return None


def ensure_topic(brokers: Brokers, name: str) -> bool:
    """Create a topic if it does not exist, as producing to it would.

    Returns True if it was created.

    Raises ClientError at once if the cluster has auto.create.topics.enable=false.
    """

    def exists(*, may_create: bool) -> bool:
        (topic,) = brokers.metadata([name], may_create=may_create).topics
        if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
            return False
        if may_create and topic.error_code == Code.LEADER_NOT_AVAILABLE:
            return False
        check(topic.error_code, about=f"topic {name}")
        return True

    def create() -> None:
        if not exists(may_create=True):
            raise Refused(
                Code.LEADER_NOT_AVAILABLE,
                f"topic {name!r} does not exist, and the cluster has not created it in time",
            )

    if brokers.retry(lambda: exists(may_create=False)):
        return False

    broker = Resource(BROKER, str(brokers.node_ids()[0]))
    is_switched_off = False
    with contextlib.suppress(Refused):  # Not everybody may read a broker's configs.
        is_switched_off = any(
            config.value == "false" for config in describe_configs(brokers, broker, [AUTO_CREATE])
        )
    if is_switched_off:
        command = shell_command("raftlog", "topics", "create", names=[name])
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION, f"no such topic: {name!r}; create it with: {command}"
        )

    # Validate the creation first, to report a reason for a refusal instead of a time-out.
    why_not = create_topics(brokers, [name], validate_only=True)[name]
    if (
        why_not is not None
        and why_not.code != Code.TOPIC_ALREADY_EXISTS
        and not is_retriable(why_not)
    ):
        raise ClientError(f"topic {name!r} does not exist and can't be created: {why_not}")
    brokers.retry(create)
    return True
