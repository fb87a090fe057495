"""Opens the store that `archive.url` names."""

from __future__ import annotations

from raftlog.config.archive import ArchiveSettings
from raftlog.environment import ObjectStore
from raftlog.storage.stores.directory import DirectoryStore


def open_store(settings: ArchiveSettings) -> ObjectStore:
    """Return the store without using it. Raises ConfigError."""
    return DirectoryStore(settings.archive_url)
