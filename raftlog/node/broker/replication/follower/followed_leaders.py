"""The leaders that this broker follows, each with two fetchers.

One fetcher has the partitions that are up to date, and the other those with a backlog. On a slow
link, a large response takes many seconds, and writes with acks=all must not wait behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.broker.replication.follower.first_loads import FirstLoads, is_dispensable
from raftlog.node.broker.replication.follower.leader_fetcher import LeaderFetcher
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.set_aside.set_aside import SetAside
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.replication.follower import FollowerState
from raftlog.node.core.replication.throttle import Throttle
from raftlog.node.network.peer_login import PeerLogin

PARTITIONS_PER_SLICE: Final = 500  # Looked at in one turn of the event loop.


class Route(NamedTuple):
    """Names one fetcher."""

    leader: NodeId
    is_for_backlogs: bool


class FollowedLeaders:
    """Assigns each followed partition to at most one `LeaderFetcher`."""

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
        self._fetchers: dict[Route, LeaderFetcher] = {}
        self._routes: dict[Partition, Route] = {}
        self._avoided: frozenset[NodeId] = frozenset()  # The leaders with an unreliable link.
        self._waiting: dict[Partition, None] = {}  # They are not fetched, because of such a link.
        self._changed: dict[Partition, None] = {}
        self.first_loads = FirstLoads(environment.clock, hosted, self._delay_ended)
        self._closed = False

    def changed(self, partition: Partition) -> None:
        """Note that the partition was removed or has a new leader or leader epoch.

        Takes effect with the next `apply`.
        """
        self._changed[partition] = None

    def isr_changed(self, partition: Partition, *, has_left: bool) -> None:
        """Note a new ISR in the same leader epoch. `has_left` is True if this replica has left it.

        The caller must call `apply` afterwards.
        """
        route = self._routes.get(partition)
        if partition in self._waiting:
            self.changed(partition)
        elif route is None or self._is_stopping(self._hosted.image):
            return
        elif has_left or self._must_wait(partition, route.leader):
            self._reroute(partition, is_behind=True)
        elif partition.is_in_isr and route.is_for_backlogs:
            self._reroute(partition, is_behind=False)

    def apply(self, image: MetadataImage) -> None:
        """Follow the new leaders of the changed partitions, at their endpoints in `image`."""
        if self._closed:
            return
        changed = self._changed
        self._changed = {}
        changed.update(dict.fromkeys(self.first_loads.take_needed()))
        is_stopping = self._is_stopping(image)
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
                self._follow(partition, following, is_behind=not partition.is_in_isr)
        self._run_fetchers(image)

    def _is_stopping(self, image: MetadataImage) -> bool:
        own = image.brokers.get(self._hosted.node_id)
        return (
            own is not None
            and own.in_controlled_shutdown
            and own.epoch == self._hosted.own_broker_epoch
        )

    def unreachable(self) -> dict[NodeId, str]:
        """Return the leaders from which this broker can't fetch, each with the last error."""
        return {
            route.leader: fetcher.unreachable
            for route, fetcher in self._fetchers.items()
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
        route = self._routes.get(partition)
        if route is not None:
            self._fetchers[route].log_start_moved(partition)

    async def close(self) -> None:
        self.abandon()
        await asyncio.gather(*(fetcher.stopped() for fetcher in self._fetchers.values()))

    # --- Links ---

    def followed(self) -> frozenset[NodeId]:
        """Return the leaders from which this broker fetches."""
        return frozenset(
            route.leader for route, fetcher in self._fetchers.items() if not fetcher.is_idle
        )

    def check_progress(self, leader: NodeId, elapsed_ms: int) -> bool:
        """See `LeaderFetcher.check_progress`."""
        results = [fetcher.check_progress(elapsed_ms) for fetcher in self._fetchers_of(leader)]
        return any(results)

    def disconnect(self, leader: NodeId) -> None:
        for fetcher in self._fetchers_of(leader):
            fetcher.disconnect()

    def fails_to_connect(self, leader: NodeId) -> bool:
        return any(each.fails_to_connect and not each.is_idle for each in self._fetchers_of(leader))

    async def avoid(self, leaders: frozenset[NodeId]) -> None:
        """Stay out of the ISRs of these leaders, where they have enough members."""
        if leaders == self._avoided:
            return
        self._avoided = leaders
        partitions = [*self._routes, *self._waiting]
        for start in range(0, len(partitions), PARTITIONS_PER_SLICE):
            for partition in partitions[start : start + PARTITIONS_PER_SLICE]:
                self.isr_changed(partition, has_left=False)
            self.apply(self._hosted.image)
            await asyncio.sleep(0)

    def _must_wait(self, partition: Partition, leader: NodeId) -> bool:
        if leader not in self._avoided:
            return False
        state = self._hosted.image.partition(partition.name)
        return state is not None and is_dispensable(partition, state, self._hosted.node_id)

    # --- Routes ---

    def _fetchers_of(self, leader: NodeId) -> list[LeaderFetcher]:
        routes = (Route(leader, is_for_backlogs=False), Route(leader, is_for_backlogs=True))
        return [self._fetchers[route] for route in routes if route in self._fetchers]

    def _leave(self, partition: Partition) -> None:
        self._waiting.pop(partition, None)
        route = self._routes.pop(partition, None)
        if route is not None:
            self._fetchers[route].remove(partition)

    def _follow(self, partition: Partition, following: FollowerState, *, is_behind: bool) -> None:
        if self._must_wait(partition, following.leader):
            self._waiting[partition] = None
            return
        if not self._fetchers_of(following.leader):
            self._add_fetchers(following.leader)
        route = self._route_for(following.leader, is_behind=is_behind)
        self._fetchers[route].add(partition, following.leader_epoch)
        self._routes[partition] = route

    def _route_for(self, leader: NodeId, *, is_behind: bool) -> Route:
        """A backlog shares the first connection if the leader refuses a second one."""
        is_refused = self._fetchers[Route(leader, is_for_backlogs=True)].is_refused
        return Route(leader, is_for_backlogs=is_behind and not is_refused)

    def _swap(self, route: Route, partitions: list[Partition]) -> None:
        """Move partitions from one fetcher of a leader to the other."""
        is_behind = not route.is_for_backlogs
        if self._route_for(route.leader, is_behind=is_behind) == route:
            return
        for partition in partitions:
            self._reroute(partition, is_behind=is_behind)
        self._run_fetchers(self._hosted.image)

    def _reroute(self, partition: Partition, *, is_behind: bool) -> None:
        """Choose the fetcher of a partition again, within its leader epoch."""
        route = self._routes.get(partition)
        if route is None or partition.following is None or partition in self._changed:
            return
        former = self._fetchers[route]
        if former.is_repairing(partition):
            return  # Nothing else may change the log meanwhile. The next response moves it.
        self._leave(partition)
        self._follow(partition, partition.following, is_behind=is_behind)
        if partition in self._routes:
            # An old fetch may reach the leader after a new one, and leave an outdated offset there.
            fetcher = self._fetchers[self._routes[partition]]
            former.after_responses(partial(fetcher.report_again, partition))

    def _add_fetchers(self, leader: NodeId) -> None:
        for is_for_backlogs in (False, True):
            route = Route(leader, is_for_backlogs)
            self._fetchers[route] = LeaderFetcher(
                self._environment,
                self._settings,
                self._hosted,
                leader,
                self._login,
                self._throttle,
                self.aside,
                self._replica_reads,
                self._on_storage_error,
                is_for_backlogs=is_for_backlogs,
                on_misplaced=partial(self._swap, route),
            )

    def _run_fetchers(self, image: MetadataImage) -> None:
        if self._closed:
            return
        followed = self.followed()
        for route, fetcher in list(self._fetchers.items()):
            if route.leader not in followed and route.leader not in image.brokers:
                del self._fetchers[route]
                fetcher.stop()
            else:
                fetcher.run(
                    image.address_of(route.leader, self._settings.inter_broker_listener_name),
                    stays_connected=route.leader in followed,
                )
