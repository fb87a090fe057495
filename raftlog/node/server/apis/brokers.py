"""Registration of brokers and controllers, broker heartbeats, and blocks of producer ids."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any, Final

from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.controller.controller import Controller
from raftlog.node.core.controller import brokers, producers
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, Listeners, answers


class BrokerHandlers:
    """Passes registrations and heartbeats on to the active controller of this node."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    @answers(
        Api(
            ApiKey.BROKER_REGISTRATION,
            (0, 4),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
        )
    )
    def register(self, context: RequestContext, request: Fields) -> Awaitable[Mapping[str, Any]]:
        return self._controller.register(request)

    @answers(
        Api(
            ApiKey.BROKER_HEARTBEAT, (0, 2), needs=Operation.CLUSTER_ACTION, on=Listeners.CONTROLLER
        )
    )
    def heartbeat(self, context: RequestContext, request: Fields) -> Awaitable[Mapping[str, Any]]:
        return self._controller.heartbeat(request, context.connection)


UNREGISTER_BROKER: Final = Api(
    ApiKey.UNREGISTER_BROKER, (0, 0), needs=Operation.ALTER, decided_by=brokers.decide_unregister
)
CONTROLLER_REGISTRATION: Final = Api(
    ApiKey.CONTROLLER_REGISTRATION,
    (0, 0),
    needs=Operation.CLUSTER_ACTION,
    on=Listeners.CONTROLLER,
    decided_by=brokers.decide_register_controller,
)
UNREGISTER_CONTROLLER: Final = Api(
    ApiKey.UNREGISTER_CONTROLLER,
    (0, 0),
    needs=Operation.ALTER,
    decided_by=brokers.decide_unregister_controller,
)
ALLOCATE_PRODUCER_IDS: Final = Api(
    ApiKey.ALLOCATE_PRODUCER_IDS,
    (0, 0),
    needs=Operation.CLUSTER_ACTION,
    on=Listeners.CONTROLLER,
    decided_by=producers.decide_allocate_producer_ids,
)
