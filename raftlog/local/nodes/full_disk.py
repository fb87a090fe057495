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
from raftlog.local.files.node_files import (
    CONFIG_FILE,
    directories_of,
    log_directories,
    read_properties,
)
from raftlog.storage.stores.opening import open_store


def free_disk(
    directory: Path,
    topics: Collection[str],
    *,
    size_bytes: int | None,
    execute: bool,
    on_plan: Callable[[FreeingPlan], object],
) -> FreeingPlan:
    """Call `free_space` with the settings of the node that owns the log directory.

    Variables override the node's file.
    """
    directory = directory.absolute()
    settings = {**_file_of(directory), **_variables_of(directory)}
    others = [place for place in directories_of(settings) if place.resolve() != directory.resolve()]
    policy = settings.get("log.cleanup.policy", "delete" if directories_of(settings) else None)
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


def _file_of(directory: Path) -> Mapping[str, str]:
    """Return the settings beside a log directory, by whichever path it is named."""
    real = directory.resolve()
    for parent in (directory.parent, real.parent):
        config = parent / CONFIG_FILE
        settings = read_properties(config) if config.is_file() else {}
        # The file may belong to another node.
        if real in map(Path.resolve, directories_of(settings)):
            return settings
    return {}


def _variables_of(directory: Path) -> Mapping[str, str]:
    """Return the settings in the variables. Of another node's, only those of the store count."""
    settings = settings_in(os.environ)
    named = [place.resolve() for place in log_directories(settings)]
    is_own = not named or directory.resolve() in named
    return settings if is_own else of_store(settings)


def _open_archive(settings: Mapping[str, str]) -> ObjectStore:
    """Open the node's archive. Raises ConfigError."""
    pairs = of_store(settings)
    if not pairs.get(URL):
        raise ConfigError(
            f"no {CONFIG_FILE} beside the directory has its {URL}; set {variable_of(URL)}, "
            "and for a bucket the node's RAFTLOG_ARCHIVE_S3_… variables"
        )
    return open_store(settings_of_store(pairs))
