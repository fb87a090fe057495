"""The fast path of Fetch, for a consumer that catches up on one partition.

Each fetch of such a consumer equals its last one, except for the offset and the session epoch. So
the request is not parsed, and the response is filled into a template. The partition is checked and
read as on the general path.

A fetch is answered here only if its records can be sent at once with zero-copy. `FetchHandlers`
answers all others, and reports all errors.

A fetch of several partitions has no fast path. It returns several MiB, so parsing and encoding are
a smaller part of its time.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import FileRange
from raftlog.base.protocol.fetch import RACKS_FROM, FetchRequest, FetchTemplate
from raftlog.node.broker.replication.partitions.read_types import (
    FetchLimits,
    FetchTarget,
    Isolation,
    SessionResponse,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.replication.fetch_sessions import FINAL_EPOCH, INITIAL_EPOCH, NO_SESSION
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.apis.recreated_topics import ReadPositions

VERSION_MIN: Final = RACKS_FROM
BODY_BYTES_MAX: Final = 1024  # A connection keeps a copy of its last fetch, also while it is idle.


def may_repeat(
    version: int, body: memoryview, request: FetchRequest, response: SessionResponse
) -> bool:
    """Return True if the fast path can answer a fetch that repeats this one.

    A consumer must have asked for one partition and got a zero-copy range, and the fetch must not
    have opened or closed a session.
    """
    if len(response.items) != 1:
        return False
    _, fetched = response.items[0]
    if not isinstance(fetched.records, FileRange) or len(request.topics) != 1:
        return False
    _, partitions = request.topics[0]
    has_one_partition = len(partitions) == 1 and not request.forgotten
    keeps_session = (
        request.session_epoch != INITIAL_EPOCH and request.session_id == response.session_id
    )
    return (
        has_one_partition
        and keeps_session
        and request.replica_id < 0
        and version >= VERSION_MIN
        and len(body) <= BODY_BYTES_MAX
    )


class LastFetch:
    """The constant parts of a connection's last fetch."""

    __slots__ = (
        "_acls",
        "_limits",
        "_principal",
        "_session_id",
        "_target",
        "_template",
        "_version",
    )

    def __init__(
        self,
        context: RequestContext,
        body: memoryview,
        request: FetchRequest,
        limits: FetchLimits,
        target: FetchTarget,
        acls: object,
    ) -> None:
        """`acls` is the value of `Access.acls` when the fetch was authorized."""
        self._version = context.api_version
        self._principal = context.principal
        self._acls = acls
        self._limits = limits
        self._target = target
        self._session_id = request.session_id
        self._template = FetchTemplate(
            body,
            context.api_version,
            request,
            names_aborted=limits.isolation is Isolation.READ_COMMITTED,
        )

    def answer(
        self, replicas: ReplicaManager, context: RequestContext, body: memoryview, acls: object
    ) -> Response:
        """Return the response, or None if the fetch must take the general path.

        If the result is None, this call has changed nothing.
        """
        found = self._template.match(body)
        # The last fetch's authorization holds only for the same login and the same ACLs.
        if (
            found is None
            or context.api_version != self._version
            or context.principal is not self._principal
            or acls is not self._acls
        ):
            return None
        epoch, offset = found
        if self._session_id == NO_SESSION and epoch != FINAL_EPOCH:
            return None
        topic, index, _, size_bytes_max, leader_epoch, last_fetched_epoch, log_start_offset = (
            self._target
        )
        target = FetchTarget(
            topic, index, offset, size_bytes_max, leader_epoch, last_fetched_epoch, log_start_offset
        )
        positions: ReadPositions | None = context.connection.read_positions
        if positions is not None and positions.is_stale(target, replicas.image):
            return None
        fetched = replicas.fetch_range(
            self._limits, target, self._session_id, epoch, context.connection
        )
        if fetched is None:
            return None
        if positions is not None:
            positions.note([(target, fetched)], replicas.image)
        _, high_watermark, last_stable_offset, log_start_offset, records, _, _, _, _, aborted = (
            fetched
        )
        return self._template.respond(
            context.correlation_id,
            high_watermark,
            last_stable_offset,
            log_start_offset,
            aborted,
            records,
        )
