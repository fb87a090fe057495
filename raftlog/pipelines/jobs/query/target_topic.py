"""Creates the target with configs that suit its rows, and waits until its commits are readable."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.config.successors import NO_TIME_LIMIT, TIME_LIMITS
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.configs import SET, TOPIC, Change, Resource, alter_configs
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.connection.brokers import is_retriable
from raftlog.clients.connection.errors import (
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Topic

TIME_TYPE: Final = "message.timestamp.type"
SIZE_LIMIT: Final = "max.message.bytes"
SIZE_BYTES_USUAL: Final = 1_000_000  # The default of each Kafka release is a little more.
RETENTION: Final = "retention.ms"
# A sink that pauses for longer may miss tombstones. Kafka's default does not cover a weekend.
TOMBSTONES_MS: Final = 7 * 24 * 3600 * 1000


def configs_for(
    source_configs: Mapping[str, str], *, has_windows: bool, has_own_times: bool
) -> dict[str, str]:
    """Return the configs of a new target."""
    configs = {SIZE_LIMIT: source_configs[SIZE_LIMIT], TIME_TYPE: "CreateTime"}
    if has_windows:  # The timestamps may be old, so retention would delete rows.
        configs["cleanup.policy"] = "compact"
        configs["delete.retention.ms"] = str(TOMBSTONES_MS)
    elif "delete" in source_configs["cleanup.policy"] and not has_own_times:
        configs[RETENTION] = source_configs[RETENTION]
    else:  # Times from a field may be of any age, like those of a source that is only compacted.
        configs[RETENTION] = "-1"
    return configs


def limit_for_errors(source_bytes: int) -> int:
    """Return the size limit for bad records, which also carry their reason."""
    return min(2 * source_bytes, 2**31 - 1)


def raise_limit(client: TableClient, name: str, size_bytes: int) -> bool:
    """Return True if a topic's size limit was raised. One that was lowered on purpose stays."""
    if not SIZE_BYTES_USUAL <= int(client.topic_configs(name)[SIZE_LIMIT]) < size_bytes:
        return False
    topic = Resource(TOPIC, name)
    errors = alter_configs(client.brokers, {topic: [Change(SIZE_LIMIT, SET, str(size_bytes))]})
    return errors[topic] is None


def create(
    client: TableClient,
    name: str,
    partition_count: int,
    configs: Mapping[str, str],
    say: Callable[[str], None],
) -> None:
    """Create a topic, and wait until the brokers know it. Raises ClientError."""
    brokers = client.brokers
    # A source may have records from the future. Kafka before 3.6 refuses these configs.
    any_time = dict.fromkeys(TIME_LIMITS, NO_TIME_LIMIT)
    error = create_if_missing(
        brokers, name, partitions=partition_count, configs=configs, optional_configs=any_time
    )
    if error is not None and (
        isinstance(error, NotAuthorized) or is_retriable(error, PASSING_CODES)
    ):
        raise Refused(error.code, f"can't create the topic {name}: {error}")
    if error is not None:
        raise InvalidArgument(f"can't create the topic {name}: {error}")
    say(f"created the topic {name}")
    deadline_s = time.monotonic() + brokers.timeout_s
    while time.monotonic() < deadline_s:
        with suppress(NotFound):
            client.find(name)
            return
        time.sleep(RETRY_PAUSE_S)


def settled(client: TableClient, name: str, events: Events) -> Topic:
    """Return the topic once all committed rows are readable. A commit returns before that."""
    brokers = client.brokers
    topic = client.find(name)
    keys = [TopicPartition(name, number) for number in topic.offsets]
    ends = bounds_of(brokers, keys, is_committed=False)
    deadline_s = time.monotonic() + brokers.timeout_s
    while any(topic.offsets[key.partition].stop < end for key, (_, end) in ends.items()):
        if time.monotonic() >= deadline_s:
            raise Unreachable(f"a transaction in {name} has not ended")
        events.polling()
        time.sleep(RETRY_PAUSE_S / 10)
        topic = client.find(name)
    return topic
