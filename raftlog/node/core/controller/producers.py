"""Gives blocks of producer ids to brokers.

No id is given out twice: a broker gets its block only after the record that reserves it is
committed. Source: KIP-730.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.base.errors import ApiError, ErrorCode, error_for
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage

BLOCK_SIZE: Final = 1000
PRODUCER_ID_END: Final = 2**63 - 1


def decide_allocate_producer_ids(
    image: MetadataImage, request: Any
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide AllocateProducerIds.

    Raises StaleBrokerEpoch, and UnknownServerError if no ids are left.
    """
    check_broker_epoch(image, request.broker_id, request.broker_epoch)
    start = image.next_producer_id
    if start > PRODUCER_ID_END - BLOCK_SIZE:
        exhausted: ApiError = error_for(ErrorCode.unknown_server_error, "Exhausted all producerIds")
        raise exhausted
    record = r.ProducerIdsRecord(
        broker_id=request.broker_id,
        broker_epoch=request.broker_epoch,
        next_producer_id=start + BLOCK_SIZE,
    )
    return Decision(
        [record],
        {"error_code": ErrorCode.none, "producer_id_start": start, "producer_id_len": BLOCK_SIZE},
    )
