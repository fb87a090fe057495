"""Frees the full disk of a stopped node on this machine, for `raftlog disk free`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

from raftlog.datadir.full_disk import FreeingPlan, free_space

from .node_files import CONFIG_FILE, directories_of, read_properties


def free_disk(
    directory: Path,
    topics: Collection[str],
    *,
    size_bytes: int | None,
    execute: bool,
    on_plan: Callable[[FreeingPlan], object],
) -> FreeingPlan:
    """See `free_space`. It also gets what the node's settings beside the directory say."""
    directory = directory.absolute()
    config = directory.parent / CONFIG_FILE
    settings = read_properties(config) if config.is_file() else {}
    if directory not in directories_of(settings):  # They are another node's.
        settings = {}
    others = [place for place in directories_of(settings) if place != directory]
    policy = settings.get("log.cleanup.policy", "delete")
    return free_space(
        directory,
        topics,
        size_bytes=size_bytes,
        metadata_directories=others,
        default_policy=policy,
        execute=execute,
        on_plan=on_plan,
    )
