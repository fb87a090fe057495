"""Asks every node whether it reaches the active controller.

A broker that is cut off has stale metadata, and sees no quorum although the others have one. So the
doctor believes only a broker that reaches the newest controller, if there is such a broker.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.addresses import Server
from raftlog.clients.admin.queries.cluster import (
    bootstrap_controllers,
    configured_voters,
    registered_brokers,
)
from raftlog.clients.admin.queries.quorum import clock_ahead_ms, describe_quorum, leader_time_ms
from raftlog.clients.connection.brokers import leaders_or_errors
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.known_brokers import Address, KnownBrokers
from raftlog.clients.connection.lookups import addresses_in, cluster_id_at
from raftlog.clients.connection.parallel import both, in_parallel
from raftlog.clients.connection.session import Session, parse_servers

from .checks.nodes import HEARD_MS, is_missing, is_stopped
from .connections import AnsweringBrokers, probe
from .facts import Broker, Clock, Facts, Quorum, Voter

# After this time, the active controller has heard of all voters that work.
NEW_LEADER_S: Final = 1.0
# No leader, not the leader, timed out, no coordinator, not the controller.
NO_CONTROLLER_CODES: Final = frozenset({5, 6, 7, 15, 41})
CONTROLLER_ENDPOINTS: Final = 2  # A type of endpoints in DescribeCluster.


class View(NamedTuple):
    """The quorum as one node sees it, and how far its leader's clock is ahead of this machine's."""

    quorum: Quorum
    epoch: int = -1
    ahead_ms: int | None = None


NO_CONTROLLER: Final = View(Quorum(-1, ()))


class Survey:
    """Fills in the brokers and the quorum of `facts`. Call `close` at the end.

    Afterwards, `metadata` is that of all topics, and `session` names the broker that has sent it.
    """

    def __init__(self, session: Session, facts: Facts, *, connections: int) -> None:
        self.session = session
        self.brokers = AnsweringBrokers(session)
        self.metadata: Any = None
        self._facts = facts
        self._connections = connections  # For each live broker.
        self._nodes: dict[int, Broker] = {}

    def close(self) -> None:
        self.brokers.close()

    def find_brokers(self, *, with_fenced: bool) -> None:
        """Connect to the brokers. Raises ClientError if there is not even metadata."""
        self._ask_for_metadata()
        self.brokers.known_leaders = leaders_or_errors(self.metadata)
        listed = [Broker(one.node_id, one.host, one.port) for one in self.metadata.brokers]
        connected, fenced = both(
            lambda: in_parallel(partial(self.brokers.connect, count=self._connections), listed),
            self._fenced_brokers,
        )
        nodes = {one.node_id: one for one in connected.values()}
        if with_fenced:
            if any(one.is_timed_out for one in nodes.values()):
                fenced = self._fenced_after_wait(fenced)
            fenced = list(in_parallel(partial(self._probe_fenced, nodes), fenced).values())
        # The metadata still lists a broker that was just fenced.
        nodes |= {one.node_id: one for one in fenced}
        self._facts.brokers = self._nodes = dict(sorted(nodes.items()))
        self.brokers.live = self._facts.live

    def _ask_for_metadata(self) -> None:
        given = self.session.addresses
        for server in self.session.known.best_first(given)[:-1]:
            try:
                self.brokers.client()
                break
            except Unreachable:
                raise
            except ClientError:  # One broker's bad certificate is a finding, so try the next.
                self.session.known.note_failure(server, is_silent=False)
        self.metadata = self.brokers.retry(self.brokers.metadata)
        client = self.brokers.metadata_client
        if client is not None and [client.server] != given:
            self._use(client.server)

    def _use(self, server: Address) -> None:
        self.session = replace(
            self.session, bootstrap_servers=str(Server(*server)), known=KnownBrokers()
        )

    def _fenced_brokers(self) -> list[Broker]:
        """Some clusters do not list the brokers that are down. Then the result is empty."""
        try:
            registered = registered_brokers(self.brokers)
        except ClientError:
            return []
        return [
            Broker(one.broker_id, one.host, one.port, is_fenced=True)
            for one in registered
            if getattr(one, "is_fenced", False) or one.broker_id not in addresses_in(self.metadata)
        ]

    def _fenced_after_wait(self, before: list[Broker]) -> list[Broker]:
        """Look again: a broker that has just failed was fenced while this machine waited for it."""
        fenced = self._fenced_brokers()
        if not set(fenced) - set(before):
            return before
        with suppress(ClientError):
            self.metadata = self.brokers.metadata()
            self.brokers.known_leaders = leaders_or_errors(self.metadata)
        return fenced

    def _probe_fenced(self, connected: Mapping[int, Broker], broker: Broker) -> Broker:
        if broker.node_id in connected:
            broker = connected[broker.node_id]._replace(is_fenced=True)
        # Another broker or another cluster may have its address by now.
        elif (broker.host, broker.port) not in addresses_in(self.metadata).values():
            broker = self.brokers.connect(broker, count=1)
        with suppress(ClientError):
            if cluster_id_at(self.brokers.client(broker.node_id)) == self.brokers.cluster_id:
                return broker._replace(runs_fenced=True)
        return broker

    def find_quorum(self) -> None:
        """Find the quorum, and the brokers that are cut off from it. Raises ClientError."""
        if not self.brokers.client().supports(ApiKey.DESCRIBE_QUORUM):
            return  # A cluster with ZooKeeper has no voters to check.
        # None stands for the broker that has sent the metadata.
        views = in_parallel(self._view_of, [None, *self._answering()])
        source = max(views, key=lambda node: views[node].epoch)
        view = views[source]
        if source is not None:
            self._start_again_at(self._nodes[source])
            views |= in_parallel(self._view_of, set(self._answering()) - views.keys())

        if view is NO_CONTROLLER:
            view = self._ask_controllers()
            suspects = self._answering()
        else:
            if any(is_missing(voter) for voter in view.quorum.voters):
                time.sleep(NEW_LEADER_S)  # The leader may have just been elected.
                view = max(self._view_of(None), view, key=lambda each: each.epoch)
            self._facts.voting = self._voting(view)
            # The heartbeats of live brokers arrive. They may have answered before an election.
            suspects = [node for node, broker in self._nodes.items() if broker.runs_fenced]
        for node in suspects:
            if views[node].epoch < view.epoch:
                self._nodes[node] = self._nodes[node]._replace(is_cut_off=True)

        self._facts.quorum = view.quorum
        if view.ahead_ms is not None:
            self._facts.clocks = [Clock(f"controller {view.quorum.leader}", view.ahead_ms)]

    def _voting(self, view: View) -> frozenset[int]:
        """Return the voters that the quorum hears, although they have no broker that answers."""
        replicas = {
            node
            for topic in self.metadata.topics
            for partition in topic.partitions
            for node in partition.replica_nodes
        }
        absent = replicas.union(self._nodes) - self._facts.live - set(self._answering())
        if not _heard_in(view) & absent:
            return frozenset()
        time.sleep(HEARD_MS / 1000)  # A node that has just failed seems to be heard until then.
        return frozenset(_heard_in(self._view_of(None)) & absent)

    def _answering(self) -> list[int]:
        fenced = [node for node, broker in self._nodes.items() if broker.runs_fenced]
        return [*self.brokers.node_ids(), *fenced]

    def _start_again_at(self, broker: Broker) -> None:
        self.close()
        self._use((broker.host, broker.port))
        self.brokers = AnsweringBrokers(self.session)
        self.find_brokers(with_fenced=True)

    def _view_of(self, node: int | None) -> View:
        asked_ms = wall_ms()
        try:
            return _view_in(self.brokers.describe_quorum(node), asked_ms=asked_ms)
        except Unreachable:
            # The broker answers other requests, so this one was waiting for a controller.
            return NO_CONTROLLER
        except ClientError as problem:
            if node is not None or _means_no_controller(problem):
                return NO_CONTROLLER
            raise

    def _ask_controllers(self) -> View:
        """Ask the controllers themselves. They may work although no broker here reaches them."""
        voters: dict[int, str] = {}
        addresses: list[str] = []
        for node in self.brokers.node_ids()[:1]:
            with suppress(ClientError):
                voters = configured_voters(self.brokers, node)
                addresses = list(voters.values()) or bootstrap_controllers(self.brokers, node)
        views = in_parallel(self._ask_controller, addresses)
        known = [view for view in views.values() if view is not None]
        newest = max([NO_CONTROLLER, *known], key=lambda view: view.epoch)
        if newest is not NO_CONTROLLER:
            return newest

        running = sorted(voters.keys() & self._answering())
        if 2 * len(running) > len(voters):
            return View(Quorum(-1, (), running=tuple(running)))
        # Without the list of voters, assume that the brokers are the controllers.
        nodes = list(voters or self._nodes)
        heard = {node for node, address in voters.items() if views[address] is not None}
        unheard = [node for node in nodes if node not in heard and self._is_unheard(node)]
        if 2 * len(unheard) > len(nodes):
            return View(Quorum(-1, (), unheard=tuple(unheard)))
        # A dynamic quorum's settings have no ids, so its controllers are named by their addresses.
        unasked = [address for address, view in views.items() if view is None]
        if not voters and 2 * len(unasked) > len(views):
            return View(Quorum(-1, (), unheard=tuple(unasked)))
        return NO_CONTROLLER

    def _is_unheard(self, node: int) -> bool:
        """True unless the node's broker answers, or is known not to run."""
        if node in self._answering():
            return False
        broker = self._nodes.get(node)
        return broker is None or not is_stopped(broker.host, broker.silence or "")

    def _ask_controller(self, address: str) -> View | None:
        """Return None if this machine can't find out whether the controller works."""
        try:
            server = parse_servers(address)[0]
            client = probe(self.session, (server.host, server.port))
            if isinstance(client, ClientError):
                return NO_CONTROLLER if is_stopped(server.host, str(client)) else None
            with client:
                asked_ms = wall_ms()
                view = _view_in(describe_quorum(client), asked_ms=asked_ms)
                cluster = client.request(
                    ApiKey.DESCRIBE_CLUSTER, {"endpoint_type": CONTROLLER_ENDPOINTS}
                )
        except ClientError as problem:
            return NO_CONTROLLER if _means_no_controller(problem) else None
        return view if cluster.cluster_id == self.brokers.cluster_id else None


