"""Finds out whether the nodes of `raftlog up` have archived everything when they stopped. It reads their logs, and asks nobody."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.protocol.archive_report import LEFT_NOTHING, LEFT_SOMETHING

from .node_files import CONFIG_FILE, LOG_FILE, config_of, node_numbers, read_properties

READ_BYTES_MAX: Final = 2**20  # At the end of each log.


class LastUploads:
    """Create it before the nodes are asked to stop, and call `warning` after their end. Neither raises an error."""

    def __init__(self, directory: Path) -> None:
        self._sizes: dict[Path, int] = {}
        with contextlib.suppress(OSError):
            logs = (config_of(directory, number).with_name(LOG_FILE) for number in node_numbers(directory))
            self._sizes = {log: log.stat().st_size for log in logs if log.exists()}

    def warning(self) -> str | None:
        """Return what to tell the user, or None if the archive has everything, or if there is none."""
        if (log := next((log for log, size_bytes in self._sizes.items() if _may_lack(log, size_bytes)), None)) is None:
            return None
        return (
            f"the archive may lack the last records or changes: see the end of {log}. They stay on the disks. "
            "Before a restore, start the cluster, stop its clients, and wait until `raftlog doctor` says that the archive is up to date"
        )


def _may_lack(log: Path, former_bytes: int) -> bool:
    """A broker with an archive that has said nothing was killed, or was not running."""
    text = ""
    with contextlib.suppress(OSError), log.open("rb") as file:
        size_bytes = log.stat().st_size
        file.seek(max(former_bytes if former_bytes <= size_bytes else 0, size_bytes - READ_BYTES_MAX))  # It may have been rotated.
        text = file.read(READ_BYTES_MAX).decode(errors="replace")
    if LEFT_SOMETHING in text or LEFT_NOTHING in text:
        return LEFT_SOMETHING in text
    try:
        settings = read_properties(log.with_name(CONFIG_FILE))
    except ClientError:
        return False
    return bool(settings.get("archive.url")) and settings.get("archive.read.only") != "true" and "broker" in settings.get("process.roles", "broker")
