"""Requests about the configs of topics, brokers, groups and client metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.state_topics import config_problem
from raftlog.base.text.numbers import config_value
from raftlog.base.text.times import NUMBER_LENGTH_MAX
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    Refused,
    as_invalid_argument,
)
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.connection.wire import check, error_of

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields


TOPIC: Final = "topic"
BROKER: Final = "broker"
CLIENT_METRICS: Final = "client-metrics"
GROUP: Final = "group"
RESOURCE_TYPES: Final[Mapping[str, int]] = {
    TOPIC: 2,
    BROKER: 4,
    "broker-logger": 8,
    CLIENT_METRICS: 16,
    GROUP: 32,
}
TYPE_NAMES: Final[Mapping[int, str]] = {code: name for name, code in RESOURCE_TYPES.items()}
ALL_TYPES_VERSION: Final = 1  # Version 0 of ListConfigResources lists only client metrics.
# Requests about these kinds must go to the broker itself.
OF_ONE_BROKER: Final = frozenset({BROKER, "broker-logger"})
# The user's name for the configs of all brokers; in the protocol it is "".
RESOURCES_PER_REQUEST_MAX: Final = 1000
ALL_BROKERS: Final = "default"
TIERED: Final = "remote.storage.enable"  # The setting of a topic that turns on tiered storage.

# Sources and types of values, by the numbers of the protocol.
DEFAULT_SOURCE: Final = "default"
TOPIC_SOURCE: Final = "topic"
SOURCES: Final[Mapping[int, str]] = {
    1: TOPIC_SOURCE,
    2: "broker",
    3: "all brokers",
    4: "file",
    5: DEFAULT_SOURCE,
    6: "broker logger",
    7: "client metrics",
    8: GROUP,
}
VALUE_TYPES: Final[Mapping[int, str]] = {
    1: "boolean",
    2: "string",
    3: "int",
    4: "short",
    5: "long",
    6: "double",
    7: "list",
    8: "class",
    9: "password",
}

SET: Final = 0
DELETE: Final = 1
APPEND: Final = 2
SUBTRACT: Final = 3


class Resource(NamedTuple):
    """Something that has configs.

    `name` is a topic, a group, a subscription, a broker's id, or "" for all brokers.
    """

    kind: str
    name: str

    def __str__(self) -> str:
        return "all brokers" if self == (BROKER, "") else f"{self.kind} {self.name}"

    @property
    def node_id(self) -> int | None:
        """The broker that must be asked, None if any broker can answer."""
        return int(self.name) if self.kind in OF_ONE_BROKER and self.name else None

    @property
    def fields(self) -> dict[str, str]:
        """The resource in JSON output."""
        return {"type": self.kind, "name": ALL_BROKERS if self == (BROKER, "") else self.name}


class Change(NamedTuple):
    """A change of one config. `operation` is SET, DELETE, APPEND or SUBTRACT."""

    name: str
    operation: int
    value: str | None


def parse_kind(text: str) -> str:
    """Parse the type of a resource, which may be in the plural. Raises InvalidArgument."""
    singular = text if text in RESOURCE_TYPES else text.removesuffix("s")
    if singular not in RESOURCE_TYPES:
        raise InvalidArgument(f"type {text!r} is none of {', '.join(RESOURCE_TYPES)}")
    return singular


def parse_resource(kind: str, name: str) -> Resource:
    """Parse the type and name of a resource. Raises InvalidArgument."""
    singular = parse_kind(kind)
    if singular == BROKER and name == ALL_BROKERS:
        return Resource(BROKER, "")
    if singular in OF_ONE_BROKER and not (name.isdecimal() and len(name) <= NUMBER_LENGTH_MAX):
        raise InvalidArgument(
            f"{name!r} is not the id of a broker"
            + (f" or {ALL_BROKERS!r}" if singular == BROKER else "")
        )
    if not name:
        raise InvalidArgument(f"the {singular}'s name is empty")
    return Resource(singular, name)


def parse_change(text: str) -> Change:
    """Parse `name=value`, or `name+=item` and `name-=item` for lists. Raises InvalidArgument."""
    name, separator, value = text.partition("=")
    operation = {"+": APPEND, "-": SUBTRACT}.get(name[-1:], SET)
    name = (name if operation == SET else name[:-1]).strip()
    if not (separator and name):
        raise InvalidArgument(f"{text!r} is not name=value, name+=item or name-=item")
    return Change(
        name, operation, value_of(name, value.strip()) if operation == SET else value.strip()
    )


def parse_changes(settings: Sequence[str], unset: Sequence[str] = ()) -> list[Change]:
    """Parse all changes of a command. Raises InvalidArgument, see `checked`."""
    return checked([*map(parse_change, settings), *(Change(name, DELETE, None) for name in unset)])


def checked(changes: list[Change]) -> list[Change]:
    """Return the changes.

    Raises InvalidArgument if there are none, or if a config is given twice.
    """
    if not changes:
        raise InvalidArgument("no changes are given")
    names = [change.name for change in changes]
    twice = next((name for name in names if names.count(name) > 1), None)
    if twice is not None:
        raise InvalidArgument(f"{twice} is given twice")
    return changes


def describe_configs(
    brokers: Brokers,
    resource: Resource,
    names: Sequence[str] | None = None,
    *,
    with_docs: bool = False,
) -> list[Fields]:
    """Return the configs of a resource, or only those in `names`, sorted by name.

    Raises ClientError.
    """
    found = describe_several(brokers, [resource], names, with_docs=with_docs)[resource]
    if isinstance(found, ClientError):
        raise found
    return found


def config_values(
    brokers: Brokers, resource: Resource, names: Sequence[str] | None = None
) -> dict[str, str]:
    """Return only the values of `describe_configs`, by name. Raises ClientError."""
    return {each.name: each.value or "" for each in describe_configs(brokers, resource, names)}


def visible_configs(
    brokers: Brokers,
    kind: str,
    resources: Iterable[str],
    names: Sequence[str],
    *,
    with_defaults: bool = True,
) -> dict[str, dict[str, str]]:
    """Return the values of topics or groups. One with an error has none. Raises ClientError."""
    wanted = [Resource(kind, name) for name in resources]
    values = {}
    for first in range(0, len(wanted), RESOURCES_PER_REQUEST_MAX):
        some = wanted[first : first + RESOURCES_PER_REQUEST_MAX]
        for resource, found in describe_several(brokers, some, names, with_synonyms=False).items():
            configs = () if isinstance(found, ClientError) else found
            values[resource.name] = {
                each.name: each.value
                for each in configs
                if each.value and (with_defaults or SOURCES.get(each.config_source) == kind)
            }
    return values


def describe_several(
    brokers: Brokers,
    resources: Sequence[Resource],
    names: Sequence[str] | None = None,
    *,
    with_docs: bool = False,
    with_synonyms: bool = True,
    node_id: int | None = None,
) -> dict[Resource, list[Fields] | ClientError]:
    """Return the configs of each resource, sorted by name, or its error.

    One broker must be able to answer for all. `node_id` chooses it. Raises ClientError.
    """
    asked = resources[0].node_id if node_id is None else node_id
    request = {
        "resources": [
            {
                "resource_type": RESOURCE_TYPES[resource.kind],
                "resource_name": resource.name,
                "configuration_keys": names,
            }
            for resource in resources
        ],
        "include_synonyms": with_synonyms,
        "include_documentation": with_docs,
    }

    def ask() -> dict[Resource, list[Fields] | ClientError]:
        found: dict[Resource, list[Fields] | ClientError] = {}
        answer = brokers.ask(ApiKey.DESCRIBE_CONFIGS, request, node_id=asked)
        for result in answer.results:
            resource = Resource(TYPE_NAMES[result.resource_type], result.resource_name)
            is_missing = result.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
            message = "no such topic" if is_missing else result.error_message
            try:
                check(result.error_code, message, about=resource)
                found[resource] = sorted(result.configs, key=lambda config: config.name)
            except ClientError as problem:
                if is_retriable(problem):
                    raise
                found[resource] = problem
        return found

    return brokers.retry(ask)


def unknown_names(brokers: Brokers, resource: Resource, names: Sequence[str]) -> list[str]:
    """Return the names that no config of the resource can have, as far as that is known.

    A cluster unsets any name without an error.

    Brokers are not checked: they take the configs of plug-ins, and describe those only while they
    are set.
    """
    if not names or resource.kind in OF_ONE_BROKER:
        return []
    # NAMES includes the topic configs of Kafka that raftlog does not describe.
    from raftlog.base.config.ignored import NAMES

    try:
        configs = describe_several(brokers, [resource], names, with_synonyms=False)[resource]
    except Refused:
        return []
    if isinstance(configs, ClientError):
        return []
    return sorted(set(names) - {config.name for config in configs} - NAMES.keys())


def alter_configs(
    brokers: Brokers, changes: Mapping[Resource, Sequence[Change]], *, validate_only: bool = False
) -> dict[Resource, ClientError | None]:
    """Change configs. Returns the error of each resource, None for success."""
    # Apache Kafka and earlier releases would accept these.
    outcomes: dict[Resource, ClientError | None] = {
        resource: Refused(Code.INVALID_CONFIG, problem)
        for resource, wanted in changes.items()
        if resource.kind == TOPIC and (problem := _loss_of_state(resource.name, wanted))
    }
    allowed = [resource for resource in changes if resource not in outcomes]
    for node_id in dict.fromkeys(resource.node_id for resource in allowed):
        chosen = [resource for resource in allowed if resource.node_id == node_id]
        try:
            outcomes |= _alter_at(
                brokers,
                node_id,
                {resource: changes[resource] for resource in chosen},
                validate_only=validate_only,
            )
        except ClientError as error:
            outcomes |= dict.fromkeys(chosen, error)
    TopicChanges.note()
    return outcomes


def _loss_of_state(topic: str, changes: Sequence[Change]) -> str | None:
    """Return why a topic that holds state can't get these changes, or None."""
    values = {
        change.name: None if change.operation == DELETE else change.value
        for change in changes
        if change.operation != SUBTRACT
    }
    return config_problem(topic, values)


