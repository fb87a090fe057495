"""`scripts/year` fails when it should. Continuous integration also runs `scripts/year --short`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.manual_pages import ROOT


def year(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "ordinary_year.run", f"--dir={directory / 'year'}", *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT / "scripts")},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )


@pytest.mark.long
@pytest.mark.usefixtures("few_partitions")
def test_a_power_cut_fails_without_flushing(tmp_path: Path) -> None:
    done = year(tmp_path, "power-cut", "--no-durable")
    assert done.returncode == 1
    assert re.search(r"FAILED +power-cut .*\n +\d+ acknowledged records are lost", done.stdout)


@pytest.mark.parametrize(
    ("event", "place"),
    [
        pytest.param("payment-service-is-down", "dlq.billing", marks=pytest.mark.long),
        pytest.param("one-slow-job", "bills", marks=pytest.mark.soak),
    ],
)
@pytest.mark.usefixtures("few_partitions")
def test_the_year_fails_with_a_plain_share_consumer(tmp_path: Path, event: str, place: str) -> None:
    done = year(tmp_path, event, f"--worker={Path(__file__).with_name('plain_worker.py')}")
    assert done.returncode == 1
    assert re.search(rf"FAILED +{event} .*\n +{place}: \d+ too many", done.stdout), done.stdout
