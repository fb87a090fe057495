"""Opens the store that `archive.url` names."""

from __future__ import annotations

import os
from collections.abc import Mapping

from raftlog.base.config.archive import ArchiveSettings
from raftlog.base.config.archive_url import Bucket, absolute_url, parse_url
from raftlog.base.config.loading import load
from raftlog.base.config.node import KEYS
from raftlog.base.config.variables import variable_of
from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ConfigError
from raftlog.base.extras import needed_for
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.node.storage.stores.s3_access import access_of


def open_store(settings: ArchiveSettings) -> ObjectStore:
    """Return the store without using it. The caller closes it. Raises ConfigError."""
    place = parse_url(settings.archive_url)
    if not isinstance(place, Bucket):
        if not os.path.isabs(place):
            raise ConfigError(f"archive.url {place!r} is not an absolute directory on this system")
        return DirectoryStore(place)
    access = access_of(settings, os.environ)
    with needed_for("an archive in a bucket", extra="s3"):
        from raftlog.node.storage.stores.s3 import S3Store
    return S3Store(place, access)


def store_settings(
    url: str, overrides: Mapping[str, str] | None = None, *, environ: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Return the settings with which a tool opens the store at `url`.

    They are `archive.url`, made absolute, and `archive.s3.*`. The latter come from the variables
    RAFTLOG_ARCHIVE_S3_… and from `overrides`, which take precedence. Other settings in `overrides`
    are ignored. The result can contain secrets. Raises ConfigError.
    """
    names = [name for name in KEYS if name.startswith("archive.s3.")]
    given = {
        name: text for name, text in (overrides or {}).items() if name.startswith("archive.s3")
    }
    inherited = {name: environ[variable_of(name)] for name in names if variable_of(name) in environ}
    return {"archive.url": absolute_url(url)} | inherited | given


def open_url(url: str, overrides: Mapping[str, str] | None = None) -> ObjectStore:
    """Do what `open_store` does, for a tool that has no settings of a node.

    See `store_settings`.
    """
    # The loader requires these settings. The store does not use them.
    any_node = {
        "node.id": "1",
        "process.roles": "broker",
        "controller.quorum.voters": "0@localhost:9093",
    }
    return open_store(load(overrides=any_node | store_settings(url, overrides)))