def _alter_at(
    brokers: Brokers,
    node_id: int | None,
    changes: Mapping[Resource, Sequence[Change]],
    *,
    validate_only: bool,
) -> dict[Resource, ClientError | None]:
    resources = [
        {
            "resource_type": RESOURCE_TYPES[resource.kind],
            "resource_name": resource.name,
            "configs": [
                {"name": change.name, "config_operation": change.operation, "value": change.value}
                for change in wanted
            ],
        }
        for resource, wanted in changes.items()
    ]
    fields = {"resources": resources, "validate_only": validate_only}
    if node_id is None:
        answer = brokers.ask_controller(ApiKey.INCREMENTAL_ALTER_CONFIGS, fields, at_bootstrap=True)
    else:
        answer = brokers.retry(
            lambda: brokers.ask(ApiKey.INCREMENTAL_ALTER_CONFIGS, fields, node_id=node_id)
        )
    return {
        Resource(TYPE_NAMES[item.resource_type], item.resource_name): error_of(
            item.error_code, item.error_message
        )
        for item in answer.responses
    }


def list_resources(brokers: Brokers, kind: str | None) -> list[Resource]:
    """Return all topics and brokers, and the other resources that have configs.

    Raises ClientError.
    """
    supported = brokers.retry(lambda: brokers.client().supported_versions())
    _, version_max = supported.get(ApiKey.LIST_CONFIG_RESOURCES, (0, 0))
    if version_max < ALL_TYPES_VERSION and kind in (None, TOPIC, BROKER):
        return [
            resource for resource in _listed_by_metadata(brokers) if kind in (None, resource.kind)
        ]
    wanted = [] if kind is None else [RESOURCE_TYPES[kind]]
    version_min = 0 if kind == CLIENT_METRICS else ALL_TYPES_VERSION
    answer = brokers.retry(
        lambda: brokers.ask(
            ApiKey.LIST_CONFIG_RESOURCES, {"resource_types": wanted}, version_min=version_min
        )
    )
    check(answer.error_code)
    return sorted(
        Resource(TYPE_NAMES.get(item.resource_type, str(item.resource_type)), item.resource_name)
        for item in answer.config_resources
    )


