"""Keeps the configs that a capture has chosen in step with a table. Those of the user stay.

A config counts as the capture's if it has the value that the capture would have given it.

Compaction drops all old events without a key at once. So after a later key, it begins only when the
cut of the new snapshot has deleted those, after its period and its warning. See erasure.py.

All functions raise ClientError.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftlog.base.ids import TopicName
from raftlog.clients.admin.queries.configs import (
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
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized, Unreachable
from raftlog.clients.records.captured.definitions import Cut
from raftlog.clients.records.captured.erasure import (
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
from .state import State, TableState

RETENTION: Final = "retention.ms"
EARLIER_RETENTION: Final = str(14 * DAY_MS)  # 0.5.0 gave it to each table without a key.
POLL_S: Final = 0.05


def prepare_compaction(
    brokers: Brokers, options: CaptureOptions, state: State, table: TableState
) -> bool:
    """Give a topic the configs for a key, except the policy, and begin the wait for that.

    Return False if the user has chosen its policy, or if the cluster refuses the change.
    """
    old = event_configs(options.topic_configs, has_key=False)
    present = _own_configs(brokers, table.topic)
    # A table without a description has no cuts to wait for.
    if table.description is None or not _has_own_policy(options, present, has_key=False):
        return False
    if present.get(RETENTION) == EARLIER_RETENTION:
        old[RETENTION] = EARLIER_RETENTION
    new = event_configs({**options.topic_configs, PERIOD: present[PERIOD]}, has_key=True)
    changes = {
        name: new[name]
        for name in CONFIGS
        if name != POLICY and present.get(name) in (None, old.get(name))
    }
    if HISTORY in changes:  # Brokers refuse a minimum lag above the maximum.
        changes[HISTORY] = min(changes[HISTORY], present[PERIOD], key=int)
    if not _alter(brokers, table.topic, changes):
        return False
    keyless = Cut(time.time_ns() // 1_000_000, table.description.snapshot.start_offsets)
    state.change_remains(table.topic, keyless=keyless)
    return True


def switch_policy(
    brokers: Brokers, options: CaptureOptions, topic: TopicName, *, has_key: bool
) -> bool:
    """Begin or end compaction. This sets no retention, which would delete old events at once.

    Return False if the user has chosen the policy, or if the cluster refuses the change.
    """
    if not _has_own_policy(options, _own_configs(brokers, topic), has_key=not has_key):
        return False
    return _alter(brokers, topic, {POLICY: _policy(has_key=has_key)})


def compaction_advice(table: TableState) -> str:
    alter = alter_command([table.topic], event_configs({}, has_key=True))
    return (
        f"{table.name} now has a key, but its topic is not compacted. Compaction keeps the newest "
        "row of each key, and removes the earlier events without a key. "
        f"When all readers have caught up, run: {alter}"
    )


def end_earlier_retention(
    brokers: Brokers, options: CaptureOptions, state: State, tables: Iterable[TableState]
) -> Iterator[str]:
    """End the retention that 0.5.0 gave to tables without a key. Yield lines for the user."""
    if options.topic_configs.get(RETENTION) == EARLIER_RETENTION:
        return
    by_topic = {table.topic: table for table in tables}
    unlimited = {RETENTION: "-1"}
    for topic, own in visible_configs(brokers, TOPIC, by_topic, CONFIGS).items():
        expires = own.get(POLICY) == "delete" and own.get(RETENTION) == EARLIER_RETENTION
        if not expires or not period_ms_of(own):
            continue
        table = by_topic[topic]
        is_prepared = bool(table.key) and prepare_compaction(brokers, options, state, table)
        if is_prepared or _alter(brokers, topic, unlimited):
            yield f"{topic}: its rows no longer expire after 14 days"
        else:
            alter = alter_command([topic], unlimited)
            yield f"{topic}: its rows still expire after 14 days; to keep them, run: {alter}"


def _policy(*, has_key: bool) -> str:
    return event_configs({}, has_key=has_key)[POLICY]


def _has_own_policy(options: CaptureOptions, present: Mapping[str, str], *, has_key: bool) -> bool:
    """True if the capture has chosen the policy. It sets a period only together with that."""
    is_usual = present.get(POLICY) == _policy(has_key=has_key)
    return is_usual and PERIOD in present and POLICY not in options.topic_configs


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
