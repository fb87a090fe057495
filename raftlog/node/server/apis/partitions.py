"""Leader elections, reassignments, ISR changes, and the log directories of replicas."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any, Final

from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.controller.controller import Controller
from raftlog.node.core.controller import directories, partitions, reassignments
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.audit import requester_of
from raftlog.node.server.dispatch.api import Api, Listeners, answers


class ElectionHandlers:
    """Passes elections and the brokers' reports of log ends on to this node's controller."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    @answers(
        Api(
            ApiKey.ELECT_LEADERS,
            (0, 2),
            needs=Operation.ALTER,
            is_described=True,
            differs="An unclean election takes the most complete log.",
        )
    )
    def elect_leaders(
        self, context: RequestContext, request: Fields
    ) -> Awaitable[Mapping[str, Any]]:
        return self._controller.elect_leaders(request, by=requester_of(context))

    @answers(
        Api(
            ApiKey.RAFTLOG_PREVIEW_ELECTIONS,
            (0, 0),
            needs=Operation.DESCRIBE,
            is_described=True,
            differs="Kafka does not have it.",
        )
    )
    def preview_elections(
        self, context: RequestContext, request: Fields
    ) -> Awaitable[Mapping[str, Any]]:
        return self._controller.preview_elections(request)

    @answers(
        Api(
            ApiKey.RAFTLOG_REPORT_LOG_ENDS,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
            differs="Kafka does not have it.",
        )
    )
    def report_log_ends(
        self, context: RequestContext, request: Fields
    ) -> Awaitable[Mapping[str, Any]]:
        return self._controller.report_log_ends(request)


ALTER_PARTITION_REASSIGNMENTS: Final = Api(
    ApiKey.ALTER_PARTITION_REASSIGNMENTS,
    (0, 1),
    needs=Operation.ALTER,
    decided_by=reassignments.decide_alter_partition_reassignments,
    states="topics",
)
LIST_PARTITION_REASSIGNMENTS: Final = Api(
    ApiKey.LIST_PARTITION_REASSIGNMENTS,
    (0, 0),
    needs=Operation.DESCRIBE,
    decided_by=reassignments.decide_list_partition_reassignments,
)
ALTER_PARTITION: Final = Api(
    ApiKey.ALTER_PARTITION,
    (2, 3),
    needs=Operation.CLUSTER_ACTION,
    on=Listeners.CONTROLLER,
    decided_by=partitions.decide_alter_partition,
)
ASSIGN_REPLICAS_TO_DIRS: Final = Api(
    ApiKey.ASSIGN_REPLICAS_TO_DIRS,
    (0, 0),
    needs=Operation.CLUSTER_ACTION,
    on=Listeners.CONTROLLER,
    decided_by=directories.decide_assign_replicas_to_dirs,
)
