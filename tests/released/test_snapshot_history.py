"""Version 1 of the history in a metadata snapshot, and in the record of an election.

The samples never change: later releases must read them.
"""

import uuid
from dataclasses import astuple
from pathlib import Path

from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.disk.snapshots import decode_snapshot

SAMPLE = (
    Path(__file__).with_name("snapshot-history-1") / "00000000000000000009-0000000001.checkpoint"
)


def test_elections_and_deleted_topics():
    values = decode_snapshot(SAMPLE.read_bytes(), path=str(SAMPLE)).records
    image, _ = apply_batch(MetadataImage(), map(r.decode, values), offset=9, epoch=1)
    assert astuple(image.partition(("orders", 0)).elections) == (2, 4, (3,))
    assert list(image.deletions) == [uuid.UUID(int=7)]


def test_an_election_that_has_lost_nothing():
    stored = Path(__file__).with_name("lossless-election-1") / "change.record"
    change = r.decode(stored.read_bytes())
    assert (change.leader, change.isr, change.is_lossless) == (3, (3,), True)
