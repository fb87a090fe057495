"""Frees the clients that wait for a broker whose machine has vanished.

Such a machine closes no connection, so its clients wait for their timeouts, long after the
failover. Most of them also talk to a broker that has survived. That broker follows three rules:

1. Metadata omits the vanished broker at once. librdkafka and franz-go then fail its requests.
2. Unless redirects are disabled, librdkafka gets a *redirect*: one successful Produce or Fetch
   response whose `NodeEndpoints` (KIP-951) give this broker's address for the vanished broker.
   librdkafka closes the dead connection first, so its next Metadata request can't be sent there.
3. A consumer gets one NOT_LEADER_OR_FOLLOWER, so that it refreshes its metadata.

Rules 2 and 3 apply once to each connection that was open at the fencing. They apply when a response
is encoded, because a producer that flushes sends nothing new, but its waiting writes are answered
just after the fencing. A Produce is never failed: that stalls other partitions of Java's producer,
and reorders the records of a producer without idempotence.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode, InvalidFetchSessionEpoch
from raftlog.base.ids import NO_NODE, NodeId, TopicPartition
from raftlog.base.protocol.fetch import FetchedPartition
from raftlog.base.protocol.produce import NodeEndpoint, ProducedPartition, Topic
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.connection import ServerConnection

# The bits of `ServerConnection.notices`.
SEND_ENDPOINTS: Final = 1  # Rule 2, or the true address of a broker that has returned.
FORCE_REFRESH: Final = 2  # Rule 3.

# librdkafka applies a redirect in another thread. If the error of rule 3 overtook it there, the
# redirect would cancel the refresh.
REFRESH_AFTER_S: Final = 1.0

# Releases before 2.10 never forget a broker, and would keep the wrong address. Later ones need no
# bound: one that ignores the tags only waits for its timeouts, as it would without a redirect.
LIBRDKAFKA_MIN: Final = (2, 10)
# Bindings append the release of librdkafka to their own, or send it under their own name.
_LIBRDKAFKA: Final = re.compile(r".*(?:rdkafka|confluent-kafka-go)-v?(\d{1,4})\.(\d{1,4})")

type _Topics[Partition: (ProducedPartition, FetchedPartition)] = list[tuple[Topic, list[Partition]]]

logger = logging.getLogger(__name__)


def follows_redirects(software: tuple[str, str], *, checks_identity: bool) -> bool:
    """True if a redirect frees this client. `software` has its name and version.

    A client that checks who answers (KIP-1242) would start again from its bootstrap servers.
    """
    found = _LIBRDKAFKA.match("-".join(software))
    if found is None or checks_identity:
        return False
    return (int(found[1]), int(found[2])) >= LIBRDKAFKA_MIN


def addresses_of(
    image: MetadataImage, listener: str, *, own_id: NodeId, redirected: Iterable[NodeId]
) -> list[NodeEndpoint]:
    """Return the addresses of the unfenced brokers, and this broker's for the redirected ones."""
    answering = {node_id: node_id for node_id, each in image.brokers.items() if not each.fenced}
    answering |= dict.fromkeys(redirected, own_id)
    return [
        (node_id, endpoint.host, endpoint.port, image.brokers[node_id].rack)
        for node_id, answering_id in sorted(answering.items())
        if (endpoint := image.brokers[answering_id].endpoints.get(listener)) is not None
    ]


