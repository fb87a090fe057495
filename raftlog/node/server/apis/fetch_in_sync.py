"""The fast path of Fetch, for a follower that is in sync.

Each fetch of such a follower equals its last one, except for the session epoch and the partitions
that it names. So only these are parsed. The last authorization still holds while the principal and
the ACLs are unchanged. `InSyncFetches` serves the fetch. `FetchHandlers` answers all other fetches.

A connection offers each request to produce_fast_path.py, which calls `LastReplicaFetch.take`.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from time import perf_counter
from typing import Final

from raftlog.base.protocol.fetch import FetchRequest, FetchTarget
from raftlog.base.protocol.replica_fetch import (
    TEMPLATE_VERSION_MIN,
    ReplicaFetchTemplate,
)
from raftlog.node.broker.replication.partitions.read_types import (
    Fetched,
    FetchLimits,
    SessionResponse,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.replication.fetch_sessions import INITIAL_EPOCH
from raftlog.node.network.connection import JOIN_BYTES_MAX, RequestContext, Response, Slot
from raftlog.node.server.apis.fetch_responses import FetchResponses
from raftlog.node.server.authorization.access import Access

# A larger fetch does not become a template, because the connection keeps that fetch in memory.
BODY_BYTES_MAX: Final = 64 * 1024

logger = logging.getLogger(__name__)


def suits_fast_path(version: int, body: memoryview, request: FetchRequest) -> bool:
    """True if a fetch can be the template for the fast path.

    It must come from a follower, continue a session, and wait only for the first new record.
    """
    return (
        request.replica_id >= 0
        and request.session_epoch > INITIAL_EPOCH
        and request.wait_ms_max > 0
        and request.size_bytes_min == 1
        and request.size_bytes_max > 0
        and not request.isolation_level
        and version >= TEMPLATE_VERSION_MIN
        and len(body) <= BODY_BYTES_MAX
    )


class LastReplicaFetch:
    """Remembers a follower's last fetch on the general path, and serves fetches that match it."""

    def __init__(
        self,
        responses: FetchResponses,
        replicas: ReplicaManager,
        access: Access | None,
        context: RequestContext,
        request: FetchRequest,
        limits: FetchLimits,
    ) -> None:
        """The fetch must be authorized, and `suits_fast_path` must be True for it."""
        self._responses = responses
        self._access = access
        self._acls = None if access is None else access.acls
        # All fetches on this path share one context. It is a copy without the flags that the
        # general path sets.
        self._context = RequestContext(
            context.connection,
            context.api_key,
            context.api_version,
            context.correlation_id,
            context.client_id,
            context.listener,
            context.principal,
        )
        self._connection = context.connection
        self._request = request
        self._template = ReplicaFetchTemplate(context.api_version, context.client_id, request)
        self._fetches = replicas.in_sync_fetches(
            limits, request.session_id, context.connection, self
        )
        self._slot: Slot | None = None  # The slot of the unanswered fetch. There is at most one.
        self._correlation_id = 0

    def take(self, frame: bytes) -> Slot | None:
        """Accept a request and return its slot, or return None if it must take the general path."""
        connection = self._connection
        # The last fetch's authorization holds only for the same login and the same ACLs.
        if (
            connection.requests_in_flight
            or connection.principal is not self._context.principal
            or (self._access is not None and self._access.acls is not self._acls)
        ):
            return None
        found = self._template.match(frame)
        if found is None:
            return None
        correlation_id, epoch, targets = found
        arrived_s = perf_counter()
        if not self._fetches.accept(epoch, targets):
            return None
        self._correlation_id = correlation_id
        slot = self._slot = Slot(self._context, arrived_s)
        return slot

    def respond_with_records(
        self, items: Sequence[tuple[FetchTarget, Fetched]], size_bytes: int
    ) -> None:
        session_id = self._request.session_id
        if size_bytes > JOIN_BYTES_MAX:  # The general encoder does not copy the records.
            self.respond(SessionResponse(session_id, items))
            return
        responses = self._responses
        responses.replication_bytes_out += size_bytes
        self._send(responses.for_replicas.encode(self._correlation_id, session_id, items))

    def respond(self, response: SessionResponse | None) -> None:
        encoded = None
        if response is not None:
            self._context.correlation_id = self._correlation_id
            encoded = self._responses.encode(self._context, self._request, response)
        self._send(encoded)

    def fail(self, error: Exception) -> None:
        logger.error(
            "Fetch from %s failed, and the client gets no response",
            self._connection.peer,
            exc_info=error,
        )
        self._connection.close(f"Fetch failed: {error}")
        if self._slot is not None:
            self._send(None)

    def _send(self, response: Response | bytes) -> None:
        slot = self._slot
        assert slot is not None
        self._slot = None
        self._connection.answer_now(slot, response)
