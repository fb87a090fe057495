"""`Admin`'s methods that elect partition leaders, and show what an unclean election would lose."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.base.protocol.election_preview import VERSION
from raftlog.base.protocol.log_ends import LogEnd, most_complete
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused

from .arguments import OnError, Partitions, choose, successes
from .connected import Connected
from .queries.partitions import grouped, partitions_in
from .queries.positions import log_ends
from .queries.scrubs import running_brokers, scrub_report
from .queries.topics import PREFERRED, UNCLEAN, elect_leaders


@dataclass(frozen=True, kw_only=True)
class Elections:
    """The partitions that got a new leader, and those that needed no election.

    `unchanged` is empty if no partitions were named.
    """

    elected: tuple[TopicPartition, ...]
    unchanged: tuple[TopicPartition, ...]


@dataclass(frozen=True, kw_only=True)
class ReplicaLog:
    """Where the log of one replica ends.

    `last_epoch` is the leader epoch of its last record, or None if it has no records.
    """

    broker: int
    last_epoch: int | None
    end_offset: int


@dataclass(frozen=True, kw_only=True)
class LeaderlessPartition:
    """A partition without a leader, with the logs of the replicas that answered.

    `most_complete` is the broker that an unclean election would elect. If the controller can't say
    that, it is the one with the best of these logs, or None if no replica answered.
    If it is elected, records from `lost_from_offset` on are lost, if other replicas have any.
    That is None if this broker did not answer, or if another log has a newer epoch, and so may
    lose earlier records.
    """

    topic: str
    partition: int
    logs: tuple[ReplicaLog, ...]
    unreachable: tuple[int, ...]
    most_complete: int | None
    lost_from_offset: int | None


class ElectionAdmin(Connected):
    """Elects the leaders of partitions."""

    def elect_leaders(
        self,
        partitions: Partitions | None = None,
        *,
        unclean: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> Elections:
        """Elect the preferred leader, which is the first replica, of each partition.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            unclean: Run an unclean election instead: a partition without a leader gets one that is
                not in sync. This may lose records; see `list_leaderless_partitions`.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
            Refused: The election fails for a partition.
        """
        chosen = None if partitions is None else choose(self._brokers, partitions)
        outcomes = elect_leaders(self._brokers, chosen, UNCLEAN if unclean else PREFERRED)
        unchanged = {
            key
            for key, problem in outcomes.items()
            if isinstance(problem, Refused) and problem.code == Code.ELECTION_NOT_NEEDED
        }
        elected = successes(
            {key: outcomes[key] for key in sorted(outcomes.keys() - unchanged)}, on_error
        )
        return Elections(elected=tuple(elected), unchanged=tuple(sorted(unchanged)))

    def list_leaderless_partitions(
        self, partitions: Partitions | None = None
    ) -> list[LeaderlessPartition]:
        """Return the partitions without a leader, and what an unclean election may lose.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        wanted = None if partitions is None else set(choose(self._brokers, partitions))
        topics = None if wanted is None else {key.topic for key in wanted}
        metadata = self._brokers.retry(lambda: self._brokers.metadata(topics))
        replicas = {
            key: item.replica_nodes
            for key, item in partitions_in(metadata.topics)
            if item.leader_id == NO_NODE and (wanted is None or key in wanted)
        }
        ends: dict[TopicPartition, dict[int, LogEnd]] = defaultdict(dict)
        for broker in metadata.brokers:
            hosted = [key for key, nodes in replicas.items() if broker.node_id in nodes]
            for key, end in log_ends(self._brokers, broker.node_id, hosted).items():
                ends[key][broker.node_id] = end
        winners = _winners(self._brokers, list(replicas)) if replicas else {}
        return [
            _leaderless(key, nodes, ends[key], winners.get(key))
            for key, nodes in sorted(replicas.items())
        ]


def _winners(brokers: Brokers, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int]:
    """Return the broker that an unclean election would elect for each partition.

    The result is empty if the controller can't be asked.
    """
    topics = [
        {"topic": topic, "partitions": numbers} for topic, numbers in grouped(partitions).items()
    ]
    with contextlib.suppress(ClientError):
        for node_id in sorted(running_brokers(brokers)):
            if scrub_report(brokers, node_id) is None:
                # Apache Kafka and earlier releases close the connection at raftlog's own request.
                continue
            answer = brokers.client(node_id).request_unadvertised(
                ApiKey.RAFTLOG_PREVIEW_ELECTIONS, VERSION, {"topic_partitions": topics}
            )
            return {
                TopicPartition(each.topic, each.partition_index): each.broker_id
                for each in answer.winners
            }
    return {}


def _leaderless(
    key: TopicPartition, replicas: Sequence[int], answers: Mapping[int, LogEnd], winner: int | None
) -> LeaderlessPartition:
    ends = {node: answers[node] for node in replicas if node in answers}
    best = most_complete(ends) if winner is None else winner
    return LeaderlessPartition(
        topic=key.topic,
        partition=key.partition,
        logs=tuple(
            ReplicaLog(broker=node, last_epoch=None if epoch < 0 else epoch, end_offset=end)
            for node, (epoch, end) in ends.items()
        ),
        unreachable=tuple(node for node in replicas if node not in ends),
        most_complete=None if best == NO_NODE else best,
        lost_from_offset=_lost_from_offset(ends, best),
    )


def _lost_from_offset(ends: Mapping[int, LogEnd], winner: int) -> int | None:
    """Return the winner's end, or None if the other logs may diverge from it before that."""
    end = ends.get(winner)
    if end is None:
        return None
    may_diverge = any(0 <= end.last_epoch < other.last_epoch for other in ends.values())
    return None if may_diverge else end.end_offset
