"""The header that has the number of the step that has written a record.

The committed offsets have the number of their last step. A higher one in the target shows that a
restore or a failover has kept rows whose offsets are lost.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.client.errors import NotFound
from raftlog.records.reading.reader import Events

from ..client import TableClient
from ..scan import Scanner, Topic
from .window_index import by_window

STEP_HEADER: Final = "raftlog.step"
DIGITS_MAX: Final = 18
TAIL_OFFSETS_FIRST: Final = 16  # The search for a partition's last record begins with these.


def last_step_in(client: TableClient, target: str, events: Events) -> int | None:
    """Return the step of a topic's newest record, or None if the topic never had a record.

    It is 0 if all records were deleted, or lack the header. Raises ClientError.
    """
    try:
        topic = client.find(target)
    except NotFound:
        return None
    steps = [0] if any(each.start for each in topic.offsets.values()) else []
    unread = dict(topic.offsets)
    count = TAIL_OFFSETS_FIRST
    # A partition may end with any number of aborted records, so search backwards in growing parts.
    with closing(Scanner(client.session(), topic, events)) as scanner:
        while tails := {number: each[-count:] for number, each in unread.items() if each}:
            unread = {number: unread[number][:-count] for number in tails}
            count *= TAIL_OFFSETS_FIRST
            for raw, _ in scanner.chunks(tails):
                for number in pc.unique(raw["partition"]).to_pylist():
                    unread.pop(number, None)
                steps += [_highest_step(raw)] if len(raw) else []
    return max(steps, default=None)


def windows_after(step: int, scanner: Scanner, target: Topic, size_ms: int) -> set[int]:
    """Return the starts of the windows that have rows of later steps. Raises ClientError."""
    return {
        start_ms
        for raw, _ in scanner.chunks(target.offsets)
        for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), size_ms)
        if _highest_step(raw.take(rows)) > step
    }


def _highest_step(raw: pa.RecordBatch) -> int:
    headers = raw["headers"].flatten()
    values = headers.field("value").filter(pc.equal(headers.field("key"), STEP_HEADER))
    texts = pc.unique(values).drop_null().to_pylist()
    return max((int(text[:DIGITS_MAX]) for text in texts if text.isdigit()), default=0)
