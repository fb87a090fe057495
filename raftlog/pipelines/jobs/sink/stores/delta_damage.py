"""Names the damaged file in the log of a local Delta table, which the library's errors do not."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.parquet as pq

LAST_CHECKPOINT: Final = "_last_checkpoint"
# A field in the `commitInfo` of a sink's commit. That action is the first line, and the `txn`
# actions are the last ones, so their number shows whether the commit is complete.
TXN_COUNT: Final = "raftlog.txnCount"
VERSION_DIGITS: Final = 20
VERSION_PATTERN: Final = "[0-9]" * VERSION_DIGITS


def commit_name(version: int) -> str:
    return f"{version:0{VERSION_DIGITS}}.json"


def describe_damage(log: Path) -> str | None:
    """Return which file of a log is damaged and what to do, or None.

    Files before the newest checkpoint do not count, because the library does not read them.
    """
    checkpoint = _newest_checkpoint(log)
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

    for commit in _commits_after_checkpoint(log):
        if not _is_commit(commit):
            return _describe_commit(commit)
    return None


def refuse_cut_commit(log: Path) -> None:
    """Raise ValueError if a sink's commit has lost its last lines.

    The library would read its rows without their offsets, and the sink would copy them again.
    """
    for commit in _commits_after_checkpoint(log):
        if _is_cut(actions_of(commit) or []):
            raise ValueError(_describe_commit(commit))


def _describe_commit(commit: Path) -> str:
    version = _version_of(commit)
    problem = f"its commit {commit.name} is missing or incomplete, as after a power cut"
    if version == 0:
        return f"{problem}, and no earlier version exists; choose a new table"
    return (
        f"{problem}; move the files of version {version} and later out of {commit.parent}, and "
        "the sink copies their records again; if other programs have changed the table since "
        "then, repeat their changes"
    )


def _newest_checkpoint(log: Path) -> Path | None:
    return max(log.glob(f"{VERSION_PATTERN}.checkpoint*.parquet"), default=None)


def _commits_after_checkpoint(log: Path) -> list[Path]:
    """Return the commits that the library reads, including any that are missing."""
    checkpoint = _newest_checkpoint(log)
    first = 0 if checkpoint is None else _version_of(checkpoint) + 1
    newest = max(map(_version_of, log.glob(f"{VERSION_PATTERN}.json")), default=-1)
    return [log / commit_name(version) for version in range(first, newest + 1)]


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
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return -1


def _is_commit(path: Path) -> bool:
    """Return whether a commit can be read. Any but the first one may be empty."""
    actions = actions_of(path)
    if actions is None:
        return False
    return _version_of(path) > 0 or any("metaData" in action for action in actions)


def _is_cut(actions: list[Any]) -> bool:
    """Return whether a commit has fewer actions than its first line says."""
    info = actions[0].get("commitInfo", {}) if actions else {}
    expected = {"txn": int(info.get(TXN_COUNT, 0))}
    # A merge of small files has no `txn` actions, but the library counts its files.
    if info.get("operation") == "OPTIMIZE" and "delta-rs" in info.get("engineInfo", ""):
        metrics = info.get("operationMetrics", {})
        expected["add"] = int(metrics.get("numFilesAdded", 0))
        expected["remove"] = int(metrics.get("numFilesRemoved", 0))
    found = Counter(kind for action in actions for kind in action)
    return any(found[kind] < count for kind, count in expected.items())


def actions_of(commit: Path) -> list[Any] | None:
    """Return None if the commit is missing or unreadable."""
    try:
        return [json.loads(line) for line in commit.read_bytes().splitlines() if line]
    except FileNotFoundError, ValueError:
        return None
