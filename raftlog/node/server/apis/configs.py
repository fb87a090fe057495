"""Configs of topics, brokers, loggers, client metrics and groups.

A change is checked on the broker that gets the request, then decided by the active controller. A
change to the configs of one broker must be sent to that broker, because only it knows which of them
it can change at run time. Log levels belong to one process, and are lost when it ends.

raftlog's own tools also use these APIs for reports and commands. A report, such as a broker's
health, is a read-only config that is returned only if the request names it.

Source: KIP-133, KIP-226, KIP-339, KIP-412, KIP-569, KIP-714, KIP-848, KIP-1142.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftlog.base.config.client_metrics import KEYS as CLIENT_METRICS_KEYS
from raftlog.base.config.group import KEYS as GROUP_KEYS
from raftlog.base.config.group import dead_letter_defaults
from raftlog.base.config.loading import cordon_problem
from raftlog.base.config.node import KEYS, key_of
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.topic import TopicKey
from raftlog.base.config.types import ConfigKey, SettingKey, UpdateMode, text_of
from raftlog.base.environment import joined
from raftlog.base.errors import (
    ApiError,
    ConfigError,
    ErrorCode,
    InvalidConfig,
    InvalidRequest,
    UnknownTopicOrPartition,
    UnsupportedVersion,
)
from raftlog.base.extras import install_command
from raftlog.base.ids import MACHINE_CONFIG_PREFIX, TopicName, TopicPartition
from raftlog.base.protocol import (
    archive_questions,
    archive_report,
    aside_report,
    health_report,
    log_report,
    scrub_report,
    work_report,
)
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.base.protocol.archive_report import ArchiveReport
from raftlog.base.protocol.aside_report import AsideReport
from raftlog.base.protocol.clocks import CONFIG_NAME as CLOCK_CONFIG_NAME
from raftlog.base.protocol.clocks import ClockReport
from raftlog.base.protocol.messages import Fields, decode_response_in_steps, encode_request_body
from raftlog.base.protocol.scrub_report import ScrubReport
from raftlog.base.slices import paced, run_paced
from raftlog.base.text.passwords import without_passwords
from raftlog.node.broker.cluster.dynamic_settings import DynamicSettings
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.controller import archive as archive_rules
from raftlog.node.core.controller import configs
from raftlog.node.core.controller.auto_replication import auto_factors
from raftlog.node.core.controller.config_changes import (
    changes_of,
    check_broker_changes,
    node_id_of,
    problems_of,
)
from raftlog.node.core.controller.configs import CONFIG_KEYS
from raftlog.node.core.controller.minimum_isr import is_automatic
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.metadata.configs import BrokerConfigs, ConfigSource, SourcedValue
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import (
    BROKER_LOGGER,
    RESOURCE_BROKER,
    RESOURCE_CLIENT_METRICS,
    RESOURCE_GROUP,
    RESOURCE_TOPIC,
)
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.network.security.certificates import check_listeners
from raftlog.node.server import log_levels, otlp
from raftlog.node.server.answers import awaited, response_of, with_decoded
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.dispatch.api import Api, HasImage, Listeners, Shown, answers
from raftlog.node.server.dispatch.forwarding import Forwarding

LISTED: Final = (RESOURCE_TOPIC, RESOURCE_BROKER, RESOURCE_CLIENT_METRICS, RESOURCE_GROUP)

_OF_LISTENERS: Final = re.compile(r"(^|\.)(ssl|sasl)\.")
_LOG_REPORT: Final = re.compile(re.escape(log_report.CONFIG_PREFIX) + "(0|[1-9][0-9]{0,9})")

type Outcome = tuple[ErrorCode, str | None]
DONE: Final[Outcome] = (ErrorCode.none, None)


class ConfigHandlers:
    """Describes configs. As in Kafka, a node refuses to describe the configs of another one."""

    def __init__(
        self,
        dynamic: DynamicSettings,
        *,
        metadata: HasImage,
        clocks: Callable[[], ClockReport] = ClockReport,
        set_aside: Callable[[], AsideReport] = AsideReport,
        health: Callable[[], health_report.HealthReport] = health_report.HealthReport,
        scrub: Callable[[], ScrubReport] | None = None,
        archive: Callable[[], Awaitable[ArchiveReport]] | None = None,
        ask_archive: Callable[[str], Awaitable[ArchiveAnswer]] | None = None,
        restore_point_step: Callable[[RequestContext, str], Awaitable[list[str]]] | None = None,
        work: Callable[[RequestContext, str], work_report.GroupWork] | None = None,
        log: Callable[[TopicPartition], log_report.LogReport | None] = lambda _: None,
    ) -> None:
        self._work = work
        self._log = log
        self._archive = archive
        self._ask_archive = ask_archive
        self._restore_point_step = restore_point_step
        self._clocks = clocks
        self._dynamic = dynamic
        self._set_aside = set_aside
        self._health = health
        self._scrub = scrub
        self._metadata = metadata

    @answers(Api(ApiKey.LIST_CONFIG_RESOURCES, (0, 1), needs=Operation.DESCRIBE_CONFIGS))
    def list_config_resources(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ListConfigResources.

        It lists all topics and brokers, and the groups and client metrics that have configs. v0
        lists only client metrics. A request without types asks for all types.

        Raises UnsupportedVersion for an unknown type.
        """
        image = self._metadata.image
        asked = (
            (RESOURCE_CLIENT_METRICS,)
            if context.api_version == 0
            else tuple(dict.fromkeys(request.resource_types)) or LISTED
        )
        unknown = set(asked) - set(LISTED)
        if unknown:
            raise UnsupportedVersion(f"Unsupported resource type: {min(unknown)}")
        names: dict[int, list[str]] = {
            kind: sorted(name for of_kind, name in image.configs if of_kind == kind)
            for kind in LISTED
        }
        names[RESOURCE_TOPIC] = sorted(image.topics)
        names[RESOURCE_BROKER] = [str(node_id) for node_id in sorted(image.brokers)]
        return {
            "config_resources": [
                {"resource_name": name, "resource_type": kind}
                for kind in asked
                for name in names[kind]
            ]
        }

    @answers(Api(ApiKey.DESCRIBE_CONFIGS, (1, 4), needs=guards.describe_configs, on=Listeners.BOTH))
    async def describe_configs(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeConfigs. All resources are described by the same metadata image."""
        description = _Description(self._dynamic, self._metadata.image, request)
        results = []
        # A request may name the broker many times, but the archive is asked only once per report.
        archive_texts = dict[str, str]()
        async for resource in paced(request.resources):
            result: dict[str, Any] = {
                "resource_type": resource.resource_type,
                "resource_name": resource.resource_name,
                "error_message": "",
            }
            try:
                wanted = set(resource.configuration_keys or ())
                step = _restore_point_step_in(resource)
                if self._restore_point_step is not None and step:
                    result["configs"] = [
                        _report(archive_report.RESTORE_POINT_CONFIG_PREFIX, value)
                        for value in await self._restore_point_step(context, step)
                    ]
                    results.append(result)
                    continue
                entries = description.entries(resource.resource_type, resource.resource_name)
                result["configs"] = (
                    [entry for entry in entries if entry["name"] in wanted] if wanted else entries
                )
                if resource.resource_type == RESOURCE_BROKER and resource.resource_name:
                    await self._add_reports(result["configs"], wanted, archive_texts)
                    result["configs"] += await self._answers(wanted, archive_texts)
                if wanted and resource.resource_type == RESOURCE_BROKER:
                    result["configs"] += description.machines(wanted)
                if resource.resource_type == RESOURCE_GROUP and work_report.CONFIG_NAME in wanted:
                    result["configs"] += await self._work_reports(context, resource.resource_name)
                if wanted and resource.resource_type == RESOURCE_TOPIC:
                    result["configs"] += await self._log_reports(resource.resource_name, wanted)
            except ApiError as error:
                result |= {"error_code": error.code, "error_message": str(error)}
            results.append(result)
        return {"results": results}

    async def _work_reports(self, context: RequestContext, group: str) -> list[dict[str, Any]]:
        if self._work is None:
            return []
        return [_report(work_report.CONFIG_NAME, self._work(context, group).format())]

    async def _log_reports(self, topic: TopicName, wanted: set[str]) -> list[dict[str, Any]]:
        return [
            _report(name, report.format())
            async for name in paced(wanted)
            if (found := _LOG_REPORT.fullmatch(name))
            if (report := self._log(TopicPartition(topic, int(found[1]))))
        ]

    async def _add_reports(
        self, entries: list[dict[str, Any]], wanted: set[str], archive_texts: dict[str, str]
    ) -> None:
        """Append this broker's reports that are named in `wanted` to `entries`."""
        if CLOCK_CONFIG_NAME in wanted:
            entries.append(_report(CLOCK_CONFIG_NAME, self._clocks().format()))
        if aside_report.CONFIG_NAME in wanted:
            entries.append(_report(aside_report.CONFIG_NAME, self._set_aside().format()))
        if health_report.CONFIG_NAME in wanted:
            entries.append(_report(health_report.CONFIG_NAME, self._health().format()))
        if scrub_report.CONFIG_NAME in wanted and self._scrub is not None:
            entries.append(_report(scrub_report.CONFIG_NAME, self._scrub().format()))
        name = archive_report.CONFIG_NAME
        if name in wanted and self._archive is not None:
            if not archive_texts.get(name):
                archive_texts[name] = (await self._archive()).format()
            entries.append(_report(name, archive_texts[name]))

    async def _answers(self, wanted: set[str], answered: dict[str, str]) -> list[dict[str, Any]]:
        """Answer the questions about the archive among `wanted`, each once in a request."""
        if self._ask_archive is None:
            return []
        questions = sorted(wanted & archive_questions.QUESTIONS)
        for question in questions:
            if question not in answered:
                answered[question] = (await self._ask_archive(question)).format()
        return [_report(question, answered[question]) for question in questions]


def _restore_point_step_in(resource: Fields) -> str | None:
    """Return the step that another broker asks for while it records a restore point, or None."""
    names: list[str] = list(resource.configuration_keys or ())
    is_step = (
        resource.resource_type == RESOURCE_BROKER
        and len(names) == 1
        and names[0].startswith(archive_report.RESTORE_POINT_CONFIG_PREFIX)
    )
    return names[0] if is_step else None


def _report(name: str, text: str) -> dict[str, Any]:
    return {
        "name": name,
        "value": text,
        "read_only": True,
        "config_source": ConfigSource.DEFAULT,
        "is_sensitive": False,
    }


class _Description:
    """The entries of one response, with synonyms and documentation if the request asks for them."""

    def __init__(self, dynamic: DynamicSettings, image: MetadataImage, request: Fields) -> None:
        self._node_id = dynamic.static.node_id
        self._image = image
        self._configs = dynamic.configs(image)
        self._in_force = self._configs.in_force()
        self._with_synonyms = request.include_synonyms
        self._with_documentation = request.include_documentation
        # The entries of a topic without overrides. They are built once, and shared by all topics.
        self._topic_defaults: list[tuple[TopicKey, dict[str, Any]]] | None = None

    def entries(self, kind: int, name: str) -> Sequence[dict[str, Any]]:
        """Return all configs of the resource.

        Raises InvalidRequest, InvalidTopic, UnknownTopicOrPartition.
        """
        if kind == RESOURCE_TOPIC:
            check_topic_name(name)
            if name not in self._image.topics:
                raise UnknownTopicOrPartition("This server does not host this topic-partition.")
            return self._of_topic(name)
        if kind == RESOURCE_BROKER:
            if name == "":
                return self._of_all_brokers()
            if node_id_of(name) != self._node_id:
                raise InvalidRequest(
                    f"Unexpected broker id, expected {self._node_id} or empty string, "
                    f"but received {name}"
                )
            return self._of_this_broker()
        if kind == BROKER_LOGGER:
            log_levels.check_node(name, self._node_id)
            return [_of_logger(*each) for each in log_levels.described().items()]
        if kind == RESOURCE_CLIENT_METRICS:
            if not name:
                raise InvalidRequest("Client metrics subscription name must not be empty")
            return self._of_subscription(self._image.configs.get((kind, name), EMPTY))
        if kind == RESOURCE_GROUP:
            if not name:
                raise InvalidRequest("Group name must not be empty")
            return self._of_group(name, self._image.configs.get((kind, name), EMPTY))
        raise InvalidRequest(f"Unsupported resource type: {kind}")

    def machines(self, wanted: set[str]) -> list[dict[str, Any]]:
        """Return the machines of other brokers that a request asks for.

        They come from the metadata, because a broker that is down can't report its machine.
        """
        ids = {
            name: name.removeprefix(MACHINE_CONFIG_PREFIX)
            for name in sorted(wanted)
            if name.startswith(MACHINE_CONFIG_PREFIX)
        }
        brokers = (
            {str(node_id): broker for node_id, broker in self._image.brokers.items()} if ids else {}
        )
        return [
            _report(name, machine)
            for name, node in ids.items()
            if node in brokers and isinstance(machine := brokers[node].machine, str)
        ]

    def _of_topic(self, topic: TopicName) -> list[dict[str, Any]]:
        if self._topic_defaults is None:
            keys = sorted(TOPIC_KEYS.values(), key=_position_in_kafka)
            self._topic_defaults = [(key, self._of_topic_key(key, EMPTY)) for key in keys]
        overrides = self._image.topic_configs(topic)
        return [
            self._of_topic_key(key, overrides) if key.name in overrides else entry
            for key, entry in self._topic_defaults
        ]

    def _of_topic_key(self, key: TopicKey, overrides: Mapping[str, str]) -> dict[str, Any]:
        values = self._configs.topic(key, overrides)
        if key.name == archive_rules.ENABLE and key.name in overrides:
            values = archive_rules.described(self._image, overrides[key.name], values)
            return self._entry(key, values[0].value if values else "false", values)
        if key.name == MIN_ISR_CONFIG and is_automatic(overrides):
            # Tools that remove or copy the overrides of a topic must leave this one alone.
            default = SourcedValue(key.name, overrides[key.name], ConfigSource.DEFAULT)
            return self._entry(key, default.value, [default])
        is_override = bool(values) and values[0].source is ConfigSource.TOPIC
        return self._entry(
            key, values[0].value if is_override else text_of(key.default_by(self._in_force)), values
        )

    def _of_this_broker(self) -> list[dict[str, Any]]:
        """Return all settings, and the ignored Kafka settings that the user has set."""
        given = {**self._configs.static.without_field, **self._configs.common, **self._configs.own}
        keys = map(key_of, (*KEYS, *sorted(given.keys() - KEYS.keys())))
        automatic = {
            name: [SourcedValue(name, str(factor), ConfigSource.DEFAULT)]
            for name, factor in auto_factors(self._configs.static, self._image).items()
            if not self._configs.is_chosen(name)
        }
        return [
            self._of_setting(key, automatic.get(key.name) or self._configs.setting(key))
            for key in keys
            if key is not None
        ]

    def _of_all_brokers(self) -> list[dict[str, Any]]:
        """Return only the configs that were set as defaults for all brokers."""
        return [
            self._of_setting(key, [SourcedValue(name, value, ConfigSource.DYNAMIC_DEFAULT_BROKER)])
            for name, value in self._configs.common.items()
            if (key := key_of(name)) is not None
        ]

    def _of_setting(self, key: SettingKey, values: Sequence[SourcedValue]) -> dict[str, Any]:
        return self._entry(
            key,
            values[0].value if values else None,
            values,
            read_only=key.mode is UpdateMode.READ_ONLY,
        )

    def _of_subscription(self, values: Mapping[str, str]) -> list[dict[str, Any]]:
        """Return the configs of a client metrics subscription.

        A subscription that does not exist has the defaults, as in Kafka.
        """
        return [
            self._entry(
                key,
                values.get(name, text_of(key.default)),
                [SourcedValue(name, values[name], ConfigSource.CLIENT_METRICS)]
                if name in values
                else [],
            )
            for name, key in CLIENT_METRICS_KEYS.items()
        ]

    def _of_group(self, group: str, overrides: Mapping[str, str]) -> list[dict[str, Any]]:
        """Return the configs of a group, which need not exist.

        A config that is not set has the value of this broker's setting.
        """
        entries = []
        defaults = dead_letter_defaults(self._in_force, group, overrides)
        for name, key in GROUP_KEYS.items():
            values = [] if key.setting is None else self._configs.values([key.setting])
            if name in defaults:
                values.append(SourcedValue(name, defaults[name], ConfigSource.DEFAULT))
            if name in overrides:
                values.insert(0, SourcedValue(name, overrides[name], ConfigSource.GROUP))
            entries.append(
                self._entry(key, values[0].value if values else text_of(key.default), values)
            )
        return entries

    def _entry(
        self,
        key: ConfigKey,
        value: str | None,
        values: Sequence[SourcedValue],
        *,
        read_only: bool = False,
    ) -> dict[str, Any]:
        """Return the response entry for one config.

        `values` has the config's value from each source, the effective one first. The values of a
        secret are hidden.
        """
        hidden = key.is_sensitive

        def shown(text: str | None) -> str | None:
            if text and key.name.endswith(".endpoint.url"):
                return without_passwords(text, text)
            return None if hidden else text

        synonyms = [
            {"name": each.name, "value": shown(each.value), "source": each.source}
            for each in values
        ]
        return {
            "name": key.name,
            "value": shown(value),
            "read_only": read_only,
            "config_source": values[0].source if values else ConfigSource.DEFAULT,
            "is_sensitive": hidden,
            "synonyms": synonyms if self._with_synonyms else (),
            "config_type": key.type,
            "documentation": key.doc if self._with_documentation else None,
        }


def _position_in_kafka(key: TopicKey) -> int:
    """Return the position at which Kafka lists a topic config.

    That is its bucket in a Java HashMap with 64 buckets. The tests of clients rely on this order.
    """
    code = functools.reduce(
        lambda code, byte: (31 * code + byte) & 0xFFFFFFFF, key.name.encode(), 0
    )
    return (code ^ code >> 16) & 63


def _of_logger(name: str, level: str) -> dict[str, Any]:
    return {
        "name": name,
        "value": level,
        "read_only": False,
        "config_source": ConfigSource.DYNAMIC_BROKER_LOGGER,
        "is_sensitive": False,
    }


def _altered(before: MetadataImage, request: Fields, answer: Fields, *, incremental: bool) -> Shown:
    """Return a predicate for an image in which each accepted resource has changed.

    A resource also passes if it had the requested values already.
    """
    accepted = {
        (each.resource_type, each.resource_name)
        for each in answer.responses
        if each.error_code == ErrorCode.none
    }
    wanted: dict[tuple[int, str], dict[str, str | None]] = {}
    for resource in request.resources:
        key = (resource.resource_type, resource.resource_name)
        if key in accepted:
            present = before.configs.get(key, {})
            wanted[key] = changes_of(
                resource, present, CONFIG_KEYS[resource.resource_type], incremental=incremental
            )
            if resource.resource_type == RESOURCE_TOPIC:
                wanted[key] = archive_rules.staying_tiered(
                    before, present, wanted[key], incremental=incremental
                )

    def shown(image: MetadataImage) -> bool:
        for key, changes in wanted.items():
            now = image.configs.get(key)
            if now is before.configs.get(key) and any(
                (now or {}).get(name) != value for name, value in changes.items()
            ):
                return False
        return True

    return shown


ALTER_CONFIGS: Final = Api(
    ApiKey.ALTER_CONFIGS,
    (0, 2),
    needs=guards.alter_configs,
    decided_by=configs.decide_alter_configs,
    states="resources",
    visible=partial(_altered, incremental=False),
)
INCREMENTAL_ALTER_CONFIGS: Final = Api(
    ApiKey.INCREMENTAL_ALTER_CONFIGS,
    (0, 1),
    needs=guards.alter_configs,
    decided_by=configs.decide_incremental_alter_configs,
    states="resources",
    visible=partial(_altered, incremental=True),
)


class AlterConfigHandlers:
    """Checks changes, changes the log levels of this process, and forwards the rest."""

    def __init__(
        self,
        dynamic: DynamicSettings,
        *,
        forwarding: Forwarding,
        metadata: MetadataFollower,
        access: Access | None,
        order_archive: Callable[[str], None] | None = None,
    ) -> None:
        self._order_archive = order_archive
        self._dynamic = dynamic
        self._node_id = dynamic.static.node_id
        self._forwarding = forwarding
        self._access = access
        self._metadata = metadata

    @answers(ALTER_CONFIGS, INCREMENTAL_ALTER_CONFIGS)
    def alter(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Answer AlterConfigs and IncrementalAlterConfigs. Raises MalformedFrame."""
        # A copy, because the receive buffer is reused as soon as this returns.
        return with_decoded(context, body, partial(self._alter, body=bytes(body)))

    async def _alter(self, context: RequestContext, request: Fields, *, body: bytes) -> Response:
        incremental = context.api_key == ApiKey.INCREMENTAL_ALTER_CONFIGS
        tried = self._try_all(context, request, incremental=incremental)
        outcomes = [each async for each in paced(tried, may_pause=context.holds_connection)]
        # The check of listener settings loads certificates, so only an authorized client may cause
        # it. The controller refuses the others.
        may_alter = self._access is None or self._access.allows(
            context, Operation.ALTER_CONFIGS, ResourceType.CLUSTER, is_logged=False
        )
        if may_alter and any(
            _concerns_listeners(resource)
            for resource, outcome in zip(request.resources, outcomes, strict=True)
            if outcome is None
        ):
            return await self._forward_checked(context, request, outcomes, incremental=incremental)
        if not any(outcomes):  # This broker has answered for no resource.
            return await self._forwarding.forward_decoded(context, request, body=body)
        return await self._forward_rest(context, request, outcomes)

    async def _forward_checked(
        self,
        context: RequestContext,
        request: Fields,
        outcomes: list[Outcome | None],
        *,
        incremental: bool,
    ) -> Response:
        """Refuse certificates and mechanisms that this broker can't use, and forward the rest."""
        for index, resource in enumerate(request.resources):
            if outcomes[index] is None and _concerns_listeners(resource):
                present = self._dynamic.configs(self._metadata.image)
                changes = changes_of(resource, present.own, KEYS, incremental=incremental)
                own = {
                    name: text
                    for name, text in {**present.own, **changes}.items()
                    if text is not None
                }
                after = BrokerConfigs(present.static, own, present.common).in_force()
                try:
                    await asyncio.get_running_loop().run_in_executor(
                        None, check_listeners, present.in_force(), after
                    )
                except ConfigError as error:
                    outcomes[index] = ErrorCode.invalid_request, str(error)
        return await self._forward_rest(context, request, outcomes)

    async def _forward_rest(
        self, context: RequestContext, request: Fields, outcomes: Sequence[Outcome | None]
    ) -> Response:
        """Forward the resources that have no outcome yet, and answer for all in request order."""
        rest = [
            resource
            for resource, outcome in zip(request.resources, outcomes, strict=True)
            if outcome is None
        ]
        answers: dict[tuple[int, str], Outcome] = {}
        if rest:
            fields = {"resources": rest, "validate_only": request.validate_only}
            body = memoryview(encode_request_body(context.api_key, context.api_version, fields))
            response: Response = await awaited(self._forwarding.forward(context, body))
            frame = joined(response or ())
            answer = await run_paced(
                decode_response_in_steps(context.api_key, context.api_version, frame)
            )
            answers = {
                (each.resource_type, each.resource_name): (each.error_code, each.error_message)
                for each in answer.responses
            }
        responses = []
        for resource, outcome in zip(request.resources, outcomes, strict=True):
            kind = resource.resource_type
            name = resource.resource_name
            code, message = outcome or answers[kind, name]
            responses.append(
                {
                    "error_code": code,
                    "error_message": message,
                    "resource_type": kind,
                    "resource_name": name,
                }
            )
        return await awaited(response_of(context, {"responses": responses}))

    def _try_all(
        self, context: RequestContext, request: Fields, *, incremental: bool
    ) -> Iterator[Outcome | None]:
        """Yield each resource's outcome on this broker, or None if the controller must decide."""
        for resource, problem in zip(
            request.resources, problems_of(request.resources, incremental=incremental), strict=True
        ):
            try:
                if problem is not None:
                    raise problem
                yield self._try(
                    context, resource, incremental=incremental, validate_only=request.validate_only
                )
            except ApiError as error:
                yield error.code, str(error)

    def _try(
        self, context: RequestContext, resource: Fields, *, incremental: bool, validate_only: bool
    ) -> Outcome | None:
        """Apply a local change and return DONE, or check a change and return None to forward it.

        Raises ApiError if the change is invalid. A local change never reaches the controller, so
        its permission is checked here.
        """
        kind = resource.resource_type
        name = resource.resource_name
        if kind == BROKER_LOGGER and incremental:
            if self._access is not None:
                self._access.require(context, Operation.ALTER_CONFIGS, ResourceType.CLUSTER)
            log_levels.check_node(name, self._node_id)
            log_levels.alter(resource.configs, validate_only=validate_only)
            return DONE
        if kind == RESOURCE_BROKER:
            if name and node_id_of(name) != self._node_id:
                raise InvalidRequest(
                    f"Unexpected broker id, expected {self._node_id}, but received {name}"
                )
            if (
                name
                and incremental
                and [config.name for config in resource.configs] == [archive_questions.ORDER]
            ):
                return self._run_archive_command(
                    context, resource.configs[0].value or "", validate_only=validate_only
                )
            present = self._metadata.image.configs.get((kind, name), EMPTY)
            changes = changes_of(resource, present, KEYS, incremental=incremental)
            check_broker_changes(changes, per_broker=bool(name))
            cordoned = changes.get("cordoned.log.dirs")
            if name and cordoned:
                directories = KEYS["cordoned.log.dirs"].parse(cordoned)
                problem = cordon_problem(self._dynamic.static, directories)
                if problem:
                    raise InvalidRequest(problem)
        elif kind == RESOURCE_CLIENT_METRICS and not otlp.is_installed():
            raise InvalidConfig(
                "client metrics need the package opentelemetry-proto on each broker: "
                f"{install_command('all', 'opentelemetry-proto')}"
            )
        elif kind not in CONFIG_KEYS:
            raise InvalidRequest(f"Unknown resource type {kind}")
        return None

    def _run_archive_command(
        self, context: RequestContext, order: str, *, validate_only: bool
    ) -> Outcome:
        """Pass a command on to this broker's archive. No config is stored."""
        if self._access is not None:
            self._access.require(context, Operation.ALTER_CONFIGS, ResourceType.CLUSTER)
        if self._order_archive is None:
            raise InvalidRequest(f"Broker {self._node_id} has no archive.")
        if not validate_only:
            self._order_archive(order)
        return DONE


def _concerns_listeners(resource: Fields) -> bool:
    return resource.resource_type == RESOURCE_BROKER and any(
        _OF_LISTENERS.search(config.name) for config in resource.configs
    )
