"""Tracks which brokers are alive, and fences the others.

A broker is fenced in four cases:

1. It sends no heartbeat for the length of its session (see node/core/controller/sessions.py).
2. Its heartbeat connection closes, and it does not reconnect within RECONNECT_GRACE_MS. This does
   not apply if the broker closed the connection because this controller did not answer.
3. It runs in the process of a voter, and this controller has contact with neither of them shortly
   after it became active or lost its connection to that voter.
4. It shares a machine with a voter that died just before this controller became active, and no
   broker of that machine has connected since. The controller waits for it only a little longer than
   the brokers of other machines needed, or than the election took.

Needless fencing moves leaders, and so adds load to a cluster that is slow already. So the sessions
are extended when the controller itself was paused, and a machine whose brokers were late but alive
gets longer timeouts (see node/core/controller/patience.py). While this controller's own machine is
overloaded, all brokers get the longest timeouts: they may share it, as containers on a laptop do.
A controller that most nodes can't reach resigns instead of fencing them. After more than 2 s
without a quorum, every broker gets a whole session, unless its process was seen to end: the silence
may have been an outage of the network.

A cluster's only broker is not fenced by the controller of its own process. The broker is alive if
that controller is, and no other broker could take over.

Case 4 also applies if only the voter has crashed, and all other brokers of its machine pause for
0.4 s or more just then. They are fenced until they connect, and no record is lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.ids import NO_NODE, BrokerEpoch, NodeId, Offset
from raftlog.node.controller.decisions import Decisions
from raftlog.node.controller.timers import Timers
from raftlog.node.core.controller import brokers
from raftlog.node.core.controller.judge import Liveness
from raftlog.node.core.controller.patience import Patience
from raftlog.node.core.controller.sessions import (
    HEARTBEAT_FEATURE,
    HEARTBEAT_TIMEOUT_MS_MIN,
    SILENT_MS_MIN,
    BrokerSession,
    BrokerSessions,
    timeout_ms_of,
)
from raftlog.node.core.decision import Deciding
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import Broker, FeatureRange
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.overload import Overload
from raftlog.node.core.progress import TICK_MS
from raftlog.node.quorum.states import Leadership, VoterProgress

# Time to reconnect for a broker whose heartbeat connection has closed.
RECONNECT_GRACE_MS: Final = 200
# Time for brokers to find a new active controller before it fences any of them.
ACTIVATION_GRACE_MS: Final = 100
# The same, if the new controller has had no contact with the voter in the broker's process.
UNHEARD_GRACE_MS: Final = 400
# A broker that closes its connection after waiting this long for an answer is assumed to be alive.
ANSWER_LATE_MS: Final = 500
SESSION_CHECK_MS: Final = 100
MACHINE_CHECK_MS: Final = 25
# This controller counts as paused if it has missed this many session checks.
LATE_CHECKS: Final = 3
# Time to reconnect after a pause of this controller, during which brokers closed their connections.
PAUSE_GRACE_MS: Final = 1500
# The first session of a broker that is not a voter is this many times as long as usual, because the
# broker has to find the new active controller.
FIRST_SESSION_FACTOR: Final = 2
CLIENTS_HEAD_START_MS: Final = 1000  # Clients need about this long to leave an isolated broker.
LATE_SHARE: Final = 0.75  # A heartbeat is late after this share of the session.

logger = logging.getLogger(__name__)


class Voters(Protocol):
    """The part of `quorum.Quorum` that knows the other voters."""

    def describe(self) -> Sequence[VoterProgress]: ...


class Connection(Protocol):
    """The part of a connection that fencing uses."""

    def on_close(self, callback: Callable[[], None]) -> None: ...


class _CloseTime(NamedTuple):
    """When a connection closed, by both clocks. The quorum reports its contacts in wall time."""

    monotonic_ms: int
    wall_ms: int


class Fencing:
    """Registers brokers, answers their heartbeats, and fences them.

    `begin` starts it when this controller becomes active.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        *,
        cluster_id: str,
        decisions: Decisions,
        timers: Timers,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._cluster_id = cluster_id
        self._decisions = decisions
        self._timers = timers
        self._voters: Voters | None = None
        self._sessions = BrokerSessions()
        self._witness = decisions.restarts.complete_replicas
        self._silence_timeouts = Patience(limit_ms=settings.broker_session_timeout_ms)
        self._reconnect_timeouts = Patience(limit_ms=settings.broker_session_timeout_ms)
        self._overload = Overload()
        # They also run on a standby, because an overload can cause an election.
        self._ticks = Timers()
        self._ticked_ms: int | None = None

        self._checked_ms = 0  # The time of the last session check.
        self._was_paused = False  # The last session check extended the sessions.
        self._pause_grace_until_ms = 0
        # The decisions that fence brokers. With thousands of partitions, one takes a while.
        self._being_fenced: dict[NodeId, asyncio.Future[None]] = {}
        self._connections: dict[Connection, tuple[NodeId, BrokerEpoch]] = {}
        # The answer to the latest heartbeat of each connection, and when that heartbeat arrived.
        self._last_heartbeats: dict[Connection, tuple[asyncio.Future[Any], int]] = {}
        self._peers_closed: dict[NodeId, _CloseTime] = {}
        self._has_known_leader = False
        self._leader_lost_ms: int | None = None  # Since when this voter has known no leader.
        # The brokers that may have been silent only because there was no quorum.
        self._silent_during_outage: frozenset[NodeId] = frozenset()

        # The image at activation. It is kept until each of its brokers is heard from or fenced.
        self._initial_image: MetadataImage | None = None
        # The brokers of that image that have sent no request to this controller yet.
        self._unheard: dict[NodeId, BrokerEpoch] = {}
        self._began_ms = 0
        # When a broker last left `_unheard`.
        self._last_arrival_ms = 0

    def attach(self, voters: Voters) -> None:
        """Set the quorum to ask about other voters."""
        self._voters = voters

    def note_leadership(self, leadership: Leadership) -> None:
        """Note the quorum's leader. If this controller has become active, call `begin` first."""
        if self._ticked_ms is None:
            self._ticked_ms = self._clock.monotonic_ms()
            self._ticks.every(TICK_MS, self._tick)
        if leadership.leader_id == NO_NODE:
            if self._leader_lost_ms is None and self._has_known_leader:
                self._leader_lost_ms = self._clock.monotonic_ms()
        elif leadership.active or leadership.leader_id != self._settings.node_id:
            self._has_known_leader = True
            self._leader_lost_ms = None

    def close(self) -> None:
        """Stop measuring the overload, for good."""
        self._ticked_ms = self._clock.monotonic_ms()
        self._ticks.cancel()

    def _tick(self) -> None:
        assert self._ticked_ms is not None
        now_ms = self._clock.monotonic_ms()
        was_overloaded = self._overload.is_present(now_ms=now_ms)
        self._overload.note_tick(slept_ms=now_ms - self._ticked_ms, now_ms=now_ms)
        self._ticked_ms = now_ms
        timeout_ms = self._overload_timeout_ms()
        if timeout_ms and not was_overloaded and self._decisions.image is not None:
            self._sessions.allow(timeout_ms)
            logger.info("this machine is overloaded: brokers may be silent for %d ms", timeout_ms)

    def _overload_timeout_ms(self) -> int:
        """Return how long any broker may be late because this machine is overloaded, or 0."""
        is_overloaded = self._overload.is_present(now_ms=self._clock.monotonic_ms())
        return self._settings.broker_session_timeout_ms if is_overloaded else 0

    def _silent_in_outage(self, image: MetadataImage, now_ms: int) -> frozenset[NodeId]:
        """Return the brokers that may have been silent only because this node had no quorum."""
        lost_ms = self._leader_lost_ms
        if lost_ms is None or now_ms - lost_ms <= SILENT_MS_MIN:
            return frozenset()
        return frozenset(image.brokers.keys() - self._ended_with_leader())

    def _ended_with_leader(self) -> set[NodeId]:
        """Return the voters whose process was seen to end when the quorum lost its leader."""
        lost_ms = self._leader_lost_ms
        if lost_ms is None:
            return set()
        # The end of a process closes its connection at once. An outage does so after a timeout.
        # A process that ended still earlier was fenced then, or has been restarted.
        return {
            node_id
            for node_id, closed in self._peers_closed.items()
            if lost_ms - SILENT_MS_MIN <= closed.monotonic_ms <= lost_ms + RECONNECT_GRACE_MS
        }

    def begin(self, image: MetadataImage) -> None:
        """Give each broker a new session."""
        now_ms = self._clock.monotonic_ms()
        self._checked_ms = now_ms
        self._began_ms = now_ms
        self._last_arrival_ms = now_ms
        self._initial_image = image
        self._unheard = {broker.node_id: broker.epoch for broker in image.brokers.values()}
        self._silent_during_outage = self._silent_in_outage(image, now_ms)

        silent_ms = self._silent_ms()
        self._sessions.restart(
            (broker.node_id, self._first_session(broker, now_ms, silent_ms))
            for broker in image.brokers.values()
        )
        self._timers.every(
            min(SESSION_CHECK_MS, self._settings.broker_session_timeout_ms), self._fence_silent
        )
        assert self._voters is not None
        for voter in self._voters.describe():
            self._watch_voter(voter.node_id, now_ms)

    def _silent_ms(self) -> dict[NodeId, int]:
        """Return how long the other voters have been silent, except those never heard from."""
        assert self._voters is not None
        now_ms = self._clock.wall_ms()
        others = (
            voter for voter in self._voters.describe() if voter.node_id != self._settings.node_id
        )
        return {
            voter.node_id: max(now_ms - voter.last_fetch_ms, 0)
            for voter in others
            if voter.last_fetch_ms >= 0
        }

    def _first_session(
        self, broker: Broker, now_ms: int, silent_ms: Mapping[NodeId, int]
    ) -> BrokerSession:
        """Return the session of a broker at a new active controller.

        The silence of a voter counts from its last Raft message: the previous active controller may
        have died, and its broker with it.
        """
        timeout_ms = self._timeout_ms(broker)
        if broker.node_id in silent_ms and broker.node_id not in self._silent_during_outage:
            # Leave the broker UNHEARD_GRACE_MS of its session to find this controller.
            elapsed_ms = min(silent_ms[broker.node_id], max(timeout_ms - UNHEARD_GRACE_MS, 0))
            return BrokerSession(broker.epoch, now_ms - elapsed_ms, timeout_ms)
        return BrokerSession(broker.epoch, now_ms, FIRST_SESSION_FACTOR * timeout_ms)

    def _timeout_ms(self, broker: Broker) -> int:
        """Return how long a broker may be silent."""
        usual_ms = max(timeout_ms_of(broker.features, self._settings), self._overload_timeout_ms())
        return self._silence_timeouts.allowed_ms(
            broker.machine, usual_ms=usual_ms, now_ms=self._clock.monotonic_ms()
        )

    def isolation_ms(self, broker: Broker) -> int:
        """Return the session timeout that a broker should assume when it is cut off.

        If it sent its clients away long before it is fenced, they would have nowhere to go.
        """
        usual_ms = timeout_ms_of(broker.features, self._settings)
        return max(usual_ms, self._timeout_ms(broker) - CLIENTS_HEAD_START_MS)

    def _reconnect_ms(self, node_id: NodeId) -> int:
        """Return how long a broker may take to reconnect."""
        image = self._decisions.image
        if image is None or node_id not in image.brokers:
            return RECONNECT_GRACE_MS
        machine = image.brokers[node_id].machine
        return self._reconnect_timeouts.allowed_ms(
            machine, usual_ms=RECONNECT_GRACE_MS, now_ms=self._clock.monotonic_ms()
        )

    def _adapt_timeouts(self, broker: Broker, session: BrokerSession, now_ms: int) -> None:
        """Give a broker's machine more time if this heartbeat is late."""
        silent_ms = now_ms - session.contact_ms
        usual_ms = timeout_ms_of(broker.features, self._settings)
        # A first heartbeat is not late just because the broker had to find this controller.
        is_searching = not session.heard and silent_ms < session.timeout_ms
        if not is_searching and self._silence_timeouts.learn(
            broker.machine, delay_ms=silent_ms, usual_ms=usual_ms, now_ms=now_ms
        ):
            line = (
                "broker %d is alive after %d ms of silence: its machine may be overloaded, "
                "and may now be silent for %d ms"
            )
            logger.warning(line, broker.node_id, silent_ms, self._timeout_ms(broker))

        if session.closed_ms is None:
            return
        away_ms = now_ms - session.closed_ms
        session.closed_ms = None
        if self._reconnect_timeouts.learn(
            broker.machine, delay_ms=away_ms, usual_ms=RECONNECT_GRACE_MS, now_ms=now_ms
        ):
            line = (
                "broker %d has reconnected after %d ms: its machine may be overloaded, "
                "and may now take %d ms for that"
            )
            logger.warning(line, broker.node_id, away_ms, self._reconnect_ms(broker.node_id))

    def note_cut(self, broker: Broker) -> None:
        """Take back the extra time of a machine whose link has failed, and that was not overloaded.

        With that time, each further failure of the link would stop writes for its whole length.
        """
        if self._silence_timeouts.forget(broker.machine):
            logger.info("broker %d was cut off, and gets no extra time for that", broker.node_id)

    def _mark_heard(self, node_id: NodeId, epoch: BrokerEpoch) -> None:
        if self._unheard.get(node_id) == epoch:
            del self._unheard[node_id]
            self._last_arrival_ms = self._clock.monotonic_ms()

    def end(self) -> None:
        """Forget the connections. The owner cancels the timers."""
        self._initial_image = None
        self._connections.clear()
        self._last_heartbeats.clear()

    def decide_register(
        self, image: MetadataImage, request: Any
    ) -> Deciding[r.MetadataRecord, dict[str, Any]]:
        """Decide BrokerRegistration, and begin a session.

        Raises what `brokers.decide_register` raises.
        """
        now_ms = self._clock.monotonic_ms()
        assert self._voters is not None
        # The quorum itself refuses a second process with the id of a voter.
        is_voter = any(voter.node_id == request.broker_id for voter in self._voters.describe())
        is_rival = not is_voter and brokers.is_rival(image, request)
        decision = yield from brokers.decide_register(
            image,
            request,
            settings=self._settings,
            cluster_id=self._cluster_id,
            next_offset=image.offset,
            session_alive=self._sessions.is_held(
                request.broker_id,
                now_ms=now_ms,
                is_rival=is_rival,
                incarnation_id=request.incarnation_id,
            ),
            witness=self._witness,
        )

        self._mark_heard(request.broker_id, decision.reply["broker_epoch"])
        features = {
            feature.name: FeatureRange(feature.min_supported_version, feature.max_supported_version)
            for feature in request.features
        }
        timeout_ms = timeout_ms_of(features, self._settings)
        self._sessions.touch(
            request.broker_id,
            decision.reply["broker_epoch"],
            now_ms=now_ms,
            timeout_ms=timeout_ms,
            incarnation_id=request.incarnation_id,
        )
        logger.info(
            "broker %d registered with epoch %d", request.broker_id, decision.reply["broker_epoch"]
        )
        return decision

    def decide_heartbeat(
        self, image: MetadataImage, request: Any, *, registration_offset: Offset
    ) -> Deciding[r.MetadataRecord, dict[str, Any]]:
        """Decide BrokerHeartbeat, and renew the session.

        Raises what `brokers.decide_heartbeat` raises.
        """
        node_id = request.broker_id
        decision = yield from brokers.decide_heartbeat(
            image, request, settings=self._settings, registration_offset=registration_offset
        )
        self._mark_heard(node_id, request.broker_epoch)
        broker = image.brokers[node_id]
        timeout_ms = self._timeout_ms(broker)
        self._sessions.touch(
            node_id,
            request.broker_epoch,
            now_ms=self._clock.monotonic_ms(),
            timeout_ms=timeout_ms,
            incarnation_id=broker.incarnation_id,
        )
        was_fenced = broker.fenced
        if was_fenced != decision.reply["is_fenced"]:
            # Yield before logging. `Decisions` may run the first step only to see whether the
            # heartbeat changes nothing, and then start again.
            yield
            logger.info(
                "broker %d is %s",
                node_id,
                "unfenced" if was_fenced else "fenced at its own request",
            )
        return decision

    def note_heartbeat(self, node_id: NodeId, epoch: BrokerEpoch) -> None:
        """Renew a session when a heartbeat arrives.

        Its decision may have to wait for others, for longer than the session lasts.
        """
        session = self._sessions.get(node_id)
        image = self._decisions.image
        if image is None or session is None or session.epoch != epoch:
            return
        now_ms = self._clock.monotonic_ms()
        broker = image.brokers.get(node_id)
        # After a pause of this controller, all heartbeats look late.
        if broker is not None and (broker.fenced or not self._paused_ms(now_ms)):
            self._adapt_timeouts(broker, session, now_ms)
        ends_outage = not session.heard and node_id in self._silent_during_outage
        if broker is not None and (
            broker.fenced or ends_outage or self._is_late(broker, session, now_ms)
        ):
            session.unsteady_ms = now_ms
        session.earlier_request_ms = session.request_ms
        session.contact_ms = session.request_ms = now_ms

    def _is_late(self, broker: Broker, session: BrokerSession, now_ms: int) -> bool:
        """True if the broker has been silent for most of an ordinary session."""
        usual_ms = timeout_ms_of(broker.features, self._settings)
        return session.heard and now_ms - session.request_ms >= LATE_SHARE * usual_ms

    def live_brokers(self, image: MetadataImage) -> dict[NodeId, Liveness]:
        """Return the unfenced brokers whose last heartbeat is recent."""
        now_ms = self._clock.monotonic_ms()
        live = {}
        for node_id, broker in image.brokers.items():
            session = self._sessions.get(node_id)
            if session is None or not session.heard or session.gone or broker.fenced:
                continue
            if not self._is_late(broker, session, now_ms):
                live[node_id] = Liveness(
                    steady_ms=now_ms - session.unsteady_ms,
                    timeout_ms=self._timeout_ms(broker),
                    usual_timeout_ms=timeout_ms_of(broker.features, self._settings),
                )
        return live

    def track(
        self,
        connection: Connection,
        node_id: NodeId,
        epoch: BrokerEpoch,
        answer: asyncio.Future[Any],
    ) -> None:
        """Note that the heartbeats of this broker use this connection.

        `answer` is the future of the reply to the latest heartbeat.
        """
        self._last_heartbeats[connection] = (answer, self._clock.monotonic_ms())
        before = self._connections.get(connection)
        if before == (node_id, epoch):
            return
        self._connections[connection] = (node_id, epoch)
        session = self._sessions.get(node_id)
        assert session is not None
        session.connected += 1
        if before is None:
            connection.on_close(lambda: self._connection_closed(connection))

    def _connection_closed(self, connection: Connection) -> None:
        """Start the reconnect timeout if this was the broker's last heartbeat connection."""
        tracked = self._connections.pop(connection, None)
        answer, asked_ms = self._last_heartbeats.pop(connection, (None, 0))
        if tracked is None:
            return
        is_late = (
            answer is not None
            and not answer.done()
            and self._clock.monotonic_ms() - asked_ms >= ANSWER_LATE_MS
        )
        node_id, epoch = tracked
        session = self._sessions.get(node_id)
        if session is None or session.epoch != epoch:
            return
        session.connected -= 1
        if session.connected != 0:
            return

        session.gone = True
        # A broker that gave up waiting for an answer is alive. Fencing it because this controller
        # is slow would cause even more work.
        if not is_late:
            session.closed_ms = self._clock.monotonic_ms()
            self._fence_unless_reconnected(node_id, epoch)

    def _fence_unless_reconnected(self, node_id: NodeId, epoch: BrokerEpoch) -> None:
        """Fence a broker that has no heartbeat connection, unless it reconnects in time."""
        if self._decisions.image is None:
            return
        closed_ms = self._clock.monotonic_ms()
        grace_ms = self._reconnect_ms(node_id)
        last = self._sessions.get(node_id)
        broker = self._decisions.image.brokers.get(node_id)
        if last is not None and broker is not None and _has_timed_out(broker, last, closed_ms):
            grace_ms = max(grace_ms, PAUSE_GRACE_MS)
        # If the last two heartbeats came promptly, no timeout has closed the connection.
        if last is not None and closed_ms - last.earlier_request_ms >= HEARTBEAT_TIMEOUT_MS_MIN:
            grace_ms = max(grace_ms, self._overload_timeout_ms())

        def check() -> None:
            session = self._sessions.get(node_id)
            if (
                session is None
                or session.epoch != epoch
                or session.connected > 0
                or session.request_ms > closed_ms
            ):
                return
            # Without a request, only a pause of this controller moves `contact_ms`. Wait again.
            if session.contact_ms > closed_ms:
                self._fence_unless_reconnected(node_id, epoch)
                return
            session.lost = True
            self._fence(
                node_id, f"its connection closed, and it did not reconnect within {grace_ms} ms"
            )

        if self._paused_ms(closed_ms):
            pause_grace_ms = PAUSE_GRACE_MS
        else:
            pause_grace_ms = self._pause_grace_until_ms - closed_ms
        self._timers.after(max(grace_ms, pause_grace_ms), check)

    def _fence(self, node_id: NodeId, reason: str) -> None:
        assert self._decisions.image is not None
        broker = self._decisions.image.brokers.get(node_id)
        if (
            broker is None
            or broker.fenced
            or self._is_lone_own_broker(self._decisions.image, node_id)
            or (node_id in self._being_fenced and not self._being_fenced[node_id].done())
        ):
            return
        logger.warning("fencing broker %d: %s", node_id, reason)
        self._being_fenced[node_id] = self._decisions.submit_own(
            lambda image: brokers.decide_fence(
                image, node_id, settings=self._settings, witness=self._witness, reason=reason
            )
        )

    def _is_lone_own_broker(self, image: MetadataImage, node_id: NodeId) -> bool:
        """True if the cluster's only broker runs in this process."""
        session = self._sessions.get(node_id)
        return (
            node_id == self._settings.node_id
            and self._settings.is_broker
            and len(image.brokers) == 1
            # Until its first request, the registration may be that of an earlier process.
            and session is not None
            and session.heard
        )

    def _paused_ms(self, now_ms: int) -> int:
        """Return for how long this process has not run, 0 if it works normally.

        After such a pause, heartbeats may be waiting unread in its sockets.
        """
        silence_ms = now_ms - self._checked_ms
        return silence_ms if silence_ms > LATE_CHECKS * SESSION_CHECK_MS else 0

    def _fence_silent(self) -> None:
        """Fence the brokers whose session has timed out."""
        assert self._decisions.image is not None
        now_ms = self._clock.monotonic_ms()
        # Never extend the sessions twice in a row. Otherwise a controller that is always late would
        # never fence a broker.
        self._was_paused = not self._was_paused and self._paused_ms(now_ms) > 0
        if self._was_paused:
            self._sessions.prolong(self._paused_ms(now_ms), now_ms=now_ms)
            self._pause_grace_until_ms = now_ms + PAUSE_GRACE_MS
        self._checked_ms = now_ms

        registered = self._decisions.image.brokers
        unfenced = [broker.node_id for broker in registered.values() if not broker.fenced]
        if self._initial_image is not None and not any(
            self._unheard.get(node_id) == registered[node_id].epoch for node_id in unfenced
        ):
            self._initial_image = None

        expired = self._sessions.expired(unfenced, now_ms=now_ms)
        if expired and self._is_unreachable(self._decisions.image):
            logger.warning(
                "most nodes run, but their heartbeats do not arrive: this controller resigns. "
                "Check that its controller port is open to them, and that they are not stalled"
            )
            self._decisions.resign("brokers can't reach this controller")
            return
        for node_id in expired:
            session = self._sessions.get(node_id)
            if session is None:
                self._fence(node_id, "no session")
            else:
                self._fence(node_id, f"no heartbeat for {now_ms - session.contact_ms} ms")

    def _is_unreachable(self, image: MetadataImage) -> bool:
        """True if heartbeats are missing because other nodes can't connect to this one.

        Raft can continue on connections that this node has opened. Another controller then serves
        the cluster better than fencing most of it.
        """
        live = self.live_brokers(image)
        own_id = self._settings.node_id
        if own_id not in image.brokers:
            return self._have_all_fallen_silent(image)
        # After a restart of the whole cluster, the other brokers may still be loading their logs.
        if own_id not in live or self._is_cluster_starting():
            return False
        assert self._voters is not None
        voters = {voter.node_id for voter in self._voters.describe()}
        missing = (voters & image.brokers.keys()) - live.keys()
        if 2 * len(missing) <= len(voters):
            return False
        return any(
            silent_ms < UNHEARD_GRACE_MS and self._owes_heartbeat(image.brokers[node_id])
            for node_id, silent_ms in self._silent_ms().items()
            if node_id in missing
        )

    def _have_all_fallen_silent(self, image: MetadataImage) -> bool:
        """True if several brokers have reached this controller, and now only other voters do."""
        unfenced = [broker for broker in image.brokers.values() if not broker.fenced]
        return (
            len(unfenced) > 1
            and self._initial_image is None
            and all(map(self._owes_heartbeat, unfenced))
            and any(silent_ms < UNHEARD_GRACE_MS for silent_ms in self._silent_ms().values())
        )

    def _is_cluster_starting(self) -> bool:
        """True if this node's broker has restarted, and other ones have not been heard yet."""
        return self._initial_image is not None and self._settings.node_id in self._unheard

    def _owes_heartbeat(self, broker: Broker) -> bool:
        """True if a broker is neither fenced nor disconnected, and its heartbeat is late."""
        session = self._sessions.get(broker.node_id)
        if session is None or session.gone or broker.fenced:
            return False
        return self._clock.monotonic_ms() - session.contact_ms >= LATE_SHARE * session.timeout_ms

    def peer_closed(self, node_id: NodeId) -> None:
        """Note that the connection to another voter was lost.

        Its process may have died, and the broker with it.
        """
        now_ms = self._clock.monotonic_ms()
        self._peers_closed[node_id] = _CloseTime(now_ms, self._clock.wall_ms())
        if self._decisions.image is not None:
            self._watch_voter(node_id, now_ms)

    def _watch_voter(self, node_id: NodeId, since_ms: int) -> None:
        """Fence a voter's broker soon, unless one of the two is heard from after `since_ms`."""
        has_outage_grace = node_id in self._silent_during_outage and node_id in self._unheard
        if node_id == self._settings.node_id or has_outage_grace:
            return
        closed = self._peers_closed.get(node_id)
        if closed is None:
            delay_ms = UNHEARD_GRACE_MS
        else:
            delay_ms = max(ACTIVATION_GRACE_MS, closed.monotonic_ms + RECONNECT_GRACE_MS - since_ms)
        # Add the extra time that an overloaded machine gets.
        delay_ms += self._reconnect_ms(node_id) - RECONNECT_GRACE_MS
        if node_id not in self._ended_with_leader():
            delay_ms = max(delay_ms, self._overload_timeout_ms())
        self._timers.after(delay_ms, lambda: self._fence_unless_heard(node_id, since_ms=since_ms))

    def _fence_unless_heard(self, node_id: NodeId, *, since_ms: int) -> None:
        assert self._voters is not None
        session = self._sessions.get(node_id)
        if (
            session is None
            or session.connected > 0
            or (session.heard and session.contact_ms > since_ms)
        ):
            return

        # A Raft message after the connection closed shows that the process is alive.
        closed = self._peers_closed.get(node_id)
        heard_ms = next(
            (voter.last_fetch_ms for voter in self._voters.describe() if voter.node_id == node_id),
            -1,
        )
        if heard_ms >= 0 and (closed is None or heard_ms > closed.wall_ms):
            return

        session.lost = True
        session.closed_ms = since_ms
        # A connection that closed at most SILENT_MS_MIN before the election counts as its cause.
        has_just_died = (
            closed is not None
            and self._began_ms - SILENT_MS_MIN <= closed.monotonic_ms <= self._began_ms
        )
        if has_just_died and self._initial_image is not None and node_id in self._unheard:
            self._watch_machine(self._initial_image, node_id)
        self._fence(
            node_id, "the connection to its node was lost, and it has sent no heartbeat since"
        )

    def _watch_machine(self, initial: MetadataImage, voter_id: NodeId) -> None:
        """Fence the other brokers on the machine of a dead voter once they are overdue.

        If one of them is connected, the machine is alive, and their normal sessions apply.
        """
        assert self._voters is not None
        machine = initial.brokers[voter_id].machine
        voters = {voter.node_id for voter in self._voters.describe()}
        non_voters = [
            broker
            for broker in initial.brokers.values()
            if not broker.fenced and broker.node_id not in voters
        ]
        neighbours = [broker.node_id for broker in non_voters if broker.machine == machine]
        others = [broker.node_id for broker in non_voters if broker.machine != machine]
        election_ms = self._began_ms - self._peers_closed[voter_id].monotonic_ms

        def check() -> None:
            sessions = {
                node_id: session
                for node_id in neighbours
                if (session := self._sessions.get(node_id)) is not None
            }
            missing = [node_id for node_id in sessions if node_id in self._unheard]
            if (
                not missing
                or self._initial_image is None
                or any(session.connected for session in sessions.values())
            ):
                return
            if not self._have_others_arrived(others, election_ms):
                self._timers.after(MACHINE_CHECK_MS, check)
                return
            for node_id in missing:
                sessions[node_id].lost = True
                self._fence(
                    node_id,
                    (
                        f"node {voter_id} on its machine has died, "
                        "and no broker of that machine has sent a heartbeat since"
                    ),
                )

        # Only the brokers of other machines show how long it takes to find this controller.
        if others:
            self._timers.after(MACHINE_CHECK_MS, check)

    def _have_others_arrived(self, others: Sequence[NodeId], election_ms: int) -> bool:
        """True if every live broker has had enough time to find this controller.

        At least half of `others` must have found it, and twice the time that the slowest broker
        needed must have passed. On slow links those brokers may just have been lucky. So also wait
        twice as long as one round of the election, which takes about as many round trips.
        """
        now_ms = self._clock.monotonic_ms()
        if self._paused_ms(now_ms) or now_ms < self._pause_grace_until_ms:
            return False
        unheard_count = sum(node_id in self._unheard for node_id in others)
        if 2 * unheard_count > len(others):
            return False
        slowest_ms = self._last_arrival_ms - self._began_ms
        # A longer election has probably had several rounds.
        round_ms = min(election_ms, UNHEARD_GRACE_MS)
        return now_ms - self._began_ms >= max(UNHEARD_GRACE_MS, 2 * slowest_ms, 2 * round_ms)


def _has_timed_out(broker: Broker, session: BrokerSession, now_ms: int) -> bool:
    """True if the broker has probably closed its connection because a heartbeat got lost.

    The controller learns of that when the link is repaired. The broker may need a second to notice
    the repair, and fencing it in that second would be needless.
    """
    heartbeat = broker.features.get(HEARTBEAT_FEATURE)
    if heartbeat is None:
        return False
    return now_ms - session.request_ms >= heartbeat.maximum + HEARTBEAT_TIMEOUT_MS_MIN
