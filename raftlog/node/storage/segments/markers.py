"""Reads the end markers of transactions from stored batches."""

from __future__ import annotations

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage
from raftlog.base.protocol.batches import BatchHeader, decode_batch
from raftlog.base.protocol.control_records import ControlType, control_type_of, coordinator_epoch_of
from raftlog.node.core.log.producers import EndMarker


def end_marker(header: BatchHeader, batch: Buffer) -> EndMarker | None:
    """Return how a control batch ends a transaction, or None for any other batch."""
    if not header.is_control or header.producer_id < 0:
        return None
    try:
        record = decode_batch(batch)[0]
        control_type = control_type_of(record)
        if control_type not in (ControlType.ABORT, ControlType.COMMIT):
            return None
        return EndMarker(
            committed=control_type == ControlType.COMMIT,
            coordinator_epoch=coordinator_epoch_of(record),
        )
    except CorruptMessage, IndexError:
        return None