def _heard_in(view: View) -> set[int]:
    return {
        voter.node_id
        for voter in view.quorum.voters
        if voter.silent_ms is not None and voter.silent_ms < HEARD_MS
    }


def _means_no_controller(problem: ClientError) -> bool:
    return isinstance(problem, Refused) and problem.code in NO_CONTROLLER_CODES


def _view_in(answer: Any, *, asked_ms: int) -> View:
    if answer.leader_id < 0:
        return NO_CONTROLLER
    quorum, ahead_ms = read_quorum(answer, asked_ms=asked_ms, answered_ms=wall_ms())
    return View(quorum, answer.leader_epoch, ahead_ms)


def read_quorum(answer: Any, *, asked_ms: int, answered_ms: int) -> tuple[Quorum, int | None]:
    """PURE. Return the quorum, and how far its leader's clock is ahead of this machine's.

    In a DescribeQuorum response, the leader's own entry has its current time. The other times are
    measured against that. Before Kafka 3.3 the response has no times, and the difference is None.
    """
    leader_ms = leader_time_ms(answer)
    if leader_ms is None:
        without_times = tuple(Voter(voter.replica_id) for voter in answer.current_voters)
        return Quorum(answer.leader_id, without_times), None

    def ago(timestamp_ms: int) -> int | None:
        return max(0, leader_ms - timestamp_ms) if timestamp_ms >= 0 else None

    voters = (
        Voter(
            voter.replica_id, ago(voter.last_fetch_timestamp), ago(voter.last_caught_up_timestamp)
        )
        for voter in answer.current_voters
    )
    ahead_ms = clock_ahead_ms(answer, asked_ms=asked_ms, answered_ms=answered_ms)
    return Quorum(answer.leader_id, tuple(voters)), ahead_ms
