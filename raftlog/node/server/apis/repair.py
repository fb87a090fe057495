"""The private APIs for scrubs and repairs. See base/protocol/repair_requests.py."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftlog.base.errors import ErrorCode, InvalidRequest, KafkaStorageError
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.repair_requests import ScrubAction
from raftlog.node.broker.repair import own_copy
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.broker.repair.service import ALL_OFFSETS, RepairService
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.replication.replica_reads import ReplicaRead
from raftlog.node.core.controller.hand_over import decide_hand_over
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, Charge, Listeners, answers

PRIVATE: Final = "Kafka does not have it."
UNADVERTISED: Final = (
    ApiKey.RAFTLOG_READ_REPLICA,
    ApiKey.RAFTLOG_SCRUB,
    ApiKey.RAFTLOG_PREVIEW_ELECTIONS,
    ApiKey.RAFTLOG_PROBE,
    ApiKey.RAFTLOG_READ_HISTORY,
)

HAND_OVER: Final = Api(
    ApiKey.RAFTLOG_HAND_OVER,
    (0, 0),
    needs=Operation.CLUSTER_ACTION,
    on=Listeners.CONTROLLER,
    decided_by=decide_hand_over,
    differs=PRIVATE,
)


class RepairHandlers:
    """Answers other replicas that repair their logs, and the operator's scrub commands."""

    def __init__(self, replicas: ReplicaManager, repairs: RepairService) -> None:
        self._replicas = replicas
        self._repairs = repairs

    @answers(
        Api(
            ApiKey.RAFTLOG_READ_REPLICA,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
            differs=PRIVATE,
        )
    )
    async def read_replica(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer with checked batches of a replica, whether it leads or follows."""
        partition = self._replicas.partitions_of(request.topic_id).get(request.partition_index)
        offsets = range(request.start_offset, request.end_offset)
        if not offsets:
            raise InvalidRequest("the range of offsets is empty")
        found = ReplicaRead(error_code=ErrorCode.replica_not_available, next_offset=offsets.stop)
        if partition is not None:
            log = partition.log
            try:
                found = await own_copy.answer(
                    partition,
                    offsets,
                    high_watermark=request.high_watermark,
                    is_check_only=request.is_check_only,
                )
            except KafkaStorageError as error:
                # The log may have been replaced during the read. The error is not the new log's.
                if partition.log is log:
                    self._replicas.storage_failed(partition, error)
        return msgspec.structs.asdict(found)

    @answers(Api(ApiKey.RAFTLOG_SCRUB, (0, 0), needs=Operation.ALTER, differs=PRIVATE))
    async def scrub(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Start a scrub, or accept the loss of damaged records. Only the latter is waited for."""
        selection = Selection(request.topic, request.partition_index)
        if request.action == ScrubAction.START:
            return {
                "error_code": ErrorCode.none,
                "number": self._repairs.scrubber.request(selection),
            }
        if request.action != ScrubAction.ACCEPT_LOSS or not selection.topic:
            raise InvalidRequest("the action is unknown, or names no topic")
        shown = [range(each.start_offset, each.end_offset) for each in request.shown_ranges]
        await self._repairs.accept_loss(selection, shown or ALL_OFFSETS)
        return {"error_code": ErrorCode.none, "number": 0}
