"""Frees the full disk of a stopped node on this machine, for `raftlog disk free`."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from raftlog.config.variables import settings_in, variable_of
from raftlog.datadir.full_disk import FreeingPlan, free_space
from raftlog.environment import ObjectStore
from raftlog.errors import ConfigError
from raftlog.local.files.archive_options import URL, of_store, settings_of_store
from raftlog.local.files.node_files import CONFIG_FILE, directories_of, read_properties
from raftlog.storage.stores.opening import open_store


def free_disk(
    directory: Path,
    topics: Collection[str],
    *,
    size_bytes: int | None,
    execute: bool,
    on_plan: Callable[[FreeingPlan], object],
) -> FreeingPlan:
    """Call `free_space` with the settings of the node that owns the log directory."""
    directory = directory.absolute()
    config = directory.parent / CONFIG_FILE
    settings = read_properties(config) if config.is_file() else {}
    # The file next to the directory may belong to another node.
    if directory not in directories_of(settings):
        settings = {}
    others = [place for place in directories_of(settings) if place != directory]
    policy = settings.get("log.cleanup.policy", "delete")
    return free_space(
        directory,
        topics,
        size_bytes=size_bytes,
        metadata_directories=others,
        default_policy=policy,
        open_store=partial(_open_archive, settings),
        execute=execute,
        on_plan=on_plan,
    )


def _open_archive(settings: Mapping[str, str]) -> ObjectStore:
    """Open the node's archive. Variables override its file. Raises ConfigError."""
    pairs = of_store({**settings, **settings_in(os.environ)})
    if not pairs.get(URL):
        raise ConfigError(
            f"no {CONFIG_FILE} beside the directory has its {URL}; set {variable_of(URL)}, "
            "and for a bucket the node's RAFTLOG_ARCHIVE_S3_… variables"
        )
    return open_store(settings_of_store(pairs))
