"""Cutting records out of a batch."""

import pytest

from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Compression,
    Record,
    build_batch,
    decode_batch,
    encode_batch,
    parse_header,
    verify,
)
from raftlog.base.slices import at_once
from raftlog.node.core.sharing.decoded_batch import DecodedBatch

RECORDS = [Record(50 + n, 9000 - n, b"k", b"v" * (n % 200), (("h", None),)) for n in range(700)]


@pytest.mark.parametrize("compression", Compression)
def test_a_cut_is_a_valid_batch_with_the_same_records(compression):
    decoded = DecodedBatch(encode_batch(RECORDS, base_offset=50, compression=compression))
    for first, count in [(600, 8), (0, 1), (695, 32), (0, 700)]:
        expected = RECORDS[first : first + count]
        cut = at_once(decoded.cut(50 + first, count))
        assert verify(cut).last_offset == expected[-1].offset
        assert decode_batch(cut) == expected


@pytest.mark.parametrize("fault", ["repeated offsets", "cut off", "wrong codec"])
def test_malformed_records_are_not_cut(fault):
    whole = encode_batch(RECORDS[:2])
    content = whole[HEADER_BYTES:-1]
    if fault == "repeated offsets":
        content = encode_batch(RECORDS[:1])[HEADER_BYTES:] * 2
    codec = Compression.GZIP if fault == "wrong codec" else Compression.NONE
    decoded = DecodedBatch(build_batch(parse_header(whole), content, compression=codec))
    assert at_once(decoded.cut(1, 1)) is None
