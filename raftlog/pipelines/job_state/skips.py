"""Requests to skip the record that holds up a partition of ordered workers.

Only a partition's worker may commit while it runs, so it does the skipping. The requests are in a
topic with the prefix of the group's retry topics, which workers may already read.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

import msgspec

from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.admin.dead_letter_topics import KEEP_JOBS
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.admin.queries.configs import Resource, config_values
from raftlog.clients.admin.queries.groups import commits_of, describe_group
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.wire import check
from raftlog.clients.records.batch_fetcher.single_fetch import read_windows
from raftlog.clients.records.dead_letters.names import skip_topic

WAIT_PAUSE_S: Final = 0.2


class Skip(msgspec.Struct, frozen=True):
    """The JSON of a request. Clusters store it.

    With `hold_id`, it applies neither in a replay nor to a later topic of the same name.
    """

    topic: str
    partition: int
    offset: int
    hold_id: int
    version: int = 1


def request_skip(brokers: Brokers, group: str, key: TopicPartition, offset: int) -> None:
    """Store a request. Raises ClientError, also if this record does not hold up its partition."""
    # A broker silently leaves out the commits of a topic that the user may not describe.
    (found,) = brokers.metadata([key.topic]).topics
    check(found.error_code, about=f"topic {key.topic}")
    commit = commits_of(brokers, group).get(key)
    if commit is None or (holdup := Holdup.parse(commit.metadata)) is None:
        raise ClientError(f"no ordered worker of group {group} has read {key}")
    if commit.offset != offset or not holdup.is_held:
        raise ClientError(
            f"offset {offset} does not hold up {key}, where group {group} is at offset "
            f"{commit.offset}; `raftlog doctor` names the records that can be skipped"
        )
    if not holdup.hold_id:
        raise ClientError(f"the worker of {key} is too old to skip a record; upgrade it")
    if not config_values(brokers, Resource("group", group), [TOPIC_NAME]).get(TOPIC_NAME):
        raise ClientError(
            f"group {group} has no dead-letter topic to keep the record; set its {TOPIC_NAME}"
        )
    topic = skip_topic(group)
    # A request waits for as long as its worker is stopped.
    if error := create_if_missing(brokers, topic, partitions=1, configs=KEEP_JOBS):
        check(error.code, str(error), about=f"topic {topic}")
    value = msgspec.json.encode(Skip(key.topic, key.partition, offset, holdup.hold_id))
    request = Record(0, wall_ms(), None, value, ())
    PartitionClient(brokers, TopicPartition(topic, 0)).write([request], Compression.NONE)


def wait_until_passed(brokers: Brokers, group: str, key: TopicPartition, offset: int) -> bool:
    """Return False if the group has no worker, or after the timeout. Raises ClientError."""
    deadline_s = monotonic_s() + brokers.timeout_s
    while (commit := commits_of(brokers, group).get(key)) is None or commit.offset <= offset:
        if not _may_have_workers(brokers, group) or monotonic_s() > deadline_s:
            return False
        time.sleep(WAIT_PAUSE_S)
    return True


def _may_have_workers(brokers: Brokers, group: str) -> bool:
    try:
        described = describe_group(brokers, group)
    except NotAuthorized:  # A member also reads a topic that this user must not see.
        return True
    return described is not None and bool(described.members)


def requested_skips(brokers: Brokers, group: str) -> set[Skip]:
    """Return all requests that retention has left. Raises ClientError."""
    skips = set()
    key = TopicPartition(skip_topic(group), 0)
    if key in brokers.leaders([key.topic]) and (offsets := PartitionClient(brokers, key).offsets()):
        for record in read_windows(brokers, {key: (offsets.start, offsets.stop)}):
            with suppress(msgspec.DecodeError, RecursionError, UnicodeError):
                skips.add(msgspec.json.decode(record.value or b"", type=Skip))
    return skips
