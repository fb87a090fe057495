"""Requests about the offsets of share groups: where they read, and how far they are behind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition, is_waiting_topic
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import check, error_of

from .groups import by_coordinator

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields
    from raftlog.node.core.coordinators.share.batches import StateBatch


class ShareOffset(NamedTuple):
    """The position of a share group in one partition.

    `start` is the first record that the group has not finished, or None if it has not begun to
    read. `lag` is the number of unfinished records, or None if the broker does not report it.
    `batches` has the state of later records, if it was asked for and the broker can tell it.
    """

    start: int | None
    lag: int | None
    batches: Sequence[StateBatch] | None = None


def share_offsets(
    brokers: Brokers,
    names: Sequence[str],
    *,
    is_strict: bool = False,
    with_batches: bool = False,
    with_waiting: bool = False,
    errors: dict[str, ClientError] | None = None,
) -> dict[str, dict[TopicPartition, ShareOffset]]:
    """Return the offsets of share groups in all partitions that they read.

    A coordinator that does not report them gives none. A group or a partition with an error is
    left out, unless `is_strict`. `errors` gets one error of each such group. Raises ClientError.

    Delayed jobs are not lag, so their waiting topics are left out, unless `with_waiting`.
    """

    def ask() -> dict[str, dict[TopicPartition, ShareOffset]]:
        found: dict[str, dict[TopicPartition, ShareOffset]] = {name: {} for name in names}
        for node_id, chosen in by_coordinator(brokers.coordinators(names)).items():
            supported = brokers.client(node_id).supported_versions()
            if ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS not in supported:
                continue
            asked = [{"group_id": name, "topics": None} for name in chosen]
            answer = brokers.ask(
                ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS,
                {"groups": asked, "with_batches": with_batches},
                node_id=node_id,
            )
            for group in answer.groups:
                problem = error_of(group.error_code, group.error_message)
                if problem is not None and is_retriable(problem):
                    raise problem
                if group.error_code != Code.GROUP_ID_NOT_FOUND:
                    items = [item for topic in group.topics for item in topic.partitions]
                    for each in (group, *items):
                        if is_strict:
                            check(
                                each.error_code, each.error_message, about=f"group {group.group_id}"
                            )
                        if errors is not None and (
                            error := error_of(each.error_code, each.error_message)
                        ):
                            errors[group.group_id] = error
                found[group.group_id] = _offsets(group, with_waiting=with_waiting)
        return found

    return brokers.retry(ask)


def _offsets(group: Fields, *, with_waiting: bool) -> dict[TopicPartition, ShareOffset]:
    def known(number: int) -> int | None:
        return None if number < 0 else number

    return {
        TopicPartition(topic.topic_name, item.partition_index): ShareOffset(
            known(item.start_offset), known(getattr(item, "lag", -1)), _batches(item)
        )
        for topic in group.topics
        if with_waiting or not is_waiting_topic(topic.topic_name)
        for item in topic.partitions
        if int(item.error_code) == 0
    }


def _batches(item: Fields) -> list[StateBatch] | None:
    if not getattr(item, "has_batches", False):
        return None
    from raftlog.node.core.coordinators.share.batches import StateBatch

    return [StateBatch(**vars(each)) for each in item.state_batches]


def alter_share_offsets(
    brokers: Brokers,
    name: str,
    offsets: Mapping[TopicPartition, int],
    batches: Mapping[TopicPartition, Sequence[StateBatch]] = {},
) -> dict[TopicPartition, ClientError | None]:
    """Change the offsets of a share group without members. Only raftlog takes `batches`.

    Returns the error of each partition, None for success. Raises ClientError.
    """
    topics: dict[str, list[dict[str, object]]] = {}
    for key, offset in offsets.items():
        topics.setdefault(key.topic, []).append(
            {
                "partition_index": key.partition,
                "start_offset": offset,
                "state_batches": [each._asdict() for each in batches.get(key, ())],
            }
        )
    request = {
        "group_id": name,
        "topics": [
            {"topic_name": topic, "partitions": partitions} for topic, partitions in topics.items()
        ],
    }

    def ask() -> dict[TopicPartition, ClientError | None]:
        answer = brokers.ask_coordinator(name, ApiKey.ALTER_SHARE_GROUP_OFFSETS, request)
        check(answer.error_code, answer.error_message)
        results = [
            (topic.topic_name, item) for topic in answer.responses for item in topic.partitions
        ]
        return {
            TopicPartition(topic, item.partition_index): error_of(
                item.error_code, item.error_message
            )
            for topic, item in results
        }

    return brokers.retry(ask)


def set_share_offsets(
    brokers: Brokers,
    name: str,
    offsets: Mapping[TopicPartition, int],
    batches: Mapping[TopicPartition, Sequence[StateBatch]] = {},
) -> None:
    """Do what `alter_share_offsets` does, but raise the first error."""

    def ask() -> None:
        for error in alter_share_offsets(brokers, name, offsets, batches).values():
            if error is not None:
                raise error

    brokers.retry(ask)


def delete_share_offsets(
    brokers: Brokers, name: str, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, ClientError | None]:
    """Delete the offsets of a share group without members, in the whole topics of these partitions.

    Returns the error of each partition, None for success. Raises ClientError.
    """
    request = {
        "group_id": name,
        "topics": [{"topic_name": topic} for topic in sorted({key.topic for key in partitions})],
    }

    def ask() -> dict[TopicPartition, ClientError | None]:
        answer = brokers.ask_coordinator(name, ApiKey.DELETE_SHARE_GROUP_OFFSETS, request)
        check(answer.error_code, answer.error_message)
        errors = {
            topic.topic_name: error_of(topic.error_code, topic.error_message)
            for topic in answer.responses
        }
        return {key: errors.get(key.topic) for key in partitions}

    return brokers.retry(ask)