def _listed_by_metadata(brokers: Brokers) -> list[Resource]:
    """Return brokers and topics, for clusters that can't list other resources."""
    metadata = brokers.retry(brokers.metadata)
    nodes = sorted(broker.node_id for broker in metadata.brokers)
    return [
        *(Resource(BROKER, str(node)) for node in nodes),
        *(Resource(TOPIC, name) for name in sorted(topic.name for topic in metadata.topics)),
    ]


def value_of(name: str, text: str) -> str:
    """Return the value of a config as Kafka expects it, see `config_value`.

    Raises InvalidArgument.
    """
    with as_invalid_argument(f"{name}:"):
        return config_value(name, text)


def hidden_config(brokers: Brokers, node_id: int, name: str) -> str | None:
    """Return a config that a broker shows only if it is asked for by name, or None."""
    configs = describe_configs(brokers, Resource(BROKER, str(node_id)), [name])
    return next((config.value or "" for config in configs if config.name == name), None)


def broker_report[Report](
    brokers: Brokers, node_id: int, name: str, parse: Callable[[str], Report], *, about: str
) -> Report | None:
    """Return the report in a hidden config, or None if the broker has none. Raises ClientError."""
    text = hidden_config(brokers, node_id, name)
    try:
        return None if text is None else parse(text)
    except ValueError as error:
        raise ClientError(
            f"the report of broker {node_id} on {about} can't be read: {error}"
        ) from None


def broker_reports[Report](
    brokers: Brokers, name: str, parse: Callable[[str], Report], *, about: str
) -> dict[int, Report | None]:
    """Return the `broker_report` of each live broker. Raises ClientError."""
    return in_parallel(
        lambda node: broker_report(brokers, node, name, parse, about=about), brokers.node_ids()
    )
