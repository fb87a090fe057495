"""Cleans up after a first start of `raftlog up` that failed or was interrupted.

The next start can then use other options. The invariant is that the clean-up never deletes a
cluster that has been ready or that has topics. A marker file tracks the first start:

1. `begin` creates it before the files of the nodes, and only if there are no such files yet.
2. `prepared` rewrites it after all files are written. Settings that are newer than this were
   edited by the user, and are kept.
3. `done` removes it when the cluster is ready. Without the marker, nothing is deleted.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.system.files import sync_directory
from raftlog.clients.connection.errors import file_error
from raftlog.ops.local.files.node_files import CONFIG_FILE, DATA_DIRECTORY, FOLDER, write_properties
from raftlog.ops.local.monitoring.prometheus import ALERTS_FILE
from raftlog.ops.local.monitoring.prometheus import CONFIG_FILE as PROMETHEUS_FILE

from .last_start import FILE as LAST_START_FILE

MARK: Final = ".up.first"
STAGE: Final = "stage"
PREPARING: Final = "preparing"
STARTING: Final = "starting"
# A cluster that runs for longer may be in use, even if this machine can't reach all nodes.
READY_S_MAX: Final = 60.0


class FirstStart:
    """The first start of the cluster in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mark = directory / MARK

    def clean_up(self) -> None:
        """Remove the files of an unfinished first start.

        They stay if the cluster has topics, or if the user has edited its settings. Raises
        ClientError.
        """
        try:
            if not self._mark.exists():
                return
            is_prepared = STARTING in self._mark.read_text(encoding="utf-8")
            prepared_ns = self._mark.stat().st_mtime_ns
            is_edited = any(
                path.stat().st_mtime_ns > prepared_ns
                for path in self._directory.glob(f"node-*/{CONFIG_FILE}")
            )
            has_user_edits = is_prepared and is_edited
            if not has_user_edits and not self._has_topics():
                for path in filter(Path.exists, (*self._nodes(), self._directory / FOLDER)):
                    shutil.rmtree(path)
                for name in (PROMETHEUS_FILE, ALERTS_FILE, LAST_START_FILE):
                    (self._directory / name).unlink(missing_ok=True)
            # The marker goes last, so that an interrupted clean-up is repeated.
            self._mark.unlink()
        except OSError as error:
            raise file_error(error.filename or self._directory, error) from None

    def begin(self) -> None:
        """Call this before the files of a new cluster are written. Raises ClientError."""
        if not self._nodes() and not (self._directory / FOLDER).exists():
            write_properties(self._mark, {STAGE: PREPARING}, heading="")

    def prepared(self) -> None:
        """Call this when all files are written. Raises ClientError."""
        if self._mark.exists():
            write_properties(self._mark, {STAGE: STARTING}, heading="")

    def done(self) -> None:
        """Call this when the cluster is ready. From now on its files stay."""
        if self._mark.exists():
            self._mark.unlink()
            sync_directory(self._directory)  # A power cut must not bring the marker back.

    def _nodes(self) -> list[Path]:
        return [
            path
            for path in self._directory.glob("node-*")
            if path.name.removeprefix("node-").isdigit()
        ]

    def _has_topics(self) -> bool:
        logs = (
            log
            for node in self._nodes()
            for log in (node / DATA_DIRECTORY).glob("*-*")
            if log.is_dir()
        )
        return any(log.name.rpartition("-")[0] != METADATA_TOPIC for log in logs)