class VanishedBrokers:
    """The brokers that were fenced for silence, and what their clients must still be told.

    Handlers call it only for a connection that has `notices`.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        *,
        replicas: ReplicaManager,
        is_silent: Callable[[NodeId], bool],
        connections: Callable[[], Iterable[ServerConnection]],
    ) -> None:
        """`is_silent` judges this broker's own link to a peer that is being fenced.

        It must be False if the peer's process has ended. Its clients have noticed that, and would
        only be slowed down by these rules.
        """
        self._settings = settings
        self._replicas = replicas
        self._is_silent = is_silent
        self._connections = connections
        self._image = replicas.image
        self._vanished: set[NodeId] = set()

    def has_vanished(self, node_id: NodeId) -> bool:
        return node_id in self._vanished

    def follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Note the brokers that vanish or return with `image`."""
        self._image = image
        for node_id in sorted(delta.changed_brokers):
            broker = image.brokers.get(node_id)
            if broker is None or not broker.fenced:
                if node_id in self._vanished:
                    self._note_return(node_id)
            elif (
                node_id not in self._vanished
                and not broker.in_controlled_shutdown
                and self._is_silent(node_id)
            ):
                self._note_vanishing(node_id)

    def _note_vanishing(self, node_id: NodeId) -> None:
        logger.info("broker %d is fenced and silent: telling clients not to wait for it", node_id)
        self._vanished.add(node_id)
        for connection in self._connections():
            connection.notices = SEND_ENDPOINTS | FORCE_REFRESH

    def _note_return(self, node_id: NodeId) -> None:
        """Take the redirects back.

        A client that has not refreshed its metadata since still has the wrong address. It would go
        there again and again if a leader named that broker as its nearest replica.
        """
        self._vanished.remove(node_id)
        for connection in self._connections():
            if not self._vanished:
                connection.notices = 0
            if connection.is_redirected:
                connection.notices |= SEND_ENDPOINTS

    def tell_producer(
        self, connection: ServerConnection, topics: _Topics[ProducedPartition], *, has_tags: bool
    ) -> list[NodeEndpoint]:
        """Add a leader to a Produce response if a redirect is due, and return its endpoints.

        `has_tags` is True if the version of the response has the tags of KIP-951.
        """
        connection.notices &= ~FORCE_REFRESH
        return self._redirect(connection, topics, has_tags=has_tags)

    def tell_consumer(
        self,
        connection: ServerConnection,
        topics: _Topics[FetchedPartition],
        *,
        has_tags: bool,
        is_incremental: bool,
    ) -> list[NodeEndpoint]:
        """As `tell_producer`, but a later response gets the error of rule 3.

        librdkafka needs that too: a redirect causes no refresh if only its coordinator is gone.

        Raises InvalidFetchSessionEpoch for an idle session, whose responses have no partition. The
        client then replaces the session, with a fetch that names them all.
        """
        name, _ = connection.software
        if name.startswith("raftlog"):
            connection.notices = 0  # raftlog's own clients notice a vanished broker themselves.
            return []
        if is_incremental and not topics:
            raise InvalidFetchSessionEpoch("a broker has vanished")
        endpoints = self._redirect(connection, topics, has_tags=has_tags)
        if not connection.notices & FORCE_REFRESH:
            return endpoints

        connection.notices &= ~FORCE_REFRESH
        if endpoints:
            asyncio.get_running_loop().call_later(REFRESH_AFTER_S, self._ask_to_refresh, connection)
        elif found := _first_success(topics):
            _, partitions, place = found
            index = partitions[place].partition
            partitions[place] = FetchedPartition(index, ErrorCode.not_leader_or_follower)
        return endpoints

    def _ask_to_refresh(self, connection: ServerConnection) -> None:
        if self._vanished:
            connection.notices |= FORCE_REFRESH

    def _redirect[Partition: (ProducedPartition, FetchedPartition)](
        self, connection: ServerConnection, topics: _Topics[Partition], *, has_tags: bool
    ) -> list[NodeEndpoint]:
        settings = self._settings()
        redirected = self._vanished if settings.vanished_broker_redirect_enable else set()
        if not (
            connection.notices & SEND_ENDPOINTS
            and (redirected or connection.is_redirected)
            and has_tags
            and follows_redirects(connection.software, checks_identity=connection.checks_identity)
        ):
            connection.notices &= ~SEND_ENDPOINTS
            return []
        if not self._name_a_leader(topics):
            return []  # A later response will have the redirect.
        connection.notices &= ~SEND_ENDPOINTS
        connection.is_redirected = bool(redirected)
        return addresses_of(
            self._image, connection.listener_name, own_id=settings.node_id, redirected=redirected
        )

    def _name_a_leader[Partition: (ProducedPartition, FetchedPartition)](
        self, topics: _Topics[Partition]
    ) -> bool:
        """Add the true leader to one partition, because librdkafka ignores endpoints without that.

        Return False if that is not possible, as when this broker is cut off itself.
        """
        found = _first_success(topics)
        if found is None or self._settings().node_id not in self._image.brokers:
            return False
        topic, partitions, place = found
        name = topic if isinstance(topic, str) else self._replicas.topic_name(topic)
        if name is None:
            return False
        leader = self._replicas.leader_of(TopicPartition(name, partitions[place].partition))
        leader_id, _ = leader
        if leader_id == NO_NODE:
            return False
        partitions[place] = partitions[place]._replace(leader=leader)
        return True


def _first_success[Partition: (ProducedPartition, FetchedPartition)](
    topics: _Topics[Partition],
) -> tuple[Topic, list[Partition], int] | None:
    """Find a partition without an error. Return its topic, that topic's list, and its place."""
    for topic, partitions in topics:
        for place, partition in enumerate(partitions):
            if not partition.error_code:
                return topic, partitions, place
    return None
