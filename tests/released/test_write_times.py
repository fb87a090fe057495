"""Version 1 of `raftlog-write-times`. The sample never changes: later releases must read it."""

import uuid
from pathlib import Path

from raftlog.base.slices import at_once
from raftlog.node.storage.side_files.write_times import WRITE_TIMES_FILE, Mark, parse_marks


def test_the_marks_of_a_log():
    content = (Path(__file__).with_name("write-times-1") / WRITE_TIMES_FILE).read_bytes()
    assert at_once(parse_marks(content)) == {
        (uuid.UUID(int=7), 3): [Mark(20, 1, 1_700_000_000_000), Mark(45, 2, 1_700_005_400_000)]
    }
