"""Asks each replica of a partition where its log ends. This needs only the right to describe."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from raftlog.base.codes import ApiKey
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_ends import DEBUGGING_REPLICA, LogEnd
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.parallel import in_parallel

from .offsets import LATEST
from .partitions import partitions_in, topics_with


def log_ends(
    brokers: Brokers, node_id: int, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, LogEnd]:
    """Return where the logs on one broker end. Logs for which it does not answer are left out."""
    if partitions:
        topics = topics_with(
            partitions, lambda _: {"current_leader_epoch": -1, "timestamp": LATEST}
        )
        fields = {
            "replica_id": DEBUGGING_REPLICA,
            "isolation_level": 0,
            "topics": topics,
            "timeout": brokers.timeout_ms,
        }
        with suppress(ClientError):
            answer = brokers.ask(ApiKey.LIST_OFFSETS, fields, node_id=node_id)
            return {
                key: LogEnd(getattr(item, "leader_epoch", -1), item.offset)
                for key, item in partitions_in(answer.topics)
                if not item.error_code
            }
    return {}


def connected_among(brokers: Brokers, node_ids: Iterable[int]) -> set[int]:
    """Connect to these brokers, and return those that answer soon."""

    def connects(node_id: int) -> bool:
        with suppress(ClientError):
            brokers.client(node_id).supported_versions()
            return True
        return False

    with until(monotonic_s() + limited(brokers.session.patience_s)):
        return {node for node, has in in_parallel(connects, node_ids).items() if has}


def replica_ends(
    brokers: Brokers, hosted: Mapping[int, Sequence[TopicPartition]]
) -> dict[int, dict[TopicPartition, LogEnd]]:
    """Return the `log_ends` of the brokers in `hosted`, without waiting long for any of them."""
    with until(monotonic_s() + limited(brokers.session.patience_s)):
        return in_parallel(lambda node_id: log_ends(brokers, node_id, hosted[node_id]), hosted)
