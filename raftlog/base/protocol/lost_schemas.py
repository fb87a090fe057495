"""The record in `_schemas` that marks the loss of earlier records.

Stored values may still have the ids of the lost schemas, so a registry skips ids when it reads this
record. Other products ignore it, like any record of the type NOOP.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.base.protocol.batches import Record

SKIPPED_IDS: Final = 10_000
LOSS_PREFIX: Final = "_raftlog-loss-"  # The subject in the record's key begins with this.


def loss_record(*, now_ms: int) -> Record:
    """Return the record for one loss. Each has its own key, so that compaction keeps them all."""
    key = {"keytype": "NOOP", "subject": f"{LOSS_PREFIX}{now_ms}", "magic": 0}
    return Record(0, now_ms, msgspec.json.encode(key), b'{"version":1}')
