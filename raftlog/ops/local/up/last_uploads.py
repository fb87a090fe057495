"""Finds out whether the nodes of `raftlog up` have archived everything when they stopped.

Each broker leaves a status file for this. See `node/core/archive/last_stop.py`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from raftlog.clients.connection.errors import ClientError
from raftlog.node.core.archive.last_stop import LAST_STOP_FILE, REFUSED, LastStop
from raftlog.ops.local.files.node_files import (
    config_of,
    log_directories,
    node_numbers,
    read_properties,
)


class LastUploads:
    """Compares the status files of the brokers before and after a stop.

    Create it before the nodes are asked to stop, and call `warning` after they have ended. Neither
    raises an error.
    """

    def __init__(self, directory: Path) -> None:
        self._settings: dict[int, Mapping[str, str]] = {}
        with contextlib.suppress(OSError):
            for number in node_numbers(directory):
                with contextlib.suppress(ClientError):
                    self._settings[number] = read_properties(config_of(directory, number))
        self._earlier = {number: _stops(each) for number, each in self._settings.items()}

    def warning(self) -> str | None:
        """Return a warning for the user, or None if there is no archive or it is complete."""
        lacking = {number: self._lacks(number) for number in self._settings}
        if REFUSED in lacking.values():  # Then `raftlog cluster archive` can't work.
            return (
                "the archive refuses this cluster, so a restore lacks its new records. "
                "They are only on the disks: keep this directory"
            )
        for number, lacks in lacking.items():
            if lacks:
                return (
                    f"the archive may lack {lacks} (node {number}). They stay on the disks. "
                    "Before a restore, start the cluster, stop its clients, "
                    "and run `raftlog cluster archive`"
                )
        return None

    def _lacks(self, number: int) -> str:
        """Describe what the archive may lack of this node. The string is empty for nothing."""
        settings = self._settings[number]
        # Ignore the status files that an earlier stop has left.
        for stop in _stops(settings) - self._earlier[number]:
            return stop.lacks
        if _writes_archive(settings):
            return "the last records of a broker that was killed or not running"
        return ""


def _stops(settings: Mapping[str, str]) -> set[LastStop]:
    found = set()
    for directory in log_directories(settings):
        with contextlib.suppress(OSError, ValueError):
            found.add(LastStop.decode((directory / LAST_STOP_FILE).read_bytes()))
    return found


def _writes_archive(settings: Mapping[str, str]) -> bool:
    is_broker = "broker" in settings.get("process.roles", "broker")
    is_read_only = settings.get("archive.read.only") == "true"
    return is_broker and bool(settings.get("archive.url")) and not is_read_only
