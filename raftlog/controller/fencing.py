"""Knows which brokers are alive, and fences the others.

A broker is fenced if it is silent for too long (see core/controller/sessions.py), or earlier if the
connection of its heartbeats closes and it does not reconnect within RECONNECT_GRACE_MS. The latter
does not hold for a broker that has closed it because this controller did not answer. A machine
whose brokers were late, but alive, gets more time for both (see core/controller/patience.py).

The brokers on the machine of the last active controller had their connections to that one. If its
process has died, the next controller waits for them only a little longer than the brokers of other
machines have needed to find it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from raftlog.config.node import Settings
from raftlog.controller.decisions import Decisions
from raftlog.controller.timers import Timers
from raftlog.core.controller import brokers
from raftlog.core.controller.patience import Patience
from raftlog.core.controller.sessions import BrokerSession, BrokerSessions, timeout_ms_of
from raftlog.core.decision import Deciding
from raftlog.core.metadata import records as r
from raftlog.core.metadata.entities import Broker, FeatureRange, Topic
from raftlog.core.metadata.image import MetadataImage
from raftlog.environment import Clock
from raftlog.ids import BrokerEpoch, NodeId, Offset
from raftlog.quorum.states import VoterProgress

# Time to reconnect for a broker whose heartbeat connection has closed.
RECONNECT_GRACE_MS: Final = 200
# Time for brokers to find a new active controller before it fences any of them.
ACTIVATION_GRACE_MS: Final = 100
# The same, if the new controller has had no contact with the voter in the broker's process.
UNHEARD_GRACE_MS: Final = 400
# A broker that closes its connection after waiting so long for an answer is alive.
ANSWER_LATE_MS: Final = 500
SESSION_CHECK_MS: Final = 100
# A connection between voters that closed so long before an election is taken for its cause.
JUST_DIED_MS: Final = 2000
MACHINE_CHECK_MS: Final = 25
LATE_CHECKS: Final = 3
# Time to reconnect after this controller stood still: brokers have given up their connections.
PATIENCE_MS: Final = 1500
# Times as long: a broker that is no voter has to find the new active controller.
FIRST_SESSIONS: Final = 2

logger = logging.getLogger(__name__)


class Voters(Protocol):
    """The part of `quorum.Quorum` that knows the other voters."""

    def describe(self) -> Sequence[VoterProgress]: ...


class Connection(Protocol):
    """The part of a connection that fencing uses."""

    def on_close(self, callback: Callable[[], None]) -> None: ...


class Fencing:
    """Registers brokers, and takes their heartbeats.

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
        self._for_silence = Patience(limit_ms=settings.broker_session_timeout_ms)
        self._for_reconnects = Patience(limit_ms=settings.broker_session_timeout_ms)
        self._checked_ms = 0
        self._was_late = False
        self._patient_until_ms = 0
        # With thousands of partitions, that takes a while.
        self._being_fenced: dict[NodeId, asyncio.Future[None]] = {}
        self._connections: dict[Connection, tuple[NodeId, BrokerEpoch]] = {}
        # The latest heartbeat, and when it came.
        self._asked: dict[Connection, tuple[asyncio.Future[Any], int]] = {}
        self._peers_closed_ms: dict[NodeId, tuple[int, int]] = {}  # (monotonic, wall)
        # As this controller found it, while brokers of that time are neither heard nor fenced.
        self._found: MetadataImage | None = None
        self._unheard: dict[NodeId, BrokerEpoch] = {}
        self._began_ms = 0
        # When the latest of the brokers that this controller found was heard for the first time.
        self._last_arrival_ms = 0

    def attach(self, voters: Voters) -> None:
        """Set the quorum to ask about other voters."""
        self._voters = voters

    def begin(self, image: MetadataImage) -> None:
        """Give each broker a new session."""
        now_ms = self._checked_ms = self._began_ms = self._last_arrival_ms = (
            self._clock.monotonic_ms()
        )
        self._found, self._unheard = (
            image,
            {broker.node_id: broker.epoch for broker in image.brokers.values()},
        )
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
        """Return how long each of the other voters has been silent, if this controller has ever
        heard from it.
        """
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

        The silence of a voter counts from its last Raft message: the last active controller may
        have vanished, and its broker with it.
        """
        timeout_ms = self._timeout_ms(broker)
        if broker.node_id in silent_ms:
            return BrokerSession(
                broker.epoch,
                now_ms - min(silent_ms[broker.node_id], max(timeout_ms - UNHEARD_GRACE_MS, 0)),
                timeout_ms,
            )
        return BrokerSession(broker.epoch, now_ms, FIRST_SESSIONS * timeout_ms)

    def _timeout_ms(self, broker: Broker) -> int:
        """Return how long a broker may be silent."""
        usual_ms = timeout_ms_of(broker.features, self._settings)
        return self._for_silence.allowed_ms(
            broker.machine, usual_ms=usual_ms, now_ms=self._clock.monotonic_ms()
        )

    def _reconnect_ms(self, node_id: NodeId) -> int:
        """Return how long a broker may take to reconnect."""
        image = self._decisions.image
        if image is None or node_id not in image.brokers:
            return RECONNECT_GRACE_MS
        machine = image.brokers[node_id].machine
        return self._for_reconnects.allowed_ms(
            machine, usual_ms=RECONNECT_GRACE_MS, now_ms=self._clock.monotonic_ms()
        )

    def _learn(self, broker: Broker, session: BrokerSession, now_ms: int) -> None:
        """Give a broker's machine more time if this heartbeat is late."""
        silent_ms = now_ms - session.contact_ms
        usual_ms = timeout_ms_of(broker.features, self._settings)
        # It had to find this controller first.
        is_searching = not session.heard and silent_ms < session.timeout_ms
        if not is_searching and self._for_silence.learn(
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
        if self._for_reconnects.learn(
            broker.machine, delay_ms=away_ms, usual_ms=RECONNECT_GRACE_MS, now_ms=now_ms
        ):
            line = (
                "broker %d has reconnected after %d ms: its machine may be overloaded, "
                "and may now take %d ms for that"
            )
            logger.warning(line, broker.node_id, away_ms, self._reconnect_ms(broker.node_id))

    def _heard(self, node_id: NodeId, epoch: BrokerEpoch) -> None:
        if self._unheard.get(node_id) == epoch:
            del self._unheard[node_id]
            self._last_arrival_ms = self._clock.monotonic_ms()

    def _witness(self, topic: Topic, partition_id: int) -> Sequence[NodeId]:
        """Return the replicas that could lead when this controller became active, if it has heard
        from none of their processes since.

        After a power loss, brokers leave the ISR one by one, and each of them is named leader in
        turn. But none has learned of that, or has committed anything, so the first to leave is as
        complete as the last.
        """
        found = self._found
        image = self._decisions.image
        before = None if found is None else found.topic_by_id(topic.topic_id)
        if image is None or before is None or partition_id not in before.partitions:
            return ()
        leader, partition = (
            image.brokers.get(topic.partitions[partition_id].leader),
            before.partitions[partition_id],
        )
        if (
            leader is None
            or self._unheard.get(leader.node_id) != leader.epoch
            or any(node_id not in self._unheard for node_id in partition.isr)
        ):
            return ()
        return (*partition.isr, *partition.elr)

    def end(self) -> None:
        """Forget the connections. The owner cancels the timers."""
        self._found = None
        self._connections.clear()
        self._asked.clear()

    def decide_register(
        self, image: MetadataImage, request: Any
    ) -> Deciding[r.MetadataRecord, dict[str, Any]]:
        """Decide BrokerRegistration, and begin a session.

        Raises what `brokers.decide_register` raises.
        """
        now_ms = self._clock.monotonic_ms()
        assert self._voters is not None
        # The quorum refuses a second one.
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
        self._heard(request.broker_id, decision.reply["broker_epoch"])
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
        self._heard(node_id, request.broker_epoch)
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
            yield  # A heartbeat that changes nothing is decided in one step.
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
        if broker is not None and (broker.fenced or not self._stood_still_ms(now_ms)):
            self._learn(broker, session, now_ms)
        session.contact_ms = session.request_ms = now_ms

    def track(
        self,
        connection: Connection,
        node_id: NodeId,
        epoch: BrokerEpoch,
        answer: asyncio.Future[Any],
    ) -> None:
        """Note that the heartbeats of this broker use this connection.

        `answer` is that to the latest.
        """
        self._asked[connection] = (answer, self._clock.monotonic_ms())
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
        tracked = self._connections.pop(connection, None)
        answer, asked_ms = self._asked.pop(connection, (None, 0))
        if tracked is None:
            return
        is_late = (
            answer is not None
            and not answer.done()
            and self._clock.monotonic_ms() - asked_ms >= ANSWER_LATE_MS
        )
        session = self._sessions.get(tracked[0])
        if session is not None and session.epoch == tracked[1]:
            session.connected -= 1
            if session.connected == 0:
                session.gone = True
                # Otherwise it would be fenced because this controller is slow, and that would cost
                # even more work.
                if not is_late:
                    session.closed_ms = self._clock.monotonic_ms()
                    self._fence_unless_reconnected(*tracked)

    def _fence_unless_reconnected(self, node_id: NodeId, epoch: BrokerEpoch) -> None:
        """Fence a broker whose last heartbeat connection has closed, unless it reconnects in time."""
        if self._decisions.image is None:
            return
        closed_ms = self._clock.monotonic_ms()
        grace_ms = self._reconnect_ms(node_id)

        def check() -> None:
            session = self._sessions.get(node_id)
            if (
                session is None
                or session.epoch != epoch
                or session.connected > 0
                or session.request_ms > closed_ms
            ):
                return
            # This controller has stood still since, so the broker gets more time.
            if session.contact_ms > closed_ms:
                self._fence_unless_reconnected(node_id, epoch)
                return
            session.lost = True
            self._fence(
                node_id, f"its connection closed, and it did not reconnect within {grace_ms} ms"
            )

        patient_until_ms = (
            closed_ms + PATIENCE_MS if self._stood_still_ms(closed_ms) else self._patient_until_ms
        )
        self._timers.after(max(grace_ms, patient_until_ms - closed_ms), check)

    def _fence(self, node_id: NodeId, reason: str) -> None:
        assert self._decisions.image is not None
        broker = self._decisions.image.brokers.get(node_id)
        if (
            broker is None
            or broker.fenced
            or (node_id in self._being_fenced and not self._being_fenced[node_id].done())
        ):
            return
        logger.warning("fencing broker %d: %s", node_id, reason)
        self._being_fenced[node_id] = self._decisions.submit_own(
            lambda image: brokers.decide_fence(
                image, node_id, settings=self._settings, witness=self._witness
            )
        )

    def _stood_still_ms(self, now_ms: int) -> int:
        """Return for how long this process has not run, 0 if it works normally.

        It may have heartbeats that it has not read yet.
        """
        silence_ms = now_ms - self._checked_ms
        return silence_ms if silence_ms > LATE_CHECKS * SESSION_CHECK_MS else 0

    def _fence_silent(self) -> None:
        """Fence the brokers whose session has timed out."""
        assert self._decisions.image is not None
        now_ms = self._clock.monotonic_ms()
        # Not twice in a row, if this process is always late.
        self._was_late = not self._was_late and self._stood_still_ms(now_ms) > 0
        if self._was_late:
            self._sessions.prolong(self._stood_still_ms(now_ms), now_ms=now_ms)
            self._patient_until_ms = now_ms + PATIENCE_MS
        self._checked_ms = now_ms
        unfenced = [
            broker.node_id for broker in self._decisions.image.brokers.values() if not broker.fenced
        ]
        if self._found is not None and not any(
            self._unheard.get(node_id) == self._decisions.image.brokers[node_id].epoch
            for node_id in unfenced
        ):
            self._found = None
        for node_id in self._sessions.expired(unfenced, now_ms=now_ms):
            session = self._sessions.get(node_id)
            self._fence(
                node_id,
                "no session"
                if session is None
                else f"no heartbeat for {now_ms - session.contact_ms} ms",
            )

    def peer_closed(self, node_id: NodeId) -> None:
        """The connection to another voter was lost.

        Its process may have died, and the broker with it.
        """
        now_ms = self._clock.monotonic_ms()
        self._peers_closed_ms[node_id] = (now_ms, self._clock.wall_ms())
        if self._decisions.image is not None:
            self._watch_voter(node_id, now_ms)

    def _watch_voter(self, node_id: NodeId, since_ms: int) -> None:
        """Fence a voter's broker soon, unless there is contact with the voter or the broker after
        `since_ms`.
        """
        if node_id == self._settings.node_id:
            return
        closed = self._peers_closed_ms.get(node_id)
        delay_ms = (
            UNHEARD_GRACE_MS
            if closed is None
            else max(ACTIVATION_GRACE_MS, closed[0] + RECONNECT_GRACE_MS - since_ms)
        )
        delay_ms += self._reconnect_ms(node_id) - RECONNECT_GRACE_MS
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
        closed = self._peers_closed_ms.get(node_id)
        heard_ms = next(
            (voter.last_fetch_ms for voter in self._voters.describe() if voter.node_id == node_id),
            -1,
        )
        if heard_ms >= 0 and (closed is None or heard_ms > closed[1]):
            return
        session.lost = True
        session.closed_ms = since_ms
        has_just_died = (
            closed is not None and self._began_ms - JUST_DIED_MS <= closed[0] <= self._began_ms
        )
        if has_just_died and self._found is not None and node_id in self._unheard:
            self._watch_machine(self._found, node_id)
        self._fence(
            node_id, "the connection to its node was lost, and it has sent no heartbeat since"
        )

    def _watch_machine(self, found: MetadataImage, voter_id: NodeId) -> None:
        """Fence the other brokers on the machine of a voter that has died, if they are overdue, and
        none of them is connected.
        """
        assert self._voters is not None
        machine, voters = (
            found.brokers[voter_id].machine,
            {voter.node_id for voter in self._voters.describe()},
        )
        brokers = [
            broker
            for broker in found.brokers.values()
            if not broker.fenced and broker.node_id not in voters
        ]
        neighbours = [broker.node_id for broker in brokers if broker.machine == machine]
        others = [broker.node_id for broker in brokers if broker.machine != machine]

        def check() -> None:
            sessions = {
                node_id: session
                for node_id in neighbours
                if (session := self._sessions.get(node_id)) is not None
            }
            missing = [node_id for node_id in sessions if node_id in self._unheard]
            if (
                not missing
                or self._found is None
                or any(session.connected for session in sessions.values())
            ):
                return
            if not self._have_others_arrived(others):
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

        if others:  # Otherwise nothing tells how long a broker needs to find this controller.
            self._timers.after(MACHINE_CHECK_MS, check)

    def _have_others_arrived(self, others: Sequence[NodeId]) -> bool:
        """True if most of these brokers have found this controller, and any other one that is alive
        has had twice as much time.
        """
        now_ms = self._clock.monotonic_ms()
        if (
            self._stood_still_ms(now_ms)
            or now_ms < self._patient_until_ms
            or 2 * sum(node_id in self._unheard for node_id in others) > len(others)
        ):
            return False
        return now_ms - self._began_ms >= max(
            UNHEARD_GRACE_MS, 2 * (self._last_arrival_ms - self._began_ms)
        )
