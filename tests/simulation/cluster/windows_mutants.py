"""Planted bugs that only the rules of Windows show."""

from __future__ import annotations

from typing import Any
from unittest import mock

from raftlog.base.system import windows_paths
from raftlog.node.storage.directories.deferred_renames import DeferredRenames
from raftlog.node.storage.log.log import Log
from tests.simulation.cluster.planting import mutant


@mutant(
    "the event loop waits for the virus scanner before it renames a deleted log", needs_windows=True
)
def event_loop_waits_for_the_scanner() -> Any:
    def wrong(self: DeferredRenames, log: Log, path: str) -> None:
        self._files.rename(log.directory, path)
        log.moved(path)

    return mock.patch.object(DeferredRenames, "rename", wrong)


@mutant(
    "paths are not spelled literally, so that the topic aux.events names a device",
    needs_windows=True,
)
def paths_name_devices() -> Any:
    return mock.patch.object(windows_paths, "literal_path", windows_paths.absolute_path)
