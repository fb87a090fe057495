"""The header that has the number of the step that has written a record.

The committed offsets have the number of their last step. A higher one in the target shows that a
restore or a failover has kept rows whose offsets are lost. A lower one shows that the target has
lost rows.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.client.errors import NotFound
from raftlog.records.reading.reader import Events
from raftlog.tables.client import TableClient
from raftlog.tables.scan import Scanner, Topic

from .window_index import by_window

STEP_HEADER: Final = "raftlog.step"
DIGITS_MAX: Final = 18
TAIL_OFFSETS_FIRST: Final = 16  # The search for a partition's last record begins with these.


class Tail(NamedTuple):
    """The newest records of a target."""

    # None if the topic never had a record, and 0 if all were deleted or lack the header.
    step: int | None
    is_intact: bool  # False if retention or compaction may have removed the records of later steps.


def tail_of(client: TableClient, target: str, events: Events) -> Tail:
    """Read the last records of each partition. Raises ClientError."""
    try:
        topic = client.find(target)
    except NotFound:
        return Tail(None, is_intact=True)
    emptied = {number for number, each in topic.offsets.items() if each.start}
    steps = [0] if emptied else []
    is_compacted = False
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
                    emptied.discard(number)
                steps += [_highest_step(raw)] if len(raw) else []
            is_compacted |= scanner.is_compacted(tails)
    return Tail(max(steps, default=None), is_intact=not (emptied or is_compacted))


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
