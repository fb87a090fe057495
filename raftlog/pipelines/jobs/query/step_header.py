"""The header that has the number of the step that has written a record.

The committed offsets have the number of their last step. A higher one in the target shows that a
restore or a failover has kept rows whose offsets are lost. A lower one shows that the target has
lost rows.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.ids import STEP_HEADER
from raftlog.clients.connection.errors import NotFound
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.places import simple_types
from raftlog.pipelines.tables.origin import last_headers
from raftlog.pipelines.tables.query_uses import name_in_query
from raftlog.pipelines.tables.scan import Scanner, Topic
from raftlog.pipelines.tables.typed_records import TYPES_HEADER, types_in

from .grid import Grid
from .window_index import by_window

DIGITS_MAX: Final = 18
TAIL_OFFSETS_FIRST: Final = 16  # The search for a partition's last record begins with these.


class Tail(NamedTuple):
    """The newest records of a target."""

    # None if the topic never had a record, and 0 if all were deleted or lack the header.
    step: int | None
    is_intact: bool  # False if retention or compaction may have removed the records of later steps.
    records: tuple[pa.RecordBatch, ...] = ()


def tail_of(client: TableClient, target: str, events: Events) -> Tail:
    """Read the last records of each partition. Raises ClientError."""
    try:
        topic = client.find(target)
    except NotFound:
        return Tail(None, is_intact=True)
    emptied = {number for number, each in topic.offsets.items() if each.start}
    steps = [0] if emptied else []
    records = []
    is_compacted = False
    unread = dict(topic.offsets)
    # A partition may end with any number of aborted records, so search backwards in growing parts.
    with closing(Scanner(client.session(), topic, events)) as scanner:
        for tails in _backwards(unread):
            for raw, _ in scanner.chunks(tails):
                for number in pc.unique(raw["partition"]).to_pylist():
                    unread.pop(number, None)
                    emptied.discard(number)
                steps += [int(_steps_of(raw).max())] if len(raw) else []
                records.append(raw)
            is_compacted |= scanner.is_compacted(tails)
    return Tail(
        max(steps, default=None), is_intact=not (emptied or is_compacted), records=tuple(records)
    )


def named_in(tail: Tail) -> set[str]:
    """Return the fields whose types the newest records name, as a query refers to them."""
    headers = {each for raw in tail.records for each in last_headers(raw, TYPES_HEADER)}
    return {name_in_query(at) for each in headers for at, _ in simple_types(types_in(each))}


def dropped_by_query(
    client: TableClient, topic: str, raw: pa.RecordBatch, names: Iterable[str]
) -> set[str]:
    """Return the columns that these records lack because the query that writes them was changed.

    An old row also lacks the columns that were added later, so the topic's newest row decides.
    """
    if not (len(raw) and _steps_of(raw[-1:])[0]):
        return set()
    lacking = _lacking_in_newest([raw], names)
    return lacking and _lacking_in_newest([raw, *tail_of(client, topic, Events()).records], lacking)


def _lacking_in_newest(batches: list[pa.RecordBatch], names: Iterable[str]) -> set[str]:
    raw = pa.concat_batches(each.select(["value", "headers"]) for each in batches)
    raw = raw.filter(raw["value"].is_valid())  # The last step may have only deleted rows.
    steps = _steps_of(raw)
    newest = raw.filter(steps == steps.max(initial=0))[:1]
    # Text that a query has passed on has no types, and may be JSON with optional fields.
    if len(newest) and (header := last_headers(newest, TYPES_HEADER)[0]) is not None:
        with suppress(ValueError, AttributeError):
            written = json.loads(newest["value"][0].as_py()).keys()
            return set(names).difference(written, types_in(header).names)
    return set()


def rows_after(step: int, scanner: Scanner, target: Topic) -> Iterator[pa.RecordBatch]:
    """Yield the records of later steps, in any order. Raises ClientError."""
    unread = dict(target.offsets)
    for tails in _backwards(unread):
        for raw, _ in scanner.chunks(tails):
            steps = _steps_of(raw)
            for number in np.unique(raw["partition"].to_numpy()[(steps > 0) & (steps <= step)]):
                unread.pop(number, None)
            yield raw.filter(steps > step)


def windows_after(step: int, scanner: Scanner, target: Topic, grid: Grid) -> set[int]:
    """Return the starts of the windows that have rows of later steps. Raises ClientError."""
    return {
        start_ms
        for raw in rows_after(step, scanner, target)
        for start_ms, _ in by_window(raw["timestamp_ms"].to_numpy(), grid)
    }


def _backwards(unread: dict[int, range]) -> Iterator[dict[int, range]]:
    """Take growing parts from the ends of these offsets. The caller drops finished partitions."""
    count = TAIL_OFFSETS_FIRST
    while tails := {number: each[-count:] for number, each in unread.items() if each}:
        unread |= {number: unread[number][:-count] for number in tails}
        count *= TAIL_OFFSETS_FIRST
        yield tails


def _steps_of(raw: pa.RecordBatch) -> np.ndarray:
    texts = last_headers(raw, STEP_HEADER)
    return np.array(
        [int(each[:DIGITS_MAX]) if each and each.isdigit() else 0 for each in texts], np.int64
    )
