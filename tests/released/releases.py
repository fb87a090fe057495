"""Runs earlier releases, whose source comes from the git history."""

from __future__ import annotations

import io
import shlex
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
# The oldest is first. The data of each must open, and a rolling upgrade starts from the last.
RELEASES = (
    "c3a7cdd",
    "e174a637",
    "1d87fa5f",
    "775b18c8",
    "f83c3945",
    "00de4eea",
    "cb729b94",
    "2c63935d",
    "41269607",
    "c499c976",
    "279599ce",
)
# These releases require kio 0.6, and kio 0.7 has renamed two fields that they use. Each entry has
# the name of a file, a text in it, and the text that works with today's kio.
KIO_RENAMES = (
    ("offsets.py", "=request.generation_id,", "=request.generation_id_or_member_epoch,"),
    (
        "streams_groups.py",
        '"acceptable_recovery_lag": recovery_lag,',
        '"acceptable_recovery_lag": recovery_lag, "acceptable_recovery_lag_legacy": recovery_lag,',
    ),
)


def python_of(release: str, folder: Path) -> Path:
    """Return a Python program that has this release, with today's dependencies."""
    packed = subprocess.run(
        ["git", "archive", release, "raftlog", "cli"],
        cwd=REPOSITORY,
        capture_output=True,
        check=False,
    )
    if packed.returncode:
        pytest.skip(f"the git history does not have {release}: {packed.stderr.decode().strip()}")
    source = folder / "former"
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(source)
    (source / "cli").rename(source / "raftlog_cli")
    _adapt_to_kio(source)
    program = folder / "python"
    program.write_text(
        f"#!/bin/sh\nPYTHONPATH={shlex.quote(str(source))} exec "
        f'{shlex.quote(sys.executable)} "$@"\n',
        encoding="utf-8",
    )
    program.chmod(0o755)
    return program


def _adapt_to_kio(source: Path) -> None:
    for name, former, current in KIO_RENAMES:
        for path in source.glob(f"raftlog/server/*/{name}"):
            text = path.read_text(encoding="utf-8")
            path.write_text(text.replace(former, current), encoding="utf-8")
