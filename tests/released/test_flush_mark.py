"""Version 0 of `raftlog-flush-mark`, in a log with one batch behind the mark.

The sample never changes: later releases must read it.
"""

import shutil
from pathlib import Path

from raftlog.node.storage.disk.files import OsFiles
from tests.node.storage.storage_helpers import open_log

SAMPLE = Path(__file__).with_name("flush-mark-0")


def test_a_start_after_a_crash_continues_at_the_mark(tmp_path):
    log = open_log(
        OsFiles(), str(shutil.copytree(SAMPLE, tmp_path / "flights-3")), recovery_point=12
    )
    active = log.segments.active
    assert (log.log_end_offset, log.epochs.entries()) == (13, [(0, 0), (1, 4)])
    assert 0 < active.marked_bytes < active.size_bytes
    assert [aborted.producer_id for aborted in log.segments.aborted_between(0, 13)] == [1]
    log.abandon()
