"""A client's text can't begin a line of a log, or send commands to the terminal of its reader."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

NAME = "billing\x1b[31m\nFORGED\r\x9b\u2028\u202e ü"
ESCAPED = r"billing\u001b[31m\u000aFORGED\u000d\u009b\u2028\u202e ü"
EVENTS = f"""
logging.getLogger("raftlog.authorizer").warning("denied %s", {NAME!a})
logging.getLogger("raftlog.any").error("aborted %s", {NAME!a}, exc_info=ValueError({NAME!a}))
"""
NODE = (
    "from raftlog.node.server import run; run.set_up_logging(1); "
    "run.log_denials(pathlib.Path('denials'))"
)
TOOL = "from raftlog.base.text import log_lines; log_lines.escape_default_output()"


def logged(directory: Path, set_up: str, log_format: str = "") -> list[str]:
    """Return the lines that a process writes to standard error."""
    command = [sys.executable, "-X", "utf8", "-c", f"import logging, pathlib\n{set_up}\n{EVENTS}"]
    environment = os.environ | {"LOG_FORMAT": log_format}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, check=True)
    lines = done.stderr.decode().splitlines()
    assert all(line.isprintable() for line in lines)
    return lines


def test_the_logs_of_a_node(tmp_path: Path) -> None:
    event, *traceback = logged(tmp_path, NODE)
    assert event.endswith(f"aborted {ESCAPED}")
    assert traceback
    assert all(line.startswith(" ") for line in traceback)
    (denial,) = (tmp_path / "denials").read_text(encoding="utf-8").splitlines()
    assert denial.endswith(f"denied {ESCAPED}")


def test_json_keeps_the_text(tmp_path: Path) -> None:
    (line,) = logged(tmp_path, NODE, "json")
    assert json.loads(line)["message"] == f"aborted {NAME}"


def test_the_log_of_a_tool(tmp_path: Path) -> None:
    assert logged(tmp_path, TOOL)[:2] == [f"denied {ESCAPED}", f"aborted {ESCAPED}"]
