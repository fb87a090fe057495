"""Offsets with their topic id, and a provisional one. Later releases must read these samples.

They have the keys and values of records of `__consumer_offsets`, in hexadecimal.
"""

import uuid
from pathlib import Path

from raftlog.node.core.coordinators.groups.codec import decode
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue

SAMPLE = Path(__file__).with_name("offset-topic-id-1") / "records.tsv"
TOPIC_ID = uuid.UUID("fdad90d7-a035-4251-9ffd-9081d8945242")


def test_the_topic_id_is_read_with_and_without_metadata():
    lines = SAMPLE.read_text().splitlines()
    plain, with_metadata = (decode(*map(bytes.fromhex, line.split("\t"))) for line in lines)
    assert plain == (
        OffsetKey("billing", "orders", 0),
        OffsetValue(5, -1, "", 1799059611044, topic_id=TOPIC_ID),
    )
    assert with_metadata == (
        OffsetKey("billing", "orders", 1),
        OffsetValue(7, -1, "köln", 1799059611047, topic_id=TOPIC_ID),
    )


def test_a_provisional_offset_is_told_from_a_commit():
    line = (Path(__file__).with_name("provisional-offset-1") / "records.tsv").read_text().strip()
    assert decode(*map(bytes.fromhex, line.split("\t"))) == (
        OffsetKey("billing", "orders", 2),
        OffsetValue(9, -1, "", 1799059611050, topic_id=TOPIC_ID, is_provisional=True),
    )
