"""The sessions of brokers at the active controller.

They are not replicated, so a new active controller starts new ones. It does not know yet which
brokers run. So if a killed broker that is not a controller starts with other addresses just then,
it waits until its former session ends, by default for 4 s.

How long a broker may be silent depends on how often it sends heartbeats, unless
`broker.session.timeout.ms` is set. A broker of this release names its heartbeat interval in its
registration. Brokers of Kafka and of the first release send a heartbeat every 2 s, and get the full
default timeout.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from raftlog.base.config.node import Settings
from raftlog.base.ids import BrokerEpoch, NodeId
from raftlog.node.core.metadata.entities import FeatureRange

# A broker registers with this feature, and gives its heartbeat interval as the highest level.
HEARTBEAT_FEATURE: Final = "raftlog.heartbeat.interval.ms"
HEARTBEAT_INTERVAL_MS_MAX: Final = 2**15 - 1  # It must fit into a feature's level.
# A broker waits at least this long for a response. A short interval makes no link faster.
HEARTBEAT_TIMEOUT_MS_MIN: Final = 1500
NEVER_MS: Final = -(2**62)
SILENT_HEARTBEATS: Final = 4  # A session lasts this many heartbeat intervals.
SILENT_MS_MIN: Final = 2000  # A process may pause for a second, and a link may be slow.


def timeout_ms_of(features: Mapping[str, FeatureRange], settings: Settings) -> int:
    """Return how long a broker with these features may be silent."""
    limit_ms = settings.broker_session_timeout_ms
    heartbeat = features.get(HEARTBEAT_FEATURE)
    if heartbeat is None or "broker.session.timeout.ms" in settings.given:
        return limit_ms
    return min(limit_ms, max(SILENT_MS_MIN, SILENT_HEARTBEATS * heartbeat.maximum))


class BrokerSession(Struct):
    """What the active controller knows about the liveness of one broker."""

    epoch: BrokerEpoch
    contact_ms: int  # The session ends `timeout_ms` after this time.
    timeout_ms: int
    # When the last request arrived. Unlike `contact_ms`, a pause of the controller never moves it.
    request_ms: int = -1
    earlier_request_ms: int = -1  # When the request before the last heartbeat arrived.
    connected: int = 0  # The number of open connections that carry heartbeats.
    heard: bool = False  # This controller has received a request from the broker.
    gone: bool = False  # The last heartbeat connection has closed.
    lost: bool = False  # The broker did not reconnect in time.
    closed_ms: int | None = None  # When the connection was lost. The next heartbeat clears it.
    incarnation_id: uuid.UUID | None = None  # None until the first request.
    # When a heartbeat was last late, came from a fenced broker, or was the first after an outage.
    unsteady_ms: int = NEVER_MS


class BrokerSessions:
    """The time of the last contact with each broker, in monotonic ms."""

    def __init__(self) -> None:
        self._sessions: dict[NodeId, BrokerSession] = {}

    def restart(self, sessions: Iterable[tuple[NodeId, BrokerSession]]) -> None:
        """Replace all sessions."""
        self._sessions = dict(sessions)

    def touch(
        self,
        node_id: NodeId,
        epoch: BrokerEpoch,
        *,
        now_ms: int,
        timeout_ms: int,
        incarnation_id: uuid.UUID | None = None,
    ) -> BrokerSession:
        """Renew the session of a broker. A session of another broker epoch is replaced."""
        session = self._sessions.get(node_id)
        if session is None or session.epoch != epoch:
            session = self._sessions[node_id] = BrokerSession(epoch, now_ms, timeout_ms)
        session.contact_ms = session.request_ms = now_ms
        session.timeout_ms = timeout_ms
        session.incarnation_id = incarnation_id
        session.heard = True
        session.gone = session.lost = False
        session.closed_ms = None
        return session

    def prolong(self, by_ms: int, *, now_ms: int) -> None:
        """Extend all sessions by the time for which the controller itself was paused."""
        for session in self._sessions.values():
            session.contact_ms = min(session.contact_ms + by_ms, now_ms)

    def allow(self, timeout_ms: int) -> None:
        """Raise the timeout of each session to this one, until its next heartbeat."""
        for session in self._sessions.values():
            session.timeout_ms = max(session.timeout_ms, timeout_ms)

    def get(self, node_id: NodeId) -> BrokerSession | None:
        return self._sessions.get(node_id)

    def remove(self, node_id: NodeId) -> None:
        self._sessions.pop(node_id, None)

    def is_alive(self, node_id: NodeId, *, now_ms: int) -> bool:
        session = self._sessions.get(node_id)
        return (
            session is not None
            and not session.lost
            and now_ms < session.contact_ms + session.timeout_ms
        )

    def is_held(
        self,
        node_id: NodeId,
        *,
        now_ms: int,
        is_rival: bool = False,
        incarnation_id: uuid.UUID | None = None,
    ) -> bool:
        """True if a live process other than `incarnation_id` holds this broker id.

        Before the first heartbeat, a new active controller does not know whether the registered
        process is alive. Until then it refuses only a registration that looks like a second process
        (`is_rival`), so that an ordinary restart does not have to wait.
        """
        session = self._sessions.get(node_id)
        if session is None or (
            incarnation_id is not None and session.incarnation_id == incarnation_id
        ):
            return False
        return (
            (session.heard or is_rival)
            and not session.gone
            and self.is_alive(node_id, now_ms=now_ms)
        )

    def expired(self, node_ids: Iterable[NodeId], *, now_ms: int) -> list[NodeId]:
        """Return the brokers whose session has ended."""
        return [node_id for node_id in node_ids if not self.is_alive(node_id, now_ms=now_ms)]
