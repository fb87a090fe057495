"""Names the damaged file in the log of a local Delta table, which the library's errors do not."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

LAST_CHECKPOINT: Final = "_last_checkpoint"
VERSION_DIGITS: Final = 20
VERSION_PATTERN: Final = "[0-9]" * VERSION_DIGITS


def commit_name(version: int) -> str:
    return f"{version:0{VERSION_DIGITS}}.json"


def describe_damage(log: Path) -> str | None:
    """Return which file of a log is damaged and what to do, or None.

    Files before the newest checkpoint do not count, because the library does not read them.
    """
    checkpoint = max(log.glob(f"{VERSION_PATTERN}.checkpoint*.parquet"), default=None)
    checkpointed = -1 if checkpoint is None else _version_of(checkpoint)
    if checkpoint is not None and not _is_parquet(checkpoint):
        return (
            f"its checkpoint {checkpoint.name} is incomplete, as after a power cut; "
            f"move it and {LAST_CHECKPOINT} out of {log}"
        )
    if _last_checkpoint(log) > checkpointed:
        return (
            "its newest checkpoint is missing, as after a power cut; "
            f"move {LAST_CHECKPOINT} out of {log}"
        )

    newest = max(map(_version_of, log.glob(f"{VERSION_PATTERN}.json")), default=-1)
    for version in range(checkpointed + 1, newest + 1):
        commit = log / commit_name(version)
        if _is_commit(commit):
            continue
        problem = f"its commit {commit.name} is missing or incomplete, as after a power cut"
        if version == 0:
            return f"{problem}, and no earlier version exists; choose a new table"
        return (
            f"{problem}; move the files of version {version} and later out of {log}, and the sink "
            "copies their records again; if other programs have changed the table since then, "
            "repeat their changes"
        )
    return None


def _version_of(path: Path) -> int:
    return int(path.name[:VERSION_DIGITS])


def _is_parquet(path: Path) -> bool:
    try:
        pq.read_metadata(path)
    except pa.ArrowInvalid:
        return False
    return True


def _last_checkpoint(log: Path) -> int:
    """Return the version that LAST_CHECKPOINT names, or -1. The library ignores a damaged one."""
    try:
        return int(json.loads((log / LAST_CHECKPOINT).read_bytes())["version"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return -1


def _is_commit(path: Path) -> bool:
    """Return whether a commit can be read. Any but the first one may be empty."""
    try:
        actions = [json.loads(line) for line in path.read_bytes().splitlines() if line]
    except (FileNotFoundError, ValueError):
        return False
    return _version_of(path) > 0 or any("metaData" in action for action in actions)
