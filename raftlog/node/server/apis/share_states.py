"""The stored state of share partitions: requests between brokers (KIP-932).

Group coordinators initialize and delete the state. The leaders of partitions read and write it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import gather_paced
from raftlog.node.broker.coordinators.share_states import ShareCoordinators
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import NO_COUNT, SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, Charge, answers

COMPLETE_COUNTS_FROM: Final = 1  # The version with the number of finished records (KIP-1226).

# Gets a share partition and its item in the request. Returns the API's own fields of its result.
type _Handle = Callable[[SharePartition, Fields], Awaitable[Mapping[str, Any] | None]]


class ShareStateHandlers:
    """Passes the requests on to the share coordinators on this broker."""

    def __init__(self, coordinators: ShareCoordinators) -> None:
        self._coordinators = coordinators

    @answers(
        Api(
            ApiKey.INITIALIZE_SHARE_GROUP_STATE,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
        )
    )
    async def initialize(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        async def handle(partition: SharePartition, item: Fields) -> None:
            await self._coordinators.initialize(
                partition, state_epoch=item.state_epoch, start_offset=item.start_offset
            )

        return await _of_each(request, handle)

    @answers(
        Api(
            ApiKey.READ_SHARE_GROUP_STATE,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
        )
    )
    async def read(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        async def handle(partition: SharePartition, item: Fields) -> Mapping[str, Any]:
            found = await self._coordinators.read(partition, item.leader_epoch)
            batches = [batch._asdict() for batch in found.state_batches]
            return {
                "state_epoch": found.state_epoch,
                "start_offset": found.start_offset,
                "state_batches": batches,
            }

        return await _of_each(request, handle, state_epoch=0, start_offset=0, state_batches=())

    @answers(
        Api(
            ApiKey.WRITE_SHARE_GROUP_STATE,
            (0, 1),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
        )
    )
    async def write(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        async def handle(partition: SharePartition, item: Fields) -> None:
            has_count = context.api_version >= COMPLETE_COUNTS_FROM
            write = StateWrite(
                state_epoch=item.state_epoch,
                leader_epoch=item.leader_epoch,
                start_offset=item.start_offset,
                delivery_complete_count=item.delivery_complete_count if has_count else NO_COUNT,
                state_batches=[StateBatch(**vars(batch)) for batch in item.state_batches],
            )
            await self._coordinators.write(partition, write)

        return await _of_each(request, handle)

    @answers(
        Api(
            ApiKey.DELETE_SHARE_GROUP_STATE,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
        )
    )
    async def delete(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        return await _of_each(request, lambda partition, _: self._coordinators.delete(partition))

    @answers(
        Api(
            ApiKey.READ_SHARE_GROUP_STATE_SUMMARY,
            (0, 1),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
        )
    )
    async def summarize(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        async def handle(partition: SharePartition, item: Fields) -> Mapping[str, Any]:
            found = await self._coordinators.summarize(partition)
            return {
                "state_epoch": found.state_epoch,
                "leader_epoch": found.leader_epoch,
                "start_offset": found.start_offset,
                "delivery_complete_count": found.delivery_complete_count,
            }

        return await _of_each(
            request,
            handle,
            state_epoch=0,
            leader_epoch=0,
            start_offset=0,
            delivery_complete_count=NO_COUNT,
        )


async def _of_each(request: Fields, handle: _Handle, **absent: Any) -> Mapping[str, Any]:
    """Handle all share partitions of a request at the same time.

    `absent` has the values of the API's own fields for a partition that gets an error.
    """

    async def result_of(topic: Fields, item: Fields) -> dict[str, Any]:
        partition = SharePartition(request.group_id, topic.topic_id, item.partition)
        try:
            fields = await handle(partition, item)
        except ApiError as error:
            return {
                "partition": item.partition,
                "error_code": error.code,
                "error_message": str(error),
                **absent,
            }
        return {
            "partition": item.partition,
            "error_code": ErrorCode.none,
            "error_message": None,
            **(fields or {}),
        }

    # As in Kafka, a request with a blank group id gets an empty response.
    topics = request.topics if request.group_id.strip() else ()
    found = iter(
        await gather_paced(result_of(topic, item) for topic in topics for item in topic.partitions)
    )
    return {
        "results": [
            {"topic_id": topic.topic_id, "partitions": [next(found) for _ in topic.partitions]}
            for topic in topics
        ]
    }
