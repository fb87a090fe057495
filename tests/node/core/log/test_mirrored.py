"""Which batches a mirror may send."""

from __future__ import annotations

import pytest

from raftlog.base.errors import CorruptMessage, InvalidRecord
from raftlog.base.ids import MIRROR_BATCHES_MAX
from raftlog.base.protocol.batches import (
    CONTROL,
    HEADER_BYTES,
    TRANSACTIONAL,
    Compression,
    Record,
    build_batch,
    encode_batch,
    iterate_headers,
    parse_header,
)
from raftlog.node.core.log.mirrored import place_mirrored
from tests.simulation.cluster.mirror_runs import empty

BATCH = encode_batch([Record(0, 1, None, b"a"), Record(1, 1, None, b"b")])
EMPTY = next(empty(0, 1))


def changed(batch: bytes, **fields: int) -> bytes:
    header = parse_header(batch)._replace(**fields)
    return build_batch(header, batch[HEADER_BYTES:], compression=Compression.NONE)


def test_batches_keep_their_offsets_and_get_the_leader_epoch() -> None:
    placed = place_mirrored(b"".join([BATCH, *empty(2, 2**32)]), log_end_offset=0, leader_epoch=7)
    headers = [header for _, header in iterate_headers(placed.content)]
    assert [header.base_offset for header in headers] == [0, 2, 2**31 + 1]
    assert {header.leader_epoch for header in headers} == {7}
    assert placed.record_count == 2


@pytest.mark.parametrize(
    "records",
    [
        changed(BATCH, producer_id=1),
        changed(BATCH, attributes=CONTROL),
        changed(BATCH, attributes=TRANSACTIONAL),
        changed(BATCH, record_count=3),
        changed(BATCH, record_count=0),
        changed(EMPTY, record_count=1),
        changed(EMPTY, last_offset_delta=2**31 - 1),
        changed(EMPTY, last_offset_delta=-1),
        changed(EMPTY, base_timestamp_ms=-2),  # It would stand for damaged records.
        BATCH + BATCH,
        BATCH[:-1],
        BATCH[:-1] + b"x",
        BATCH + b"x",
        b"".join(next(empty(offset, offset + 1)) for offset in range(MIRROR_BATCHES_MAX + 1)),
    ],
    ids=lambda _: "",
)
def test_other_batches_are_refused(records: bytes) -> None:
    with pytest.raises((InvalidRecord, CorruptMessage)):
        place_mirrored(records, log_end_offset=0, leader_epoch=0)
