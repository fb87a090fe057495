"""Frees the full disk of a stopped node on this machine, for `raftlog disk free`."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from raftlog.base.config.variables import settings_in, variable_of
from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ConfigError
from raftlog.node.storage.stores.opening import open_store
from raftlog.ops.datadir.full_disk import FreeingPlan, free_space
from raftlog.ops.local.files.archive_options import URL, of_store, settings_of_store
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    directories_of,
    log_directories,
    read_properties,
)

CLEANUP_POLICY: Final = "log.cleanup.policy"


def free_disk(
    directory: Path,
    topics: Collection[str],
    *,
    size_bytes: int | None,
    execute: bool,
    on_plan: Callable[[FreeingPlan], object],
) -> FreeingPlan:
    """Call `free_space` with the settings of the node that owns the log directory.

    The file beside the directory and the variables may each be what the node has used. So a
    cleanup policy that forbids deletion counts in either of them.
    """
    directory = directory.absolute()
    from_file = _file_of(directory)
    variables = settings_in(os.environ)
    # Variables that name only other log directories may be another node's.
    are_own = _names(variables, directory) or not log_directories(variables)
    places = [*directories_of(from_file), *(directories_of(variables) if are_own else ())]
    others = [place for place in places if place.resolve() != directory.resolve()]
    is_known = any(_names(each, directory) for each in (from_file, variables))

    policies = [each.get(CLEANUP_POLICY, "delete") for each in (from_file, variables)]
    default = "delete" if is_known else None
    policy = next((each for each in policies if "delete" not in each), default)
    settings = {**from_file, **variables}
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
    for parent in (directory.parent, directory.resolve().parent):
        config = parent / CONFIG_FILE
        settings = read_properties(config) if config.is_file() else {}
        if _names(settings, directory):  # The file may belong to another node.
            return settings
    return {}


def _names(settings: Mapping[str, str], directory: Path) -> bool:
    return directory.resolve() in map(Path.resolve, directories_of(settings))


def _open_archive(settings: Mapping[str, str]) -> ObjectStore:
    """Open the node's archive. Raises ConfigError."""
    pairs = of_store(settings)
    if not pairs.get(URL):
        raise ConfigError(
            f"no {CONFIG_FILE} beside the directory has its {URL}; set {variable_of(URL)}, "
            "and for a bucket the node's RAFTLOG_ARCHIVE_S3_… variables"
        )
    return open_store(settings_of_store(pairs))
