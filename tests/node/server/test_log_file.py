"""The rotated log of a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import logging, pathlib, sys
from raftlog.node.server import log_file, run

run.set_up_logging(1, log_file.LogFile(pathlib.Path(sys.argv[1]), size_bytes_max=1000))
for number in range(500):
    logging.warning("line %d", number)
raise SystemExit("the last words")
"""


def test_the_newest_lines_are_kept_without_a_gap(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(tmp_path / "node.log")], capture_output=True, timeout=60
    )
    assert (done.stdout, done.stderr) == (b"", b"")
    paths = sorted(tmp_path.iterdir(), reverse=True)
    assert [path.name for path in paths] == [
        "node.log.4",
        "node.log.3",
        "node.log.2",
        "node.log.1",
        "node.log",
    ]
    assert all(path.stat().st_size < 1100 for path in paths)
    *lines, last = "".join(path.read_text() for path in paths).splitlines()
    assert [int(line.split()[-1]) for line in lines] == list(range(500 - len(lines), 500))
    assert last == "the last words"
