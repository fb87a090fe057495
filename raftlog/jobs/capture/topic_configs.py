"""Keeps the configs that a capture has chosen in step with a table. Those of the user stay.

A config counts as the capture's if it has the value that the capture would have given it.
All functions raise ClientError.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftlog.admin.queries.configs import (
    SET,
    SOURCES,
    TOPIC,
    TOPIC_SOURCE,
    Change,
    Resource,
    alter_configs,
    describe_configs,
    visible_configs,
)
from raftlog.client.brokers import Brokers
from raftlog.client.errors import NotAuthorized, Unreachable
from raftlog.ids import TopicName
from raftlog.records.captured.erasure import (
    CONFIGS,
    DAY_MS,
    HISTORY,
    PERIOD,
    POLICY,
    alter_command,
    event_configs,
    period_ms_of,
)

from .options import CaptureOptions
from .state import TableState

RETENTION: Final = "retention.ms"
EARLIER_RETENTION: Final = str(14 * DAY_MS)  # 0.5.0 gave it to each table without a key.
POLL_S: Final = 0.05


def follow_key(
    brokers: Brokers, options: CaptureOptions, topic: TopicName, *, has_key: bool
) -> bool:
    """Change the configs of a topic whose table has gained or lost its key.

    Return False if the user has chosen its policy, or if the cluster refuses the change.
    """
    old = event_configs(options.topic_configs, has_key=not has_key)
    present = _own_configs(brokers, topic)
    # The capture sets a period only together with its own policy.
    if (
        POLICY in options.topic_configs
        or present.get(POLICY) != old[POLICY]
        or PERIOD not in present
    ):
        return False
    if present.get(RETENTION) == EARLIER_RETENTION:
        old[RETENTION] = EARLIER_RETENTION
    new = event_configs({**options.topic_configs, PERIOD: present[PERIOD]}, has_key=has_key)
    changes = {
        name: new[name]
        for name in CONFIGS
        if name in new and present.get(name) in (None, old.get(name))
    }
    if HISTORY in changes:  # Brokers refuse a minimum lag above the maximum.
        changes[HISTORY] = min(changes[HISTORY], present[PERIOD], key=int)
    return _alter(brokers, topic, changes)


def end_earlier_retention(
    brokers: Brokers, options: CaptureOptions, tables: Iterable[TableState]
) -> Iterator[str]:
    """End the retention that 0.5.0 gave to tables without a key. Yield lines for the user."""
    if options.topic_configs.get(RETENTION) == EARLIER_RETENTION:
        return
    keys = {table.topic: table.key for table in tables}
    unlimited = {RETENTION: "-1"}
    for topic, own in visible_configs(brokers, TOPIC, keys, CONFIGS).items():
        if (own.get(POLICY), own.get(RETENTION)) != (
            "delete",
            EARLIER_RETENTION,
        ) or not period_ms_of(own):
            continue
        is_compacted = bool(keys[topic]) and follow_key(brokers, options, topic, has_key=True)
        if is_compacted or _alter(brokers, topic, unlimited):
            yield f"{topic}: its rows no longer expire after 14 days"
        else:
            alter = alter_command([topic], unlimited)
            yield f"{topic}: its rows still expire after 14 days; to keep them, run: {alter}"


def _own_configs(brokers: Brokers, topic: TopicName) -> dict[str, str]:
    """Return the configs that are no defaults, or none if the user may not see them."""
    try:
        found = describe_configs(brokers, Resource(TOPIC, topic), CONFIGS)
    except NotAuthorized:
        return {}
    return {
        each.name: each.value for each in found if SOURCES.get(each.config_source) == TOPIC_SOURCE
    }


def _alter(brokers: Brokers, topic: TopicName, configs: Mapping[str, str]) -> bool:
    """Set configs, and wait until they show. Return False if the cluster refuses them."""
    resource = Resource(TOPIC, topic)
    changes = [Change(name, SET, value) for name, value in configs.items()]
    error = alter_configs(brokers, {resource: changes})[resource]
    if isinstance(error, Unreachable):
        raise error
    if error is not None:
        return False
    deadline_s = time.monotonic() + brokers.timeout_s
    while not configs.items() <= _own_configs(brokers, topic).items():
        if time.monotonic() >= deadline_s:
            raise Unreachable(f"the brokers do not show the new configs of {topic} yet")
        time.sleep(POLL_S)
    return True
