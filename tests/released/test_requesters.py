"""Version 1 of the field that names the client of a change in the metadata log.

The sample never changes: later releases must read it. The topic `gone` is created in a metadata
transaction over two entries. The last entry has the decisions of two clients, and one of the
controller between them.
"""

import subprocess
from pathlib import Path

import pytest

from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.slices import at_once
from raftlog.clients.admin.event_text import lines_of
from raftlog.node.controller.history import replay_entry
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from tests.released.releases import python_of

SAMPLE = Path(__file__).with_name("requesters-1") / "00000000000000000000.log"
REPLAY = """
import sys
from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.slices import at_once
from raftlog.node.controller.history import replay_entry
from raftlog.node.core.metadata import records
from raftlog.node.core.metadata.image import MetadataImage

assert not hasattr(records, "REQUEST_TAG")
image = MetadataImage()
for header, batch in iterate_batches(open(sys.argv[1], "rb").read()):
    _, image = at_once(replay_entry(image, header, batch))
print(*(records.encode(each).hex() for each in image.snapshot_records(with_history=True)))
"""


def replayed() -> tuple[list[str], MetadataImage]:
    image = MetadataImage()
    lines = []
    for header, batch in iterate_batches(SAMPLE.read_bytes()):
        events, image = at_once(replay_entry(image, header, batch))
        lines += [line.text for line in lines_of(events)]
    return lines, image


def test_each_change_of_an_entry_has_its_own_client() -> None:
    anna = 'by user "anna" at 10.0.0.7, client id "deploy"'
    lines, _ = replayed()
    assert lines[-5:] == [
        f"topic kept is created, {anna}",
        f"topic gone is created, {anna}",
        f"topic kept: retention.ms is set to 1000, {anna}",
        "topic kept: min.insync.replicas is set to 1",
        'topic gone is deleted, by user "ben" at 10.0.0.9, client id "cleanup"',
    ]


@pytest.mark.long
def test_the_release_before_gets_the_same_snapshot(tmp_path: Path) -> None:
    python = python_of("279599ce", tmp_path)
    done = subprocess.run(
        [python, "-c", REPLAY, SAMPLE], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    _, image = replayed()
    own = [r.encode(record).hex() for record in image.snapshot_records(with_history=True)]
    assert done.stdout.split() == own
