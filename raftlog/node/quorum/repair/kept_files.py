"""Keeps damaged files of a metadata log for a while.

They are in folders inside the log's directory, because Kafka refuses unknown directories beside it.
`damaged-TIME` has files as they were before a repair, and `damaged-log-TIME` a whole former log.
TIME is in milliseconds since the Unix epoch.
"""

from __future__ import annotations

import re
from typing import Final

from raftlog.base.environment import Files

PREFIX: Final = "damaged-"
LOG_PREFIX: Final = "damaged-log-"
KEPT_DAYS: Final = 30

_FOLDER: Final = re.compile(r"damaged-(?:log-)?(\d+)")
_DAY_MS: Final = 86_400_000


def folder_for_files(files: Files, directory: str, *, now_ms: int) -> str:
    """Return the folder for files that are repaired now. Raises StorageError."""
    folder = f"{directory}/{PREFIX}{now_ms}"
    files.make_directory(folder)
    return folder


def new_log_path(files: Files, directory: str, *, now_ms: int) -> str:
    """Return an unused path for a whole log."""
    while files.exists(f"{directory}/{LOG_PREFIX}{now_ms}"):
        now_ms += 1
    return f"{directory}/{LOG_PREFIX}{now_ms}"


def kept_logs(files: Files, directory: str) -> list[str]:
    """Return the paths of the whole logs that were set aside, the oldest first."""
    names = [name for name in files.list(directory) if _FOLDER.fullmatch(name)]
    return [f"{directory}/{name}" for name in names if name.startswith(LOG_PREFIX)]


def remove_expired(files: Files, directory: str, *, now_ms: int) -> None:
    """Remove what has been kept long enough. The log must be whole. Raises StorageError."""
    for name in files.list(directory):
        match = _FOLDER.fullmatch(name)
        if match and now_ms - int(match.group(1)) > KEPT_DAYS * _DAY_MS:
            files.remove_tree(f"{directory}/{name}")
