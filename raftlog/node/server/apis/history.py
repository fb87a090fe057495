"""The private API that reads the metadata log as events. See base/protocol/history.py.

A node with a controller answers from its own log, also without a quorum. Other brokers forward the
request to the active controller.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE
from raftlog.base.protocol.acls import CLUSTER_NAME, Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.base.protocol.history_text import bounded, user_of
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import in_slices
from raftlog.node.controller.history import History
from raftlog.node.core.metadata.operator_log import EVENTS_PER_STEP
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.quorum import Quorum
from raftlog.node.server.apis.repair import PRIVATE
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, answers

READ_HISTORY: Final = Api(
    ApiKey.RAFTLOG_READ_HISTORY,
    (0, 0),
    needs=OPEN,
    is_described=True,
    any_controller=True,
    differs=PRIVATE,
)
_ENCODER: Final = msgspec.json.Encoder()


class HistoryHandler:
    """Leaves out each event whose subject the client may not describe.

    Only a client that may describe the cluster, and so its users, sees who else has made a change.
    """

    def __init__(
        self, history: History, *, quorum: Quorum, cluster_id: str, access: Access | None
    ) -> None:
        self._history = history
        self._quorum = quorum
        self._cluster_id = cluster_id
        self._access = access

    @answers(READ_HISTORY)
    async def read_history(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        context.cancel_on_close = True
        page = await self._history.read(request.start_offset, since_ms=request.since_ms)
        return {
            "error_code": ErrorCode.none,
            "cluster_id": self._cluster_id,
            "has_controller": self._quorum.leadership.leader_id != NO_NODE,
            # The client may come from a node that has applied more entries than this one.
            "next_offset": max(page.image.offset, request.start_offset),
            "end_offset": self._quorum.high_watermark,
            "events": await in_slices(self._encode(context, page.events)),
        }

    def _encode(
        self, context: RequestContext, events: Sequence[ClusterEvent]
    ) -> Generator[None, None, bytes]:
        sees_others = self._access is None or self._access.allows(
            context, Operation.DESCRIBE, ResourceType.CLUSTER, is_logged=False
        )
        own_user = user_of(bounded(str(context.principal)))
        parts = []
        for start in range(0, len(events), EVENTS_PER_STEP):
            step = events[start : start + EVENTS_PER_STEP]
            shown = (
                each if sees_others or each.user in (None, own_user) else _without_client(each)
                for each in step
                if self._shows(context, each)
            )
            parts.append(_ENCODER.encode_lines(shown))
            yield
        return b"".join(parts)

    def _shows(self, context: RequestContext, event: ClusterEvent) -> bool:
        if self._access is None or event.kind == Kind.BEGIN:
            return True
        is_config = event.kind in (Kind.CONFIGS, Kind.QUOTAS, Kind.CLIENT_METRICS)
        operation = Operation.DESCRIBE_CONFIGS if is_config else Operation.DESCRIBE
        if event.topic is not None:
            resource = ResourceType.TOPIC, event.topic
        elif event.group is not None:
            resource = ResourceType.GROUP, event.group
        elif event.kind == Kind.TOKENS:
            resource = ResourceType.DELEGATION_TOKEN, event.names[0]
        else:
            resource = ResourceType.CLUSTER, CLUSTER_NAME
        return self._access.allows(context, operation, *resource, is_logged=False)


def _without_client(event: ClusterEvent) -> ClusterEvent:
    return replace(event, user=None, address=None, client_id=None)
