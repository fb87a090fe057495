"""FindCoordinator, which names the coordinator of a group, a transaction or a share partition."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftlog.base.errors import ApiError, ErrorCode, InvalidRequest
from raftlog.base.ids import NO_NODE
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.tenants import SHARE_STATES
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization import guards
from raftlog.node.server.dispatch.api import Api, answers


class FindCoordinatorHandler:
    """Finds the coordinator for a key, such as a group id or a transactional id.

    The coordinator is the leader of the internal topic's partition to which the key belongs.
    """

    def __init__(self, *coordinators: CoordinatorRuntime[Any]) -> None:
        self._coordinators = {runtime.tenant.key_type: runtime for runtime in coordinators}

    @answers(
        Api(
            ApiKey.FIND_COORDINATOR,
            (0, 6),
            needs=guards.find_coordinator,
            differs="It waits up to 2 s for the creation of the internal topic.",
        )
    )
    async def find_coordinator(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer FindCoordinator: one key below v4, several from v4. Source: KIP-699."""
        if context.api_version >= 4:
            return {
                "coordinators": [
                    await self._find(context, request.key_type, key)
                    async for key in paced(request.coordinator_keys)
                ]
            }
        answer = await self._find(context, request.key_type, request.key)
        del answer["key"]
        return answer

    async def _find(self, context: RequestContext, key_type: int, key: str) -> dict[str, Any]:
        try:
            if key_type not in self._coordinators:
                raise InvalidRequest(
                    f"FindCoordinator knows no coordinator for keys of type {key_type}"
                )
            if key_type == SHARE_STATES.key_type:
                SharePartition.parse(key)  # Raises an error for a malformed key.
            node = await self._coordinators[key_type].find(key, context.listener)
        except ApiError as error:
            return {
                "key": key,
                "node_id": NO_NODE,
                "host": "",
                "port": -1,
                "error_code": error.code,
                "error_message": str(error),
            }
        return {
            "key": key,
            "node_id": node.node_id,
            "host": node.host,
            "port": node.port,
            "error_code": ErrorCode.none,
        }
