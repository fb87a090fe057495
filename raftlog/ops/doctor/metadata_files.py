"""Reports damage to the metadata log and to the identity files, and what the node does about it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.text.shell import shell_command
from raftlog.node.storage.side_files.file_damage import DamagedFile
from raftlog.ops.datadir.metadata_damage import metadata_damage

from .facts import Damage
from .findings import Fix
from .stored_quorum import StoredController

REPAIRED: Final = (
    "The node repairs it at its next start or scrub, and keeps the damaged file. Check the disk."
)
COPIED: Final = (
    "A running node repairs it at its next scrub. "
    "Otherwise the node sets its metadata log aside when it "
    "starts, copies the log from the other controllers, and does not vote until it has caught up."
)
NO_OTHER_COPY: Final = (
    "This is the only controller, and it does not start with this log. "
    "The records of the topics are not "
    "affected: do not delete anything. If the node is still running, "
    "a scrub repairs the log without a loss."
)
WITHOUT_MAJORITY: Final = (
    "only if the other controllers elect no leader, because their logs are damaged or lost, too"
)


def repairable(damage: DamagedFile) -> Damage:
    return Damage(str(damage), REPAIRED, path=damage.path)


def damages_of_controller(path: Path, node: StoredController) -> Iterator[Damage]:
    """Report damage to a controller's metadata log.

    `path` is the directory that the user has given. Raises StorageError.
    """
    found = metadata_damage(node.directory, node.node_id, node.settings)
    recover = shell_command("raftlog", "quorum", "recover", path)
    for damage in found.lost:
        if found.is_only_voter:
            when = "when the node is stopped; it keeps the topics, and first shows what is lost"
            yield Damage(str(damage), NO_OTHER_COPY, recover, when, damage.path, is_cause=True)
        else:
            yield Damage(str(damage), COPIED, recover, WITHOUT_MAJORITY, damage.path)
    yield from map(repairable, found.repairable)
    if found.kept_log is not None:
        text = (
            f"controller {node.node_id} has set its damaged metadata log aside, "
            "and does not vote yet"
        )
        meaning = (
            "It votes again when it has copied the log from a leader, "
            "and all other controllers have "
            f"confirmed that leader. The damaged log is in {found.kept_log}."
        )
        yield Damage(text, meaning, recover, WITHOUT_MAJORITY, str(node.directory))
    stored = node.metadata
    if stored.problem is not None and not stored.is_newer and not (found.lost or found.repairable):
        text = f"the metadata log in {node.directory} can't be read to its end: {stored.problem}"
        meaning = (
            "A node cuts off a write that a crash has torn. If it does not start, "
            "keep all its files."
        )
        dump = shell_command("raftlog", "log", "dump", node.directory / f"{METADATA_TOPIC}-0")
        instead = Fix(recover, WITHOUT_MAJORITY)
        yield Damage(text, meaning, dump, "shows where", str(node.directory), others=(instead,))
