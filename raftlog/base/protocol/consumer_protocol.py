"""Subscriptions and assignments of consumers in classic groups.

Clients exchange them through the coordinator as bytes.

Both are an int16 version from 0 to 3 and a structure. A later version only adds fields at the end.
Source: clients/src/main/resources/common/message/ConsumerProtocol{Subscription,Assignment}.json
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.protocol.primitives import INT16, UNREADABLE
from raftlog.base.protocol.schemas import (
    ITEM_LIMIT,
    ITEMS_PER_REQUEST_MAX,
    Fields,
    Message,
    data_message,
)

# The protocol type in JoinGroup. Groups of other types use other formats.
CONSUMER_PROTOCOL_TYPE: Final = "consumer"
VERSION_MAX: Final = 3


class ConsumerSubscription(NamedTuple):
    version: int
    topics: tuple[str, ...]
    owned: Mapping[str, frozenset[int]]
    rack_id: str | None


def read_subscription(metadata: bytes) -> ConsumerSubscription:
    """Decode a member's subscription. Raises ValueError for malformed bytes."""
    version, fields = _read(data_message("consumer_protocol_subscription"), metadata)
    return ConsumerSubscription(
        version, fields.topics, _by_topic(fields.owned_partitions), fields.rack_id
    )


def read_subscribed_topics(metadata: bytes) -> tuple[str, ...]:
    """Return the topics of a subscription.

    Like Kafka, read only the part that all versions have: some clients write no more.

    Raises ValueError if that part is malformed.
    """
    _, fields = _read(data_message("consumer_protocol_subscription"), metadata, version_max=0)
    topics: tuple[str, ...] = fields.topics
    return topics


def read_assignment(data: bytes) -> Mapping[str, frozenset[int]]:
    """Return the assigned partitions by topic. Empty data is an empty assignment.

    Raises ValueError for malformed bytes.
    """
    if not data:
        return {}
    _, fields = _read(data_message("consumer_protocol_assignment"), data)
    return _by_topic(fields.assigned_partitions)


def encode_assignment(partitions: Mapping[str, Sequence[int]], *, version: int) -> bytes:
    """Encode an assignment for a member whose subscription had `version`."""
    written = min(version, VERSION_MAX)
    out = bytearray(INT16.pack(written))
    assigned = [
        {"topic": topic, "partitions": sorted(numbers)}
        for topic, numbers in sorted(partitions.items())
    ]
    schema = data_message("consumer_protocol_assignment").version(written)
    schema.write(out, {"assigned_partitions": assigned})
    return bytes(out)


def _read(
    api_message: Message, data: bytes, *, version_max: int = VERSION_MAX
) -> tuple[int, Fields]:
    ITEM_LIMIT.reset(ITEMS_PER_REQUEST_MAX)
    try:
        version: int = INT16.unpack_from(data)[0]
        # Later versions only add fields at the end, so an older schema can read them.
        schema = api_message.version(min(max(version, 0), version_max))
        fields, _ = schema.read(data, INT16.size)
        return version, fields
    except UNREADABLE as error:
        raise ValueError(f"malformed data of the consumer protocol: {error}") from error


def _by_topic(partitions: Iterable[Any]) -> Mapping[str, frozenset[int]]:
    return {item.topic: frozenset(item.partitions) for item in partitions if item.partitions}
