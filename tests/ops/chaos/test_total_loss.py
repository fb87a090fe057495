"""Short runs of `scripts/chaos-restore`.

All nodes are lost under load, and the cluster is restored from its archive.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.seeds import sized

# A run takes about 20 s, and its own waits end earlier with a better message.
RUN_TIMEOUT_S = 900.0


@pytest.mark.parametrize(
    "more",
    [pytest.param([], marks=pytest.mark.long), pytest.param(["--quiet"], marks=pytest.mark.soak)],
    ids=["busy", "quiet"],
)
@pytest.mark.seeded
def test_the_restored_cluster_has_what_the_clients_saw(tmp_path: Path, more: list[str]) -> None:
    options = [
        "--nodes=2",
        "--restored-nodes=1",
        "--seconds=2",
        "--interval=3",
        f"--slowdown={sized(ci=5, soak=1)}",
        "--unhurried",
        f"--dir={tmp_path}",
        *more,
    ]
    command = [sys.executable, "-m", "total_loss.run", *options]
    done = subprocess.run(
        command,
        cwd=Path(__file__).parents[3] / "scripts",
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
