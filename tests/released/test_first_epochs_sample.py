"""The first leader epochs of deleted topics. The sample never changes: later releases must read it.

It has the values of two records of the metadata log, in hexadecimal.
"""

from pathlib import Path

from raftlog.node.core.metadata.first_epochs import first_epoch
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import decode
from raftlog.node.core.metadata.replay import apply_batch

SAMPLE = Path(__file__).with_name("first-epochs-1") / "records.txt"


def test_the_epochs_of_a_name_and_of_all_others_are_read():
    records = [decode(bytes.fromhex(line)) for line in SAMPLE.read_text().splitlines()]
    image, _ = apply_batch(MetadataImage(), records, offset=2, epoch=1)
    assert (first_epoch(image, "orders"), first_epoch(image, "other")) == (8, 3)
