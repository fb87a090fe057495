"""Version 1 of `raftlog-clock`. The sample never changes: later releases must read it."""

from pathlib import Path

from raftlog.node.server.clock.saved_time import SavedTime, read_saved_time
from raftlog.node.storage.disk.files import OsFiles


def test_the_time_of_the_last_run():
    found = read_saved_time(OsFiles(), [str(Path(__file__).with_name("clock-1"))])
    assert found == SavedTime(
        trusted_ms=1_700_000_000_000, next_ms=1_702_592_000_000, waited_ms=90_000
    )
