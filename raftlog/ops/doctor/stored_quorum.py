"""Finds out from the files of controllers why their quorum has no leader.

A controller without a leader writes a note that says which voters are missing, and why.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.system.shells import SHELL
from raftlog.base.text.display import duration_text
from raftlog.base.text.shell import shell_command
from raftlog.ops.datadir.stored import Missing, StoredMetadata, missing_voters, stored_voters
from raftlog.ops.local.files.machine_files import machine_directory
from raftlog.ops.local.files.node_files import CONFIG_FILE, META_PROPERTIES

from .checks.nodes import MAY_WORK_ELSEWHERE, WITHOUT_CONTROLLER, is_stopped
from .facts import Damage
from .findings import Fix, listed, verb

FRESH_MS: Final = 10_000  # A running controller renews its note more often.


class StoredController(NamedTuple):
    node_id: int
    directory: Path  # The log directory that has the metadata log.
    metadata: StoredMetadata
    settings: Settings | None


def quorum_damages(path: Path, nodes: Sequence[StoredController]) -> Iterator[Damage]:
    """Yield at most one damage: the most likely reason why these controllers have no leader.

    `path` is the directory that the user has given.
    """
    now_ms = time.time_ns() // 1_000_000
    notes = [(node, note) for node in nodes if (note := missing_voters(node.directory)) is not None]
    for node, note in notes:
        if clusters := note.other_clusters:
            yield wrong_cluster(node, note, clusters)
            return

    # Half or more of the voters may have lost their metadata log.
    with_log = [
        node
        for node in nodes
        if node.metadata.image.offset > 0 or node.metadata.problem is not None
    ]
    newest = max(
        with_log,
        key=lambda node: (node.metadata.image.epoch, node.metadata.image.offset),
        default=None,
    )
    empty = {node.node_id for node in nodes} - {node.node_id for node in with_log}
    if empty and newest is not None:
        voters = stored_voters(newest.directory) or {node.node_id for node in nodes}
        if 2 * len(empty & voters) >= len(voters) > 2:
            yield lost(path, sorted(empty & voters), is_here=True)
            return

    if not notes:
        return
    # Use a note that reports a lost quorum if there is one, and otherwise the newest.
    node, note = max(notes, key=lambda pair: (pair[1].is_lost, pair[1].seen_ms))
    if note.is_lost:
        yield lost(path, note.empty, is_here=newest is not None)
    elif len(nodes) == 1 or now_ms - note.seen_ms < FRESH_MS:
        yield without_majority(
            path, note, own_host=_controller_host(node), age_ms=now_ms - note.seen_ms
        )


def lost(path: Path, empty: Sequence[int], *, is_here: bool) -> Damage:
    """Describe a lost quorum. `is_here` is True if a metadata log in `path` has survived."""
    text = (
        f"the quorum is lost: {listed(empty, 'controller')} {verb(len(empty), 'has', 'have')} "
        "lost the metadata log, and the others are no majority"
    )
    when = (
        "when the node is stopped; it says what may be lost"
        if is_here
        else "on a controller that still has its disk, when it is stopped"
    )
    command = shell_command("raftlog", "quorum", "recover", path if is_here else "DIR")
    return Damage(
        text,
        f"{WITHOUT_CONTROLLER} If a disk is only not mounted, mount it instead.",
        command,
        when,
        str(path),
        is_cause=True,
    )


def _controller_host(node: StoredController) -> str:
    """Return the host of the node's controller listener, or "" if it is not known."""
    settings = node.settings
    if settings is None:
        return ""
    names = settings.controller_listener_names
    return next((each.host for each in settings.endpoints if each.listener in names), "")


def without_majority(path: Path, note: Missing, *, own_host: str, age_ms: int) -> Damage:
    absent = sorted({*note.silent, *note.empty})
    is_now = age_ms < FRESH_MS
    state = (
        "there is no active controller"
        if is_now
        else (
            "there was no active controller when the node last ran, "
            f"{duration_text(age_ms / 1000)} ago"
        )
    )
    text = f"{state}: the majority is missing without {listed(absent, 'controller')}"
    reasons = " ".join(f"Node {node_id}: {reason}." for node_id, reason in note.silent.items())
    recover = Fix(
        shell_command("raftlog", "quorum", "recover", path),
        "instead, if their disks are lost; stop this node first",
    )
    start = shell_command(
        "raftlog", "start", "-c", "DIR" if machine_directory(path / CONFIG_FILE) else "FILE"
    )
    when = "on the machines of the missing controllers"
    # If this controller listens on loopback, so do the others.
    unheard = [each for each, reason in note.silent.items() if not is_stopped(own_host, reason)]
    may_work = 2 * len(unheard) > len(note.voters)
    if may_work:
        when += ", if they do not run"
    if may_work and is_now:
        text = f"there is no active controller within reach: node {note.node_id} has no link to "
        text += listed(sorted(unheard), "controller")
    return Damage(
        text,
        f"{MAY_WORK_ELSEWHERE if may_work else WITHOUT_CONTROLLER} {reasons}",
        start,
        when,
        str(path),
        is_problem=is_now,
        is_cause=True,
        others=() if may_work else (recover,),
    )


def wrong_cluster(node: StoredController, note: Missing, clusters: Mapping[int, str]) -> Damage:
    ids = sorted(set(clusters.values()))
    others = (
        f"{listed(sorted(clusters), 'controller')} {verb(len(clusters), 'belongs', 'belong')} to "
        f"{listed(ids, 'cluster')}"
    )
    text = (
        f"wrong cluster id: node {note.node_id} does not belong to the same cluster as the other "
        f"controllers; {others}"
    )
    meaning = (
        "The controllers refuse each other. "
        "A node that is prepared without --cluster-id gets a new cluster of its own."
    )
    # Suggest a new cluster id only if all other voters agree on it, and this node has no data.
    others_agree = len(ids) <= 1 and clusters.keys() == set(note.voters) - {note.node_id}
    has_data = node.metadata.image.offset > 0
    if not others_agree or has_data or node.settings is None:
        command = shell_command("raftlog", "doctor", "DIR")
        when = f"on the machines of {listed(sorted(clusters), 'controller')}"
    else:
        files = [Path(directory) / META_PROPERTIES for directory in node.settings.log_dirs]
        command = SHELL.set_property("cluster.id", ids[0], *files)
        when = "if that is the right cluster; this node has no data yet. Then restart it"
    return Damage(text, meaning, command, when, str(node.directory), is_cause=True)
