"""Validates batches at once, as a broker does in steps."""

from __future__ import annotations

from typing import Any

from raftlog.node.core.log.batch_validation import BatchValidation
from raftlog.node.core.log.intake import Intake, UnvalidatedBatch


def finished(steps: Any) -> Any:
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return stop.value


def admitted(intake: Intake, batch: bytes, now_ms: int) -> bytes:
    """Return a client's batch as a broker appends it that validates only what is required."""
    result = intake.admit(batch, now_ms, False)
    return (
        finished(BatchValidation(result).steps) if isinstance(result, UnvalidatedBatch) else result
    )
