"""Measures the progress of this broker's links and disks in each tick, and acts on it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.ids import BrokerEpoch, NodeId
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.links.probes import Prober
from raftlog.node.broker.links.reports import Reporter
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.metadata.entities import Broker
from raftlog.node.core.metadata.features import PROBES_FEATURE
from raftlog.node.core.progress import BROKEN_MS, PROBE_AFTER_MS, TICK_MS, Route
from raftlog.node.core.replication.links import BrokerLinks, Link, neighbours_of

NEW_LINKS_PER_TICK_MAX: Final = 4  # Each begins with a login.

logger = logging.getLogger(__name__)


class LinkWatch:
    """Watches unfenced brokers that answer probes. The others keep Kafka's timeouts."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        controller: ControllerRequests,
        takes_reports: Callable[[], bool],
        wants_reports: Callable[[], bool],
        channels: Sequence[BrokerChannels],
        on_isolation: Callable[[bool], None],
    ) -> None:
        """Prepare the watch. `start` begins it.

        Args:
            controller: A channel on which no slow request can delay a report.
            takes_reports: Tells whether the active controller knows RaftlogReportLinks.
            wants_reports: Tells whether its last response to a heartbeat has asked for reports.
            channels: Their requests over a broken link fail at once.
            on_isolation: Gets True when this broker becomes isolated, and False at the end.
        """
        self._environment = environment
        self._settings = settings
        self._replicas = replicas
        self._wants_reports = wants_reports
        self._channels = channels
        self._on_isolation = on_isolation
        # The controller's first response replaces this timeout.
        self._links = BrokerLinks(
            machine=settings.broker_machine or settings.node_id,
            session_timeout_ms=settings.broker_session_timeout_ms,
        )
        self._reporter = Reporter(
            self._links, replicas, controller, environment.clock, is_supported=takes_reports
        )
        self._probers: dict[NodeId, Prober] = {}
        self._epochs: dict[NodeId, BrokerEpoch] = {}  # The registration of each such broker.
        self._followed_offset = -1  # The metadata from which `_epochs` was made.
        self._neighbours: list[NodeId] = []
        self._broken: dict[NodeId, str] = {}
        self._background = BackgroundTasks()

    def start(self) -> None:
        self._replicas.disks.start()
        self._background.spawn(lasting(self._run, "watching the links to other brokers"))

    async def close(self) -> None:
        self._background.cancel()
        for prober in self._probers.values():
            prober.disconnect()
        await self._reporter.close()
        await self._background.wait()

    @property
    def is_judged(self) -> bool:
        """True if a controller asks for reports. One that judges disks does so during any hang."""
        return self._links.is_asked

    def unreachable(self) -> dict[NodeId, str]:
        """Return the brokers to which the link is broken, each with the last error."""
        return self._broken

    def silences_ms(self) -> dict[NodeId, int]:
        """Return for how long each broken link has been silent."""
        links = self._links.by_peer
        return {peer: link.silent_ms for peer, link in links.items() if link.is_broken}

    def is_silent(self, peer: NodeId) -> bool:
        """True if a probe of the peer is unanswered, although its process has not ended.

        False for a peer that is not watched. A fenced one is watched until the next tick.
        """
        link = self._links.by_peer.get(peer)
        return link is not None and not link.is_down and link.silent_ms >= PROBE_AFTER_MS

    async def _run(self) -> None:
        is_healthy = False
        while True:
            followed = self._replicas.leaders.followed()
            self._follow_brokers(followed)
            self._measure(followed)
            if self._wants_reports():
                self._links.note_asked()
            self._replicas.disks.tick(is_compared=self._links.is_asked)
            was_healthy = is_healthy
            is_healthy = self._links.is_healthy
            self._reporter.report_if_due(is_healthy=is_healthy)
            if not (is_healthy and was_healthy):
                await self._avoid_broken_links()
                await self._apply_isolation()
            # However long this takes, it counts as one tick.
            await self._sleep()

    async def _sleep(self) -> None:
        clock = self._environment.clock
        began_ms = clock.monotonic_ms()
        await asyncio.sleep(TICK_MS / 1000)
        now_ms = clock.monotonic_ms()
        self._links.overload.note_tick(slept_ms=now_ms - began_ms, now_ms=now_ms)

    def _follow_brokers(self, followed: frozenset[NodeId]) -> None:
        """Begin and end links. A broker that was fenced or restarted gets a new one."""
        image = self._replicas.image
        is_complete = len(self._probers) == len(self._epochs)
        if image.offset == self._followed_offset and is_complete:
            return
        self._followed_offset = image.offset
        listener = self._settings.inter_broker_listener_name
        epochs = {
            peer: broker.epoch
            for peer, broker in image.brokers.items()
            if peer != self._settings.node_id
            and not broker.fenced
            and PROBES_FEATURE in broker.features
            and listener in broker.endpoints
        }
        gone = [peer for peer in self._probers if epochs.get(peer) != self._epochs[peer]]
        self._epochs = epochs
        for peer in gone:
            self._probers.pop(peer).disconnect()
            del self._links.by_peer[peer]
            self._broken.pop(peer, None)

        self._neighbours = neighbours_of(self._settings.node_id, epochs)
        used = followed.union(*(each.used for each in self._channels))
        wanted = epochs.keys() & used.union(self._neighbours)
        for peer in sorted(wanted - self._probers.keys())[:NEW_LINKS_PER_TICK_MAX]:
            self._add_link(image.brokers[peer])

    def _add_link(self, broker: Broker) -> None:
        peer = broker.node_id
        endpoint = broker.endpoints[self._settings.inter_broker_listener_name]
        link = Link(machine=broker.machine, lag_ms_max=self._settings.replica_lag_time_max_ms)
        self._links.by_peer[peer] = link
        self._probers[peer] = Prober(
            self._environment.network,
            self._replicas.login,
            link,
            own_id=self._settings.node_id,
            peer_id=peer,
            address=(endpoint.host, endpoint.port),
            on_fenced=self._links.note_fenced,
            on_timeout=partial(self._replace_connections, peer, link),
            on_round_trip=partial(self._note_round_trip, peer),
        )

    def _note_round_trip(self, peer: NodeId, duration_ms: int) -> None:
        now_ms = self._environment.clock.monotonic_ms()
        self._links.round_trips.note(Route(peer), wait_ms=duration_ms, now_ms=now_ms)

    def _replace_connections(self, peer: NodeId, link: Link) -> None:
        """Close the other connections to a peer after that of the probes has died.

        A firewall may have forgotten them all. Each would otherwise wait for its own timeout.
        """
        # A retry can store a dead letter twice. So a raised session timeout keeps these open.
        if self._links.session_timeout_ms <= BROKEN_MS:
            for channels in self._channels:
                channels.disconnect(peer)
        if link.silent_ms >= BROKEN_MS:
            self._replicas.leaders.disconnect(peer)

    def _measure(self, followed: frozenset[NodeId]) -> None:
        """Let a tick pass, note the progress of fetches, and probe the links that have none."""
        links = self._links
        leaders = self._replicas.leaders
        is_cut_off = self._replicas.is_cut_off
        is_controller_back = links.is_cut_off and not is_cut_off
        links.advance(TICK_MS, is_cut_off=is_cut_off, followed=followed)
        for peer, link in links.by_peer.items():
            prober = self._probers[peer]
            # Only a probe may end an isolation: a fetch does not say that this broker is fenced.
            if leaders.check_progress(peer, TICK_MS) and not links.successors:
                link.note_progress()
            if is_controller_back and link.is_broken:
                prober.disconnect()  # The link may be repaired, too. Do not wait for a timeout.
            elif links.needs_probe(link, is_neighbour=peer in self._neighbours) or prober.is_idle:
                prober.probe(
                    is_padded=peer in followed or link.is_suspect,
                    # A firewall may keep old connections, and block new ones.
                    reconnects=leaders.fails_to_connect(peer),
                )

    async def _avoid_broken_links(self) -> None:
        links = self._links
        before = self._broken
        self._broken = {
            peer: self._probers[peer].problem
            for peer, link in links.by_peer.items()
            if link.is_broken
        }
        newly_broken = sorted(self._broken.keys() - before.keys())
        for peer in newly_broken:
            logger.warning("can't reach broker %d: %s", peer, self._broken[peer])
        for peer in sorted(before.keys() - self._broken.keys()):
            _log_repair(peer, links.by_peer[peer])

        for channels in self._channels:
            channels.set_unreachable(frozenset(self._broken))
        await self._replicas.leaders.avoid(links.unreliable_leaders())

    async def _apply_isolation(self) -> None:
        links = self._links
        image = self._replicas.image
        before = links.successors
        others = image.brokers.keys() - {self._settings.node_id}
        links.judge_isolation(metadata_offset=image.offset, others=others)
        if not links.successors and not before:
            return
        if not before:
            logger.warning(
                "this broker %s, and other brokers may have taken over its "
                "partitions: it refuses writes to those, and sends its clients away",
                "has lost the controller" if links.is_cut_off else "gets no new metadata",
            )
            self._on_isolation(True)
        elif not links.successors:
            logger.info("this broker is no longer isolated")
            self._on_isolation(False)
        # Repeat this in each tick, because metadata from before the cut may still change roles.
        await self._replicas.suspension.apply(links.successors)


def _log_repair(peer: NodeId, link: Link) -> None:
    if link.probation_ms:
        logger.warning(
            "broker %d answers again, but the link has failed repeatedly: "
            "this broker waits %d ms before it rejoins that broker's ISRs",
            peer,
            link.probation_ms,
        )
    else:
        logger.info("broker %d answers again", peer)
