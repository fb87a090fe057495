"""Recovers a lost metadata quorum from local directories, for `raftlog quorum recover`.

`raftlog.ops.datadir.recovery` chooses the metadata log and rewrites it. This module finds the
nodes, shows the plan, asks for confirmation, and only then runs the recovery.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.config.variables import settings_in
from raftlog.base.errors import ConfigError
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.files import keeping_owner
from raftlog.node.server.run import exposed_addresses
from raftlog.node.storage.side_files.file_damage import MISSING
from raftlog.ops.datadir import recovery
from raftlog.ops.datadir.recovery import Plan, StoredNode
from raftlog.ops.local.files.machine_files import machine_directory, start_command
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    META_PROPERTIES,
    config_of,
    log_directories,
    read_properties,
    why_unreadable,
)
from raftlog.ops.local.up.last_start import was_started
from raftlog.ops.local.up.lost_nodes import replace_command


@dataclass(frozen=True)
class Recovered:
    """The result of a recovery.

    `kept` is the place of the former metadata log. It is None if nothing was changed.
    """

    plan: Plan
    kept: str | None = None
    start_command: str | None = None


def recover_quorum(
    places: Sequence[Path],
    *,
    confirm: Callable[[str], object],
    dry_run: bool = False,
    on_plan: Callable[[Plan], object] | None = None,
) -> Recovered:
    """Make the controller with the most complete metadata log the only voter of a lost quorum.

    Args:
        places: Directories of nodes or clusters, or .properties files of nodes.
        confirm: Receives a question before anything is changed. It raises an error to refuse.
        dry_run: Only make the plan.
        on_plan: Receives the plan, before `confirm` is called.

    Raises:
        ClientError: A place has no usable settings.
        RaftlogError: The recovery was refused or has failed.
    """
    configs = _configs_at(places)
    nodes = [_stored_node(config) for config in configs]
    plan = asyncio.run(recovery.plan_recovery(nodes))
    if on_plan is not None:
        on_plan(plan)
    if plan.node is None or dry_run:
        return Recovered(plan)
    with keeping_owner(_written_paths(plan.node)):
        if not plan.is_repeated:
            # Refuse a running node before the question. `recover` locks and checks it again.
            with recovery.stopped(plan.node):
                confirm(f"Make node {plan.node.settings.node_id} the only voter?")
        kept = recovery.recover(plan, now_ms=time.time_ns() // 1_000_000)
    with_data = {node.settings.node_id for node in nodes if node.identity() is not None}
    config = configs[nodes.index(plan.node)]
    empty = sorted(plan.voters.ids - with_data)
    return Recovered(plan, kept, _start_command(config, plan.node, places, empty=empty))


def undo_recovery(places: Sequence[Path]) -> list[int]:
    """Restore the former metadata log of recovered nodes, and return their ids.

    Raises RecoveryRefused if a node has been the leader since the recovery, and ClientError.
    """
    nodes = [_stored_node(config) for config in _configs_at(places)]
    with keeping_owner(path for node in nodes for path in _written_paths(node)):
        return [node.settings.node_id for node in nodes if recovery.undo(node)]


def _configs_at(places: Sequence[Path]) -> list[Path]:
    if not places:
        raise InvalidArgument("name the directory of at least one controller")
    return list(
        dict.fromkeys(config for place in places for config in _configs_in(place.absolute()))
    )


def _configs_in(place: Path) -> list[Path]:
    """Return the .properties files of the nodes at a place. Raises ClientError.

    The place may also be a log directory inside a node's directory. A node that is configured only
    by variables has no file, so its volume is returned instead.
    """
    if place.is_file():
        return [place]
    found = sorted(place.glob(CONFIG_FILE)) or sorted(place.glob(f"node-*/{CONFIG_FILE}"))
    if (
        not found
        and place.is_dir()
        and place in log_directories(read_properties(place.parent / CONFIG_FILE))
    ):
        found = [place.parent / CONFIG_FILE]
    if not found and _settings_of_volume(place) is not None:
        found = [place]
    if not found:
        raise ClientError(
            f"{place} has no {CONFIG_FILE}: name the node's .properties file"
            if place.exists()
            else f"{place}: no such directory"
        )
    return found


def _settings_of_volume(place: Path) -> Settings | None:
    """Return the settings in the variables of this process if they name this log directory.

    Raises ConfigError.
    """
    if place not in map(Path.absolute, log_directories(settings_in(os.environ))):
        return None
    return load(environ=os.environ, host_name=socket.gethostname())


def _stored_node(config: Path) -> StoredNode:
    """Read the settings of a node. Raises ClientError."""
    try:
        from_variables = _settings_of_volume(config) if config.is_dir() else None
        return StoredNode(from_variables or load("", overrides=read_properties(config)))
    except ConfigError as error:
        raise ClientError(f"{config}: {error}") from None


def _written_paths(node: StoredNode) -> list[Path]:
    """The metadata log of a node, and its lock files."""
    return [
        Path(node.directory),
        *(Path(directory, ".lock") for directory in node.settings.log_dirs),
    ]


def _start_command(
    config: Path, node: StoredNode, places: Sequence[Path], *, empty: Sequence[int]
) -> str:
    """Return the command that starts the recovered node.

    `empty` are the former voters without data in `places`.
    """
    if config.is_dir():
        return "raftlog start"
    cluster = config.parent.parent
    is_cluster_given = cluster in (place.absolute() for place in places)
    is_node_of_up = was_started(cluster) and config == config_of(cluster, node.settings.node_id)
    if (is_cluster_given or is_node_of_up) and machine_directory(config) is None:
        # If only one node was given, the others were not read, and may still have their data.
        lost = [number for number in empty if not _has_data(config_of(cluster, number))]
        return replace_command(cluster, lost)
    return start_command(config, insecure=bool(exposed_addresses(node.settings)))


def _has_data(config: Path) -> bool:
    if why_unreadable(config) is not None:
        return True  # Never advise replacing a node that could not be examined.
    places = log_directories(read_properties(config))
    return any(os.path.exists(place / META_PROPERTIES) for place in places)


def notes_of(plan: Plan) -> list[str]:
    """Explain the consequences of a recovery to the user."""
    if plan.node is None:
        return [plan.reason]
    node_id = plan.node.settings.node_id
    if plan.is_repeated:
        return [f"The quorum was recovered on node {node_id} already."]
    last = f", written at {_time_text(plan.log.newest_ms)}" if plan.log.newest_ms > 0 else ""
    notes = [
        (
            f"Node {node_id} has the most complete metadata log that was found. "
            f"It ends at offset {plan.log.image.offset}{last}."
        )
    ]
    if plan.voters.ids != {node_id}:
        notes.append(
            "It is unknown whether the lost controllers made later changes to topics, settings, "
            "users or ACLs. If they did, these changes are lost."
        )
    notes += _notes_of_damage(plan)
    if silent := [str(each.node_id) for each in plan.found if each.end_offset is None]:
        notes.append(
            f"These controllers did not answer: {', '.join(silent)}. If one still has its disk, "
            "start it first, and repeat the command."
        )
    if plan.unknown_topics:
        notes.append(
            "The log lacks these topics; their records are set aside: "
            f"{', '.join(plan.unknown_topics)}"
        )
    if plan.newer_partitions:
        notes.append(
            f"The log lacks the last elections of {len(plan.newer_partitions)} partitions, "
            "so later changes were made."
        )
    only = sorted(
        name
        for name, topic in plan.log.image.topics.items()
        if any(set(each.replicas) <= set(plan.lost) for each in topic.partitions.values())
    )
    if only:
        notes.append(
            f"These topics have partitions with replicas only on the lost nodes: {', '.join(only)}"
        )
    if not plan.voters.kraft_version:
        notes.append("The recovery raises kraft.version to 1.")
    return notes


def _notes_of_damage(plan: Plan) -> list[str]:
    """Say what a damaged log has lost, and what takes its place."""
    if not plan.log.gaps:
        return []
    notes = []
    for gap in plan.log.gaps:
        after = f", after {_time_text(gap.after_ms)}" if gap.after_ms > 0 else ""
        before = f", before {_time_text(gap.before_ms)}" if gap.before_ms > 0 else ""
        notes.append(
            f"The log is damaged: it has lost the changes at offsets {gap.start_offset} to "
            f"{gap.end_offset - 1}{after}{before}."
        )
    if plan.log.problem == MISSING:
        notes = [
            (
                "The whole log is missing. If its disk is only not mounted, "
                "or the cluster has other controllers, do not continue."
            )
        ]
    elif plan.log.has_lost_snapshot:
        notes.append("A snapshot had these changes. What can still be read of it is used.")
    notes.append(
        "Settings, users and ACLs that were changed there have their earlier values, "
        "and deleted ones are back. "
        "If you have raised a topic's own retention at that time, "
        "copy its directories before the start: the earlier value applies again."
    )
    notes.append(f"{counted(len(plan.log.image.topics), 'topic')} will be in the cluster.")
    if plan.rebuilt_topics:
        notes.append(
            "These topics are rebuilt from the directories of their partitions: "
            f"{', '.join(plan.rebuilt_topics)}"
        )
    if plan.tiered_topics:
        names = ", ".join(plan.tiered_topics)
        notes.append(f"These topics have records in the archive, so they are tiered again: {names}")
    if plan.unlimited_topics:
        notes.append(
            "A retention may be lost. So these topics get -1, no limit, "
            "where they have no retention.ms or retention.bytes of their own: "
            f"{', '.join(plan.unlimited_topics)}"
        )
    return notes


def _time_text(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms / 1000).astimezone():%Y-%m-%d %H:%M:%S %Z}"
