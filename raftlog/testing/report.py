"""The state of a cluster as a short text, for the report of a failed test."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from raftlog.base.errors import ApiError
from raftlog.base.ids import BROKERS_TOPICS, NodeId, TopicPartition
from raftlog.testing.inspection import Inspector, Record

if TYPE_CHECKING:
    from raftlog.node.server.node import Node

TOPICS_MAX: Final = 5
RECORDS_MAX: Final = 5  # Per topic.
GROUPS_MAX: Final = 5
PARTITIONS_MAX: Final = 5  # Per group.
TEXT_CHARACTERS_MAX: Final = 80
LEADER_WAIT_MS: Final = 200  # Short, because the test may have failed for lack of a leader.


async def describe(nodes: Mapping[NodeId, Node]) -> str:
    """Return the last records of the topics, and the lag of the groups."""
    inspector = Inspector(nodes, leader_wait_ms=LEADER_WAIT_MS)
    names = sorted(inspector.image.topics.keys() - BROKERS_TOPICS)
    groups = inspector.group_ids()
    lines = []
    for name in names[:TOPICS_MAX]:
        lines += await _topic_lines(inspector, name)
    lines += _more(len(names) - TOPICS_MAX, "topics")
    for group in groups[:GROUPS_MAX]:
        lines += await _group_lines(inspector, group)
    lines += _more(len(groups) - GROUPS_MAX, "groups")
    return "\n".join(lines)


async def _topic_lines(inspector: Inspector, name: str) -> list[str]:
    partitions = [
        TopicPartition(name, number) for number in inspector.image.topics[name].partitions
    ]
    try:
        records = [
            record
            for partition in partitions
            for record in await inspector.last_records(partition, RECORDS_MAX)
        ]
    except (ApiError, TimeoutError) as error:
        return [f"topic {name}: {error}"]
    last = sorted(records, key=lambda record: (record.timestamp, record.offset))[-RECORDS_MAX:]
    title = f"topic {name}: {len(partitions)} partition{'s' * (len(partitions) > 1)}, "
    return [title + ("the last records:" if last else "no records"), *map(_record_line, last)]


def _record_line(record: Record) -> str:
    headers = f"  headers {_shortened(str(dict(record.headers)))}" if record.headers else ""
    return (
        f"  {record.partition}@{record.offset}  {_shown(record.key)}: "
        f"{_shown(record.value)}{headers}"
    )


async def _group_lines(inspector: Inspector, group: str) -> list[str]:
    try:
        committed = await inspector.committed(group)
        lags = await inspector.lags(group)
    except (ApiError, TimeoutError) as error:
        return [f"group {group}: {error}"]
    behind = [
        (
            f"  {place}: {lag} record{'s' * (lag > 1)} after offset "
            f"{committed.get(place, 0)} not consumed"
        )
        for place, lag in lags.items()
        if lag
    ]
    title = f"group {group}: " + ("is behind:" if behind else "has consumed all records")
    return [title, *behind[:PARTITIONS_MAX], *_more(len(behind) - PARTITIONS_MAX, "partitions")]


def _more(count: int, things: str) -> list[str]:
    return [f"… and {count} more {things}"] if count > 0 else []


def _shown(data: bytes | None) -> str:
    """Return text as text, and other bytes as Python shows them."""
    if data is None:
        return "null"
    # A UTF-8 character has up to 4 bytes, so the cut may leave up to 3 bytes that don't decode.
    start = data[: 4 * TEXT_CHARACTERS_MAX]
    text = start.decode(errors="ignore")
    is_text = text.isprintable() and len(text.encode()) >= len(start) - 3
    return _shortened(text if is_text else repr(start), size_bytes=len(data))


def _shortened(text: str, *, size_bytes: int = 0) -> str:
    if len(text) <= TEXT_CHARACTERS_MAX:
        return text
    return text[:TEXT_CHARACTERS_MAX] + "…" + (f" ({size_bytes} bytes)" if size_bytes else "")
