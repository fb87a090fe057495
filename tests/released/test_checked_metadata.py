"""Version 1 of the checksums in a metadata log.

The sample never changes: later releases must read it.
"""

import shutil
from pathlib import Path

from raftlog.base.slices import at_once
from raftlog.node.quorum.repair.survey import survey
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files.identity_files import heal_identity

SAMPLE = Path(__file__).with_name("checked-metadata-1")


def test_the_sample_is_intact():
    found = at_once(survey(OsFiles(), str(SAMPLE / "__cluster_metadata-0"), is_thorough=True))
    assert (found.repairs, found.losses) == ([], [])
    assert (found.anchor, found.end_offset, found.mark.end_offset, found.mark.term) == (
        (2, 3),
        3,
        3,
        5,
    )
    assert found.state.has_checksum
    assert found.identity is not None


def test_its_checksums_are_used(tmp_path):
    copy = shutil.copytree(SAMPLE, tmp_path / "copy")
    (segment,) = copy.glob("__cluster_metadata-0/*.log")
    content = segment.read_bytes()
    # The epoch of the last batch, which has no other entry.
    position = content.rindex((5).to_bytes(4) + b"\x02") + 3
    segment.write_bytes(content[:position] + b"\x04" + content[position + 1 :])
    assert [
        repair.content for repair in at_once(survey(OsFiles(), str(segment.parent))).repairs
    ] == [content]
    (copy / "meta.properties").unlink()
    heal_identity(OsFiles(), str(copy), node_id=1)
    assert (copy / "meta.properties").read_bytes() == (SAMPLE / "meta.properties").read_bytes()
