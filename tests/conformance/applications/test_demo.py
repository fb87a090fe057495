"""The demo runs with a part of the flights.

Two nodes are killed, and every event must arrive once and in order. The query that keeps
running meanwhile must have the delays of each airport and hour.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[3] / "scripts"
FLIGHTS = 30_000
TIMEOUT_S = 600


@pytest.mark.long
def test_the_demo_loses_no_flight() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "flights_demo.demo", "--flights", str(FLIGHTS)],
        cwd=SCRIPTS,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "All 1,808 rows of delays equal those computed from the file" in done.stdout
