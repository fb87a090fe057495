"""The leaders that this broker follows, each with its fetcher."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftlog.broker.replication.follower.first_loads import FirstLoads
from raftlog.broker.replication.follower.leader_fetcher import LeaderFetcher
from raftlog.broker.replication.partitions.hosted import HostedPartitions
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.replica_reads import ReplicaReads
from raftlog.broker.replication.set_aside.set_aside import SetAside
from raftlog.config.node import Settings
from raftlog.core.metadata.image import MetadataImage
from raftlog.core.replication.follower import FollowerState
from raftlog.core.replication.throttle import Throttle
from raftlog.environment import Environment
from raftlog.ids import NO_NODE, NodeId
from raftlog.network.peer_login import PeerLogin


class FollowedLeaders:
    """One `LeaderFetcher` for each other broker that leads partitions with a follower here."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        hosted: HostedPartitions,
        login: PeerLogin,
        throttle: Throttle,
        aside: SetAside,
        replica_reads: ReplicaReads,
        on_storage_error: Callable[[Partition, Exception], object],
    ) -> None:
        """`throttle` limits throttled partitions while they are not in sync."""
        self._environment = environment
        self._settings = settings
        self._hosted = hosted
        self._login = login
        self._throttle = throttle
        self.aside = aside
        self._replica_reads = replica_reads
        self._on_storage_error = on_storage_error
        self._fetchers: dict[NodeId, LeaderFetcher] = {}
        self._leader_of: dict[Partition, NodeId] = {}
        self._changed: dict[Partition, None] = {}
        self.first_loads = FirstLoads(environment.clock, hosted, self._delay_ended)
        self._closed = False

    def changed(self, partition: Partition) -> None:
        """Note that the partition was removed or has a new leader or leader epoch.

        Takes effect with the next `apply`.
        """
        self._changed[partition] = None

    def apply(self, image: MetadataImage) -> None:
        """Follow the new leaders of the changed partitions, at their endpoints in `image`."""
        if self._closed:
            return
        changed = self._changed
        self._changed = {}
        changed.update(dict.fromkeys(self.first_loads.take_needed()))
        own = image.brokers.get(self._hosted.node_id)
        is_stopping = (
            own is not None
            and own.in_controlled_shutdown
            and own.epoch == self._hosted.own_broker_epoch
        )
        for partition in changed:
            self._leave(partition)
            self.first_loads.note(partition)
            if (
                is_stopping
                and (state := image.partition(partition.name)) is not None
                and self._hosted.node_id not in state.isr
            ):
                # Stop fetching, as Kafka does. The replica can't join the ISR before the restart,
                # and its fetches would only add load to the new leader.
                continue
            following = partition.following
            if (
                following is not None
                and following.leader != NO_NODE
                and not partition.offline
                and partition not in self.first_loads
            ):
                self._follow(partition, following)
        for node_id, fetcher in list(self._fetchers.items()):
            if fetcher.is_idle and node_id not in image.brokers:
                del self._fetchers[node_id]
                fetcher.stop()
            else:
                fetcher.run(image.address_of(node_id, self._settings.inter_broker_listener_name))

    def unreachable(self) -> dict[NodeId, str]:
        """Return the leaders from which this broker can't fetch, each with the last error."""
        return {
            leader: fetcher.unreachable
            for leader, fetcher in self._fetchers.items()
            if fetcher.unreachable and not fetcher.is_idle
        }

    def _delay_ended(self, partition: Partition) -> None:
        self.changed(partition)
        self.apply(self._hosted.image)

    def abandon(self) -> None:
        self._closed = True
        self.first_loads.close()
        for fetcher in self._fetchers.values():
            fetcher.stop()

    def log_start_moved(self, partition: Partition) -> None:
        """Tell the leader that retention has moved the log start."""
        leader = self._leader_of.get(partition)
        if leader is not None:
            self._fetchers[leader].log_start_moved(partition)

    async def close(self) -> None:
        self.abandon()
        await asyncio.gather(*(fetcher.stopped() for fetcher in self._fetchers.values()))

    def _leave(self, partition: Partition) -> None:
        leader = self._leader_of.pop(partition, None)
        if leader is not None:
            self._fetchers[leader].remove(partition)

    def _follow(self, partition: Partition, following: FollowerState) -> None:
        fetcher = self._fetchers.get(following.leader)
        if fetcher is None:
            fetcher = LeaderFetcher(
                self._environment,
                self._settings,
                self._hosted,
                following.leader,
                self._login,
                self._throttle,
                self.aside,
                self._replica_reads,
                self._on_storage_error,
            )
            self._fetchers[following.leader] = fetcher
        fetcher.add(partition, following.leader_epoch)
        self._leader_of[partition] = following.leader
