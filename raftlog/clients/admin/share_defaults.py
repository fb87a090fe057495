"""Gives a new share group the safe settings, on a cluster whose defaults are Kafka's.

All functions raise ClientError.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.base.dead_letters import (
    LETTER_COPIES,
    NEW_TOPIC_CONFIGS,
    TOPIC_NAME,
    default_dead_letter_topic,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Unreachable

from .dead_letter_topics import has_dead_letters
from .queries.configs import (
    GROUP,
    RESOURCE_TYPES,
    SET,
    SOURCES,
    Change,
    Resource,
    alter_configs,
    describe_configs,
)
from .queries.topics import create_if_missing

START: Final = "share.auto.offset.reset"
ISOLATION: Final = "share.isolation.level"
SAFE_READING: Final[Mapping[str, str]] = {START: "earliest", ISOLATION: "read_committed"}


def prepare_new_group(brokers: Brokers, group: str) -> None:
    """Set what the cluster's defaults lack. A setting of the group itself is never changed."""
    defaults = {
        each.name: each.value
        for each in describe_configs(brokers, Resource(GROUP, group))
        if SOURCES.get(each.config_source) != GROUP
    }
    # These come first, because they need no right to create a topic.
    reading = {
        name: value for name, value in SAFE_READING.items() if defaults.get(name, value) != value
    }
    _set(brokers, group, reading)

    if TOPIC_NAME not in defaults or defaults[TOPIC_NAME] or not has_dead_letters(brokers):
        return
    topic = default_dead_letter_topic(group)
    if error := create_if_missing(brokers, topic, partitions=1, configs=NEW_TOPIC_CONFIGS):
        raise error
    copies = {LETTER_COPIES: "true"} if LETTER_COPIES in defaults else {}
    _set(brokers, group, {TOPIC_NAME: topic, **copies})


def _set(brokers: Brokers, group: str, configs: Mapping[str, str]) -> None:
    if not configs:
        return
    resource = Resource(GROUP, group)
    changes = [Change(name, SET, value) for name, value in configs.items()]
    if error := alter_configs(brokers, {resource: changes})[resource]:
        raise error
    await_group_configs(brokers, group, configs)


def await_group_configs(brokers: Brokers, group: str, configs: Mapping[str, str | None]) -> None:
    """Wait until all brokers know the configs. One that does not would skip the first jobs."""
    resource = {
        "resource_type": RESOURCE_TYPES[GROUP],
        "resource_name": group,
        "configuration_keys": list(configs),
    }

    def ask_all() -> None:
        for node_id in brokers.node_ids():
            try:
                answer = brokers.ask(
                    ApiKey.DESCRIBE_CONFIGS, {"resources": [resource]}, node_id=node_id
                )
            except Unreachable:
                continue
            (result,) = answer.results
            if any(configs.get(each.name, each.value) != each.value for each in result.configs):
                raise Unreachable(f"broker {node_id} lacks the settings of group {group}")

    brokers.retry(ask_all)
